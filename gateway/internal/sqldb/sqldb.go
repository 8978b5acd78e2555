// Package sqldb runs the same statements on SQLite and on PostgreSQL, in few round trips.
//
// It assumes that the database keeps what it has committed. It guarantees:
//
//   - A transaction is complete or absent. It is durable when Update returns nil.
//   - After ErrOutcomeUnknown a transaction may have committed. After any other error it has not.
//   - Transactions that take the same lock run one after the other, at all gateways.
package sqldb

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"github.com/pressly/goose/v3"
)

// Errors that every method can return.
var (
	ErrUnavailable    = errors.New("the catalog's database failed")
	ErrOutcomeUnknown = errors.New("the catalog's database did not confirm the commit; the outcome is unknown")
)

// queryTimeout is the longest time for one Query or Update.
const queryTimeout = 30 * time.Second

// RowScanner copies the columns of one row into variables.
type RowScanner func(...any) error

// Statement is SQL with the arguments for $1, $2 and so on. The zero Statement does nothing.
type Statement struct {
	SQL   string
	Args  []any
	OnRow func(RowScanner) error // called for each row of the result, if set; its error is returned unchanged
}

// NewStatement returns a statement whose result is ignored.
func NewStatement(sql string, args ...any) Statement { return Statement{SQL: sql, Args: args} }

// ScanInto returns the statement with a result of at most one row, which is copied into variables.
func (s Statement) ScanInto(variables ...any) Statement {
	s.OnRow = func(scan RowScanner) error { return scan(variables...) }
	return s
}

// TxRunner runs statements within a transaction, in order and in one round trip.
type TxRunner func(...Statement) error

// Dialect has what differs between the engines.
type Dialect struct {
	IsPostgres bool
	// ExclusiveLockStatement and SharedLockStatement return statements that take a lock until the end of the
	// transaction.
	ExclusiveLockStatement, SharedLockStatement func(id int64) Statement
	// ForUpdateClause ends a query that locks its rows.
	ForUpdateClause string
	// MaxConcurrentWriters is the number of transactions that can write at once.
	MaxConcurrentWriters int
}

// DB is an open database. It is safe for concurrent use.
type DB interface {
	// Query runs statements that only read, outside of a transaction.
	Query(context.Context, ...Statement) error
	// Update runs a transaction. prepare takes locks and reads. It must not write: it returns the statements that do,
	// and these are sent together with the commit.
	Update(ctx context.Context, prepare func(TxRunner) ([]Statement, error)) error
	// ReadInSnapshot gives read a session that sees one state of the database, for as long as ctx lasts.
	ReadInSnapshot(ctx context.Context, read func(TxRunner) error) error
	Dialect() Dialect
	// StorageID names the file or the tables. It survives restarts and failovers. A copied file has another one, and
	// so has a database that was loaded from a dump.
	StorageID() string
	Close() error
}

func wrapUnavailable(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// resultRows is the result of a query, in either driver.
type resultRows interface {
	Next() bool
	Scan(...any) error
	Err() error
}

func (s Statement) scanAll(rows resultRows) error {
	for rows.Next() {
		if s.OnRow == nil {
			continue
		}
		if err := s.OnRow(rows.Scan); err != nil {
			return err
		}
	}
	return wrapUnavailable(rows.Err())
}

// migrate runs the files of migrations that the database lacks, in the order of their names. They are written for
// PostgreSQL, and adapt makes them fit the engine.
func migrate(
	ctx context.Context, db *sql.DB, dialect goose.Dialect, migrations fs.FS, adapt *strings.Replacer,
	options ...goose.ProviderOption,
) error {
	names, err := fs.Glob(migrations, "*/*.sql")
	if err != nil {
		return err
	}
	for i, name := range names {
		up := func(ctx context.Context, tx *sql.Tx) error {
			text, err := fs.ReadFile(migrations, name)
			if err == nil {
				_, err = tx.ExecContext(ctx, adapt.Replace(string(text)))
			}
			return err
		}
		options = append(options,
			goose.WithGoMigrations(goose.NewGoMigration(int64(i+1), &goose.GoFunc{RunTx: up}, nil)))
	}
	provider, err := goose.NewProvider(dialect, db, nil, append(options, goose.WithDisableGlobalRegistry(true))...)
	if err != nil {
		return err
	}
	if _, err := provider.Up(ctx); err != nil {
		return fmt.Errorf("migrating the catalog's schema: %w", err)
	}
	version, err := provider.GetDBVersion(ctx)
	if err == nil && version > int64(len(names)) {
		return fmt.Errorf("the catalog has schema version %d, but this gateway supports %d; upgrade this gateway",
			version, len(names))
	}
	return err
}
