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
	RegionLock placement.RegionLock `json:"lock,omitempty"` // countries that may hold the row's backup
}

func (r rowResidency) regionLock() placement.RegionLock { return r.RegionLock }

// backedUpTable describes a table that is in the backup.
type backedUpTable struct {
	newRow               func() row
	upsertSQL, deleteSQL string
}

var backedUpTables = map[string]backedUpTable{
	"store":        newBackedUpTable[backendRow]("name", ""),
	"bucket":       newBackedUpTable[bucketRow]("id", "name tenant"),
	"version":      newBackedUpTable[versionRow]("bucket key place", "visible is_null segments"),
	"upload":       newBackedUpTable[uploadRow]("bucket key place", ""),
	"part":         newBackedUpTable[partRow]("upload number", ""),
	"blob":         newBackedUpTable[blobRow]("id", "placement due attempts"),
	"blob_release": newBackedUpTable[blobReleaseRow]("id", "released"),
}

// rowPointer is the pointer to a type of row.
type rowPointer[T any] interface {
	*T
	row
}

func newBackedUpTable[T any, P rowPointer[T]](keyColumns, otherColumns string) backedUpTable {
	name, key := P(new(T)).tableName(), strings.Fields(keyColumns)
	all := strings.Fields(keyColumns + " " + otherColumns + " sealed")
	var placeholders, assignments []string
	for i, column := range all {
		placeholders = append(placeholders, fmt.Sprint("$", i+1))
		assignments = append(assignments, fmt.Sprint(column, " = $", i+1))
	}
	return backedUpTable{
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
	return sqldb.NewStatement(backedUpTables[r.tableName()].upsertSQL,
		append(append(key, others...), c.encrypt(r.tableName(), encoded))...)
}

func deleteStatement(r row) sqldb.Statement {
	key, _ := r.columns()
	return sqldb.NewStatement(backedUpTables[r.tableName()].deleteSQL, key...)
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
		return c.requireIntactRow(false)
	}
	encoded, err := c.decrypt(into.tableName(), sealed)
	if err != nil {
		return err
	}
	return c.requireIntactRow(json.Unmarshal(encoded, into) == nil && (!withSegments || version.hasIntactSegments()))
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
		return c.requireIntactRow(isWanted == nil || isWanted(r))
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

// placementRuleFields is a rule in a row.
type placementRuleFields struct {
	rowResidency
	Class string `json:"class,omitempty"`
}

func newPlacementRuleFields(r placement.Rule) placementRuleFields {
	return placementRuleFields{rowResidency{r.RegionLock}, r.Class.Name}
}

func (f placementRuleFields) rule() placement.Rule {
	if f.Class == placement.AuditLogClass.Name {
		return placement.Rule{Class: placement.AuditLogClass, RegionLock: f.RegionLock}
	}
	class, _ := placement.ClassByName(f.Class) // a gateway has written the name, and no class is ever removed
	return placement.Rule{Class: class, RegionLock: f.RegionLock}
}
