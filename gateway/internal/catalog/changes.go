package catalog

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// A backup of the catalog is a dump and the changes since. Both are statements with their values.
// The same statements on the same state give the same state, on either engine.

// Errors about backups.
var (
	ErrChangesTrimmed = errors.New("catalog: the requested changes were trimmed from the log; a full dump is needed")
	ErrDiverged       = errors.New(
		"catalog: a previously committed change is missing; the database may have been rolled back")
	ErrInUse = errors.New("catalog: in use or being restored by another gateway")
)

// Statement is one statement that has changed rows.
type Statement struct {
	RegionLock placement.RegionLock `json:"lock,omitempty"` // countries that may hold its values
	SQL        string               `json:"sql"`
	// Args begin with their type: "i:" integer, "s:" text, "b:" bytes in base64. NULL is empty.
	Args []string `json:"args"`
}

func newStatement(lock placement.RegionLock, text string, args []any) Statement {
	s := Statement{RegionLock: lock, SQL: text, Args: make([]string, len(args))}
	for i, arg := range args {
		switch v := arg.(type) {
		case nil:
		case string:
			s.Args[i] = "s:" + v
		case []byte:
			s.Args[i] = "b:" + base64.StdEncoding.EncodeToString(v)
		case int, int64:
			s.Args[i] = fmt.Sprint("i:", v)
		default:
			panic(fmt.Sprintf("catalog: a backup cannot hold a %T", v))
		}
	}
	return s
}

func (s Statement) run(in querier) (err error) {
	args := make([]any, len(s.Args))
	for i, arg := range s.Args {
		switch kind, text, _ := strings.Cut(arg, ":"); kind {
		case "":
		case "s":
			args[i] = text
		case "b":
			args[i], err = base64.StdEncoding.DecodeString(text)
		case "i":
			args[i], err = strconv.ParseInt(text, 10, 64)
		default:
			err = errors.ErrUnsupported
		}
		if err != nil {
			return errors.New("catalog: an SQL statement in the backup is corrupt")
		}
	}
	_, err = in.exec(s.SQL, args...)
	return err
}

// Checkpoint is the state after one change.
type Checkpoint struct {
	Number int64  `json:"number"`
	Hash   string `json:"sum,omitempty"` // hash of that change; empty if the change is forgotten
}

func checkpointOf(number int64, statements []byte) Checkpoint {
	if len(statements) == 0 {
		return Checkpoint{Number: number}
	}
	return Checkpoint{number, fmt.Sprintf("%.8x", sha256.Sum256(statements))}
}

// LastChangeNumber returns the number of the last change. It is 0 for a catalog that was never used.
func (c *Catalog) LastChangeNumber(ctx context.Context) (number int64, err error) {
	err = c.reader(ctx).queryRow("SELECT changes FROM catalogue")(&number)
	return number, err
}

// VerifyCheckpoint returns ErrDiverged if the catalog has not passed a point. That happens after a database
// was brought back from an older copy, or failed over to a standby that lagged.
func (c *Catalog) VerifyCheckpoint(ctx context.Context, p Checkpoint) error {
	var last int64
	var statements []byte
	err := c.reader(ctx).queryRow("SELECT changes, (SELECT statements FROM change WHERE number = $1) FROM catalogue",
		p.Number)(&last, &statements)
	own := checkpointOf(p.Number, statements)
	if err == nil && (last < p.Number || own.Hash != "" && p.Hash != "" && own != p) {
		return ErrDiverged
	}
	return err
}

// ChangesAfter returns the statements of the changes after a number, and the point that they lead to. It
// stops after the change that reaches size bytes. Error: ErrChangesTrimmed, if the next change is not there.
func (c *Catalog) ChangesAfter(
	ctx context.Context, after int64, size int,
) (list []Statement, end Checkpoint, err error) {
	err = c.reader(ctx).forEachRow(func(scan rowScanner) error {
		var number int64
		var text []byte
		var statements []Statement
		if err := scan(&number, &text); err != nil {
			return err
		}
		if after++; number != after {
			return ErrChangesTrimmed
		}
		if err := json.Unmarshal(text, &statements); err != nil {
			return err
		}
		list, end = append(list, statements...), checkpointOf(number, text)
		if size -= len(text); size <= 0 {
			return errStopScan
		}
		return nil
	}, "SELECT number, statements FROM change WHERE number > $1 ORDER BY number LIMIT 100000", after)
	if err == nil && len(list) == 0 {
		err = ErrChangesTrimmed
	}
	return list, end, err
}

// TrimChanges deletes the changes before a number.
func (c *Catalog) TrimChanges(ctx context.Context, number int64) (err error) {
	for deleted := int64(1); deleted > 0 && err == nil; { // in parts, so that changes need not wait
		err = c.transact(ctx, func(s querier) (err error) {
			deleted, err = s.exec(
				"DELETE FROM change WHERE number < $1 AND number < (SELECT min(number) FROM change) + 5000", number)
			return err
		})
	}
	return err
}

// backupTables are the tables in a backup. Each query returns the lock of a row, then its columns.
var backupTables = []struct{ name, query string }{
	{"store", "SELECT '', t.* FROM store t"},
	{"placement", "SELECT countries, t.* FROM placement t"},
	{"blob", "SELECT p.countries, t.* FROM blob t JOIN placement p ON p.id = t.placement"},
	{"bucket", "SELECT countries, t.* FROM bucket t"},
	{"version", "SELECT b.countries, t.* FROM version t JOIN bucket b ON b.id = t.bucket"},
	{"upload", "SELECT b.countries, t.* FROM upload t JOIN bucket b ON b.id = t.bucket"},
	{"part", "SELECT b.countries, t.* FROM part t JOIN upload u ON u.id = t.upload JOIN bucket b ON b.id = u.bucket"},
}

// Dump calls emit with one statement for each row, and returns the point at which it read them all.
// The statements may run in any order.
func (c *Catalog) Dump(ctx context.Context, emit func(Statement) error) (Checkpoint, error) {
	tx, err := c.readDB.BeginTx(ctx, &sql.TxOptions{ReadOnly: true, Isolation: sql.LevelRepeatableRead})
	if err != nil {
		return Checkpoint{}, wrapUnavailable(err)
	}
	defer tx.Rollback()
	var last int64
	var statements []byte
	err = querier{ctx, tx}.queryRow("SELECT changes, statements FROM catalogue LEFT JOIN change ON number = changes")(
		&last, &statements)
	for _, table := range backupTables {
		if err == nil {
			err = dumpTable(ctx, tx, table.name, table.query, emit)
		}
	}
	return checkpointOf(last, statements), err
}

func dumpTable(ctx context.Context, tx *sql.Tx, name, query string, emit func(Statement) error) error {
	rows, err := tx.QueryContext(ctx, query)
	if err != nil {
		return wrapUnavailable(err)
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return wrapUnavailable(err)
	}
	var lock placement.RegionLock
	values, into := make([]any, len(columns)-1), []any{&lock}
	for i := range values {
		into = append(into, &values[i])
	}
	insert := fmt.Sprintf("INSERT INTO %s VALUES (%s)", name, sqlPlaceholders(1, len(values)))
	for rows.Next() {
		if err := rows.Scan(into...); err != nil {
			return err
		}
		if err := emit(newStatement(lock, insert, values)); err != nil {
			return err
		}
	}
	return wrapUnavailable(rows.Err())
}

// sqlPlaceholders returns n placeholders with commas, such as "$3, $4".
func sqlPlaceholders(first, n int) string {
	list := make([]string, n)
	for i := range list {
		list[i] = "$" + strconv.Itoa(first+i)
	}
	return strings.Join(list, ", ")
}

// Restore fills a catalog that was never used. load passes the statements of a backup to apply, and
// last is the number of their last change. The catalog counts as unused until the end, so a restore
// that was interrupted can be repeated. Error: ErrInUse.
func (c *Catalog) Restore(ctx context.Context, last int64, load func(apply func(Statement) error) error) error {
	name := rand.Text()
	var batch []Statement
	// flush runs the batch, if the statement guard finds the row of the catalog.
	flush := func(guard string, args ...any) error {
		defer func() { batch = batch[:0] }()
		return c.transact(ctx, func(s querier) error {
			n, err := s.exec(guard, args...)
			if err == nil && n == 0 {
				return ErrInUse
			}
			for _, statement := range batch {
				if err == nil {
					err = statement.run(s)
				}
			}
			return err
		})
	}
	for _, table := range backupTables {
		batch = append(batch, Statement{SQL: "DELETE FROM " + table.name})
	}
	if err := flush("UPDATE catalogue SET restorer = $1 WHERE changes = 0", name); err != nil {
		return err
	}
	const advance = "UPDATE catalogue SET changes = $1 WHERE changes = 0 AND restorer = $2"
	err := load(func(s Statement) error {
		if batch = append(batch, s); len(batch) < 1000 {
			return nil
		}
		return flush(advance, 0, name)
	})
	if err != nil {
		return err
	}
	return flush(advance, last, name)
}
