package catalog

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// row is a row of a sealed table. Its JSON form is what the column "sealed" and the backup hold. So a new field needs
// no migration, and a new column needs no new format of the backup.
type row interface {
	tableName() string
	// columns returns the values of the table's primary key, and of its other columns before "sealed".
	columns() (key, others []any)
	regionLock() placement.RegionLock
}

// rowResidency is part of each row.
type rowResidency struct {
	Lock placement.RegionLock `json:"lock,omitempty"` // countries that may hold the row's backup
}

func (r rowResidency) regionLock() placement.RegionLock { return r.Lock }

// sealedTable describes a table that is in the backup.
type sealedTable struct {
	newRow               func() row
	upsertSQL, deleteSQL string
}

var sealedTables = map[string]sealedTable{
	"store":        newSealedTable[backendRow]("name", ""),
	"bucket":       newSealedTable[bucketRow]("id", "name tenant"),
	"version":      newSealedTable[versionRow]("bucket key place", "visible is_null segments"),
	"upload":       newSealedTable[uploadRow]("bucket key place", ""),
	"part":         newSealedTable[partRow]("upload number", ""),
	"blob":         newSealedTable[blobRow]("id", "placement due attempts"),
	"blob_release": newSealedTable[releaseRow]("id", "released"),
}

// rowPointer is the pointer to a type of row.
type rowPointer[T any] interface {
	*T
	row
}

func newSealedTable[T any, P rowPointer[T]](keyColumns, otherColumns string) sealedTable {
	name, key := P(new(T)).tableName(), strings.Fields(keyColumns)
	all := strings.Fields(keyColumns + " " + otherColumns + " sealed")
	var placeholders, assignments []string
	for i, column := range all {
		placeholders = append(placeholders, fmt.Sprint("$", i+1))
		assignments = append(assignments, fmt.Sprint(column, " = $", i+1))
	}
	return sealedTable{
		newRow: func() row { return P(new(T)) },
		upsertSQL: fmt.Sprintf("INSERT INTO %s (%s) VALUES (%s) ON CONFLICT (%s) DO UPDATE SET %s", name,
			strings.Join(all, ", "), strings.Join(placeholders, ", "), strings.Join(key, ", "),
			strings.Join(assignments[len(key):], ", ")),
		deleteSQL: fmt.Sprintf("DELETE FROM %s WHERE %s", name, strings.Join(assignments[:len(key)], " AND ")),
	}
}

// upsertStatement returns the statement that stores a row. encoded is its JSON form.
func (c *Catalog) upsertStatement(r row, encoded []byte) sqldb.Statement {
	key, others := r.columns()
	return sqldb.Exec(sealedTables[r.tableName()].upsertSQL,
		append(append(key, others...), c.seal(r.tableName(), encoded))...)
}

func deleteStatement(r row) sqldb.Statement {
	key, _ := r.columns()
	return sqldb.Exec(sealedTables[r.tableName()].deleteSQL, key...)
}

// scanRow reads the columns "sealed", and "segments" if the query has it. Error: ErrCorruptRow.
func (c *Catalog) scanRow(scan sqldb.RowScanner, into row, withSegments bool) error {
	var sealed []byte
	columns := []any{&sealed}
	version, _ := into.(*versionRow)
	if withSegments {
		columns = append(columns, &version.segments)
	}
	if err := scan(columns...); err != nil {
		return c.requireIntact(false)
	}
	encoded, err := c.unseal(into.tableName(), sealed)
	if err != nil {
		return err
	}
	return c.requireIntact(json.Unmarshal(encoded, into) == nil && (!withSegments || version.hasIntactSegments()))
}

// selectAllSQL begins a query for whole rows of a table.
func selectAllSQL(table string) (sql string, withSegments bool) {
	if table == "version" {
		return "SELECT sealed, segments FROM version ", true
	}
	return "SELECT sealed FROM " + table + " ", false
}

// selectRows returns a query that appends rows to a list. The database decides which rows it returns, so isWanted
// must repeat the condition of the query, as far as it matters.
func selectRows[T any, P rowPointer[T]](
	c *Catalog, list *[]P, isWanted func(P) bool, condition string, args ...any,
) sqldb.Statement {
	sql, withSegments := selectAllSQL(P(new(T)).tableName())
	return sqldb.Statement{SQL: sql + condition, Args: args, OnRow: func(scan sqldb.RowScanner) error {
		r := P(new(T))
		if err := c.scanRow(scan, r, withSegments); err != nil {
			return err
		}
		*list = append(*list, r)
		return c.requireIntact(isWanted == nil || isWanted(r))
	}}
}

// firstRow returns the first row of a list, or nil.
func firstRow[T any](list []*T) *T {
	if len(list) == 0 {
		return nil
	}
	return list[0]
}

// convertAll returns the results of convert for all elements of a list.
func convertAll[From, To any](list []From, convert func(From) To) (converted []To) {
	for _, element := range list {
		converted = append(converted, convert(element))
	}
	return converted
}

// encodeJSON returns the JSON form of a type of this package, which always has one.
func encodeJSON(value any) []byte {
	text, _ := json.Marshal(value)
	return text
}

func boolToInt(b bool) int64 {
	if b {
		return 1
	}
	return 0
}

// ruleFields is a rule in a row.
type ruleFields struct {
	rowResidency
	Class string `json:"class,omitempty"`
}

func newRuleFields(r placement.Rule) ruleFields {
	return ruleFields{rowResidency{r.Lock}, r.Class.Name}
}

func (f ruleFields) rule() placement.Rule {
	if f.Class == placement.AuditClass.Name {
		return placement.Rule{Class: placement.AuditClass, Lock: f.Lock}
	}
	class, _ := placement.ClassByName(f.Class) // a gateway has written the name, and no class is ever removed
	return placement.Rule{Class: class, Lock: f.Lock}
}
