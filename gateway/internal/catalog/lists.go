package catalog

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// ListQuery selects one page of a list. Keys are in the order of their bytes.
type ListQuery struct {
	Prefix    string
	Delimiter string
	After     ListPosition
	Limit     int
}

// ListPosition is a position in a list.
type ListPosition struct {
	Key string // a key, or a common prefix
	ID  string // a version or an upload of that key; empty for the position after all of them
}

// Page is a part of a list. Its cost depends on its own size, not on that of the bucket.
type Page[T any] struct {
	Entries        []T
	CommonPrefixes []string     // common prefixes, which end with the delimiter
	Next           ListPosition // After of the next page; zero if this is the last one
}

// ListObjects lists the latest versions that are not delete markers, without their segments.
func (c *Catalog) ListObjects(ctx context.Context, bucket int64, q ListQuery) (Page[Object], error) {
	return listPage(ctx, c, bucket, q, " AND visible = 1", math.MaxInt64, (*versionRow).object)
}

// ListVersions lists all versions, without their segments. The newest version of a key comes first.
func (c *Catalog) ListVersions(ctx context.Context, bucket int64, q ListQuery) (_ Page[Object], err error) {
	afterPlace := int64(math.MaxInt64)
	if q.After.ID == NullVersionID {
		var r *versionRow
		afterPlace = math.MinInt64 // if it was deleted meanwhile, its key is listed again
		if r, err = c.findVersion(ctx, bucket, q.After.Key, NullVersionID); r != nil {
			afterPlace = r.OrderWithinKey
		}
	} else if q.After.ID != "" {
		afterPlace, err = sequenceOf(q.After.ID)
		afterPlace = -afterPlace
	}
	if err != nil {
		return Page[Object]{}, err
	}
	return listPage(ctx, c, bucket, q, "", afterPlace, (*versionRow).object)
}

// ListUploads lists the uploads that are not complete. The oldest upload of a key comes first.
func (c *Catalog) ListUploads(ctx context.Context, bucket int64, q ListQuery) (Page[Upload], error) {
	afterPlace := int64(math.MaxInt64)
	if q.After.ID != "" {
		afterPlace, _ = sequenceOf(q.After.ID) // with an id that is not valid, its key is listed again
	}
	return listPage(ctx, c, bucket, q, "", afterPlace, (*uploadRow).upload)
}

// commonPrefix returns the prefix under which a list shows a key, or "" if it shows the key itself.
func (q ListQuery) commonPrefix(key string) string {
	rest, inside := strings.CutPrefix(key, q.Prefix)
	if before, _, found := strings.Cut(rest, q.Delimiter); inside && found && q.Delimiter != "" {
		return q.Prefix + before + q.Delimiter
	}
	return ""
}

// objectKeyUpperBound follows a prefix to make a bound above all keys with that prefix, which have at most 1,024 bytes.
var objectKeyUpperBound = strings.Repeat("\xff", 1025)

// listedRow is a row of a table that can be listed.
type listedRow[T any] interface {
	rowPointer[T]
	listPosition() (_ *objectKeyPosition, id string)
}

func (r *versionRow) listPosition() (*objectKeyPosition, string) { return &r.objectKeyPosition, r.ID }

func (r *uploadRow) listPosition() (*objectKeyPosition, string) { return &r.objectKeyPosition, r.ID }

// listPage makes a page with one query. It begins after the row of q.After.Key that has afterPlace.
func listPage[Entry, T any, P listedRow[T]](
	ctx context.Context,
	c *Catalog,
	bucket int64,
	q ListQuery,
	filterSQL string,
	afterPlace int64,
	toEntry func(P) Entry,
) (page Page[Entry], err error) {
	after := objectKeyPosition{Key: []byte(q.After.Key), OrderWithinKey: afterPlace}
	if q.After.Key == "" || q.After.Key < q.Prefix {
		after = objectKeyPosition{Key: []byte(q.Prefix), OrderWithinKey: math.MinInt64}
	} else if common := q.commonPrefix(q.After.Key); common != "" {
		after.Key = []byte(common + objectKeyUpperBound)
	}
	query := sqldb.NewStatement(c.listSQL(P(new(T)).tableName(), filterSQL, q.Delimiter != ""),
		bucket, after.Key, after.OrderWithinKey, []byte(q.Prefix+objectKeyUpperBound), q.Limit+1)
	if q.Delimiter != "" {
		query.Args = append(query.Args, len(q.Prefix), []byte(q.Delimiter), []byte(q.Delimiter+objectKeyUpperBound))
	}
	var last ListPosition
	query.OnRow = func(scan sqldb.RowScanner) error {
		r := P(new(T))
		if err := c.scanRow(scan, r, false); err != nil {
			return err
		}
		at, id := r.listPosition()
		key := string(at.Key)
		isNext := cmp.Or(bytes.Compare(at.Key, after.Key), cmp.Compare(at.OrderWithinKey, after.OrderWithinKey)) > 0
		switch after = *at; {
		case !isNext || at.Bucket != bucket || !strings.HasPrefix(key, q.Prefix):
			return c.requireIntactRow(false)
		case len(page.Entries)+len(page.CommonPrefixes) == q.Limit:
			page.Next = last
		case q.commonPrefix(key) != "":
			last = ListPosition{Key: q.commonPrefix(key)}
			page.CommonPrefixes = append(page.CommonPrefixes, last.Key)
		default:
			page.Entries, last = append(page.Entries, toEntry(r)), ListPosition{key, id}
		}
		return nil
	}
	err = c.db.Query(ctx, query)
	return page, err
}

// listSQL returns the query of listPage. With a delimiter it is a skip scan: after the first key of a common prefix,
// it seeks the end of that prefix in the index. So it reads one row for each entry of the page.
//
// The arguments are: $1 bucket; $2, $3 key and place after which to begin; $4 bound of the keys; $5 limit; $6 length of
// the prefix; $7 delimiter; $8 delimiter and objectKeyUpperBound.
func (c *Catalog) listSQL(table, filterSQL string, hasDelimiter bool) string {
	rowsAfter := func(columns, key, place string) string {
		return fmt.Sprintf("SELECT %s FROM %s WHERE bucket = $1%s AND (key, place) > (%s, %s) AND key < $4 "+
			"ORDER BY key, place LIMIT ", columns, table, filterSQL, key, place)
	}
	if !hasDelimiter {
		return rowsAfter("sealed", "$2", "$3") + "$5"
	}
	const all = "key, place, sealed"
	nextKey := func(position, concatenation string) string {
		return fmt.Sprintf("CASE WHEN %s = 0 THEN step.key ELSE %s END", position,
			fmt.Sprintf(concatenation, "substr(step.key, 1, $6 + "+position+" - 1)"))
	}
	next := "SELECT t.key, t.place, t.sealed FROM step, " + table + " t WHERE t.rowid = (" + rowsAfter("rowid",
		nextKey("instr(substr(step.key, $6 + 1), $7)", "CAST(%s || $8 AS blob)"), "step.place") + "1) LIMIT $5"
	if c.dialect.IsPostgres {
		next = "SELECT t.* FROM step, LATERAL (" + rowsAfter(all,
			nextKey("position($7 IN substr(step.key, $6 + 1))", "%s || $8"), "step.place") + "1) t"
	}
	return "WITH RECURSIVE step AS (SELECT * FROM (" + rowsAfter(all, "$2", "$3") + "1) t UNION ALL " + next +
		") SELECT sealed FROM step LIMIT $5"
}

// ObjectWithBucketID is a version, with the id of its bucket.
type ObjectWithBucketID struct {
	Bucket int64
	Object
}

// ScanVersions returns the next versions of all buckets, with their segments. cursor is empty at first. next is empty
// after the last version.
func (c *Catalog) ScanVersions(ctx context.Context, cursor []byte) (list []ObjectWithBucketID, next []byte, err error) {
	after := objectKeyPosition{Key: []byte{}, Bucket: math.MinInt64}
	if len(cursor) > 0 && json.Unmarshal(cursor, &after) != nil {
		return nil, nil, errors.New("the cursor of the scan is not valid")
	}
	var rows []*versionRow
	previous := after
	isNext := func(r *versionRow) bool {
		order := cmp.Or(cmp.Compare(r.Bucket, previous.Bucket), bytes.Compare(r.Key, previous.Key),
			cmp.Compare(r.OrderWithinKey, previous.OrderWithinKey))
		previous = r.objectKeyPosition
		return order > 0
	}
	if err := c.db.Query(ctx, selectRows(c, &rows, isNext,
		"WHERE (bucket, key, place) > ($1, $2, $3) ORDER BY bucket, key, place LIMIT 200",
		after.primaryKey()...)); err != nil || len(rows) == 0 {
		return nil, nil, err
	}
	return convertAll(rows, func(r *versionRow) ObjectWithBucketID { return ObjectWithBucketID{r.Bucket, r.object()} }),
		encodeJSON(rows[len(rows)-1].objectKeyPosition), nil
}
