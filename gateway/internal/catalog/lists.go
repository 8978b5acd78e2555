package catalog

import (
	"context"
	"math"
	"strings"
)

// ListQuery selects one page of a list. Keys are in the order of their bytes.
type ListQuery struct {
	Prefix    string
	Delimiter string
	After     ListMarker
	Limit     int
}

// ListMarker is a position in a list.
type ListMarker struct {
	Key string // a key, or a common prefix
	ID  string // a version or an upload of that key; empty for the position after all of them
}

// Page is a part of a list. Its cost depends on its own size, not on that of the bucket.
type Page[T any] struct {
	Entries  []T
	Prefixes []string   // common prefixes, which end with the delimiter
	Next     ListMarker // After of the next page; zero if this is the last one
}

func (o Object) listMarker() ListMarker { return ListMarker{o.Key, o.Version} }
func (u Upload) listMarker() ListMarker { return ListMarker{u.Key, u.ID} }

// ListObjects lists the latest versions that are not delete markers, without their segments.
func (c *Catalog) ListObjects(ctx context.Context, bucket int64, q ListQuery) (Page[Object], error) {
	q.After.ID = ""
	return listPage(q, func(from ListMarker, limit int) ([]Object, error) {
		if from.ID != "" {
			from.Key += "\x00"
		}
		return queryAll(c.reader(ctx), scanObject, versionColumns+", NULL FROM version "+
			"WHERE bucket = $1 AND key >= $2 AND latest = 1 AND marker = 0 ORDER BY key LIMIT $3", bucket,
			[]byte(from.Key), limit)
	})
}

// ListVersions lists all versions, without their segments. The newest version of a key comes first.
func (c *Catalog) ListVersions(ctx context.Context, bucket int64, q ListQuery) (Page[Object], error) {
	s := c.reader(ctx)
	return listPage(q, func(from ListMarker, limit int) (_ []Object, err error) {
		age := int64(math.MinInt64)
		if from.ID == NullVersionID { // if it was deleted meanwhile, its key is listed again
			var o *Object
			if o, err = s.findVersion(bucket, from.Key, NullVersionID); o != nil {
				age = o.sortKey
			}
		} else if from.ID != "" {
			age, err = versionSortKey(from.ID)
		}
		if err != nil {
			return nil, err
		}
		return queryAll(s, scanObject, versionColumns+", NULL FROM version "+
			"WHERE bucket = $1 AND (key, age) > ($2, $3) ORDER BY key, age LIMIT $4", bucket, []byte(from.Key), age,
			limit)
	})
}

// ListUploads lists the uploads that are not complete. The oldest upload of a key comes first.
func (c *Catalog) ListUploads(ctx context.Context, bucket int64, q ListQuery) (Page[Upload], error) {
	return listPage(q, func(from ListMarker, limit int) ([]Upload, error) {
		return queryAll(c.reader(ctx), scanUpload,
			selectUploadSQL+"WHERE bucket = $1 AND (key, id) > ($2, $3) ORDER BY key, id LIMIT $4",
			bucket, []byte(from.Key), []byte(from.ID), limit)
	})
}

// commonPrefix returns the prefix under which a list shows a key, or "" if it shows the key itself.
func (q ListQuery) commonPrefix(key string) string {
	rest, inside := strings.CutPrefix(key, q.Prefix)
	if before, _, found := strings.Cut(rest, q.Delimiter); inside && found && q.Delimiter != "" {
		return q.Prefix + before + q.Delimiter
	}
	return ""
}

// startMarker returns where the first fetch begins. ok is false if nothing can follow q.After.
func (q ListQuery) startMarker() (from ListMarker, ok bool) {
	switch common := q.commonPrefix(q.After.Key); {
	case q.After.Key == "" || q.After.Key < q.Prefix:
		return ListMarker{Key: q.Prefix}, true
	case common != "":
		return markerAfterPrefix(common)
	case q.After.ID == "":
		return ListMarker{Key: q.After.Key + "\x00"}, true
	}
	return q.After, true
}

// markerAfterPrefix returns the first key after all that begin with prefix. ok is false if there is none.
func markerAfterPrefix(prefix string) (from ListMarker, ok bool) {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return ListMarker{Key: prefix[:i] + string([]byte{prefix[i] + 1})}, true
		}
	}
	return from, false
}

// listPage makes a page. fetch returns the entries that follow from; without an ID, it begins with the
// first entry of that key. The keys under a common prefix are skipped, not read.
func listPage[T interface{ listMarker() ListMarker }](
	q ListQuery, fetch func(from ListMarker, limit int) ([]T, error),
) (page Page[T], err error) {
	var last ListMarker
	room, batch := q.Limit, 1
	for from, more := q.startMarker(); more && q.Limit > 0; {
		limit := min(batch, room+1)
		if q.Prefix == "" && q.Delimiter == "" { // every row will be used
			limit = room + 1
		}
		entries, err := fetch(from, limit)
		if err != nil {
			return page, err
		}
		more, batch = len(entries) == limit, limit*8
		for _, entry := range entries {
			at := entry.listMarker()
			if !strings.HasPrefix(at.Key, q.Prefix) {
				return page, nil
			}
			if room == 0 {
				page.Next = last
				return page, nil
			}
			room--
			if common := q.commonPrefix(at.Key); common != "" {
				page.Prefixes, last, batch = append(page.Prefixes, common), ListMarker{Key: common}, 1
				from, more = markerAfterPrefix(common)
				break
			}
			page.Entries, last, from = append(page.Entries, entry), at, at
		}
	}
	return page, nil
}
