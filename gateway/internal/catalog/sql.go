package catalog

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// queryTimeout is the longest time for one query or one transaction.
const queryTimeout = 30 * time.Second

// querier runs statements for one call, inside or outside a transaction.
type querier struct {
	ctx context.Context
	db  interface {
		ExecContext(context.Context, string, ...any) (sql.Result, error)
		QueryContext(context.Context, string, ...any) (*sql.Rows, error)
	}
}

// rowScanner copies the columns of one row into variables.
type rowScanner func(...any) error

// errStopScan ends a scan early, without an error.
var errStopScan = errors.New("the catalog scan was stopped early because the caller needs no more rows")

func (c *Catalog) reader(ctx context.Context) querier { return querier{ctx, c.readDB} }

func wrapUnavailable(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// exec returns the number of rows that a statement has changed.
func (s querier) exec(text string, args ...any) (int64, error) {
	result, err := s.db.ExecContext(s.ctx, text, args...)
	if err != nil {
		return 0, wrapUnavailable(err)
	}
	return result.RowsAffected()
}

// forEachRow calls f for every row of a query.
func (s querier) forEachRow(f func(rowScanner) error, text string, args ...any) error {
	ctx, cancel := context.WithTimeout(s.ctx, queryTimeout)
	defer cancel()
	rows, err := s.db.QueryContext(ctx, text, args...)
	if err != nil {
		return wrapUnavailable(err)
	}
	defer rows.Close()
	for rows.Next() {
		if err := f(rows.Scan); errors.Is(err, errStopScan) {
			return nil
		} else if err != nil {
			return err
		}
	}
	return wrapUnavailable(rows.Err())
}

// queryRow returns a scanner for a query of at most one row. It fails with sql.ErrNoRows if there is none.
func (s querier) queryRow(text string, args ...any) rowScanner {
	return func(into ...any) error {
		found := false
		err := s.forEachRow(func(scan rowScanner) error { found = true; return scan(into...) }, text, args...)
		if err == nil && !found {
			return sql.ErrNoRows
		}
		return err
	}
}

// queryAll returns the rows of a query.
func queryAll[T any](s querier, read func(rowScanner) (T, error), text string, args ...any) (list []T, err error) {
	err = s.forEachRow(func(scan rowScanner) error {
		one, err := read(scan)
		list = append(list, one)
		return err
	}, text, args...)
	return list, err
}

// replaceErrNoRows replaces sql.ErrNoRows.
func replaceErrNoRows(err, missing error) error {
	if errors.Is(err, sql.ErrNoRows) {
		return missing
	}
	return err
}

// transact runs f in a transaction, which commits if f returns nil. It repeats f if the database asks
// for that.
func (c *Catalog) transact(ctx context.Context, f func(querier) error) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	for {
		tx, err := c.writeDB.BeginTx(ctx, nil)
		if err != nil {
			return wrapUnavailable(err)
		}
		if err = f(querier{ctx, tx}); err != nil {
			_ = tx.Rollback() // the end of the connection has the same effect
		} else if err = tx.Commit(); err != nil {
			err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}
		const serializationFailure = "40001"
		if refusal, ok := errors.AsType[*pgconn.PgError](err); !ok || refusal.Code != serializationFailure {
			return err
		}
	}
}

// transaction is one change of the catalog. It remembers its statements for the backup.
type transaction struct {
	querier
	changeNumber int64 // number of this change
	statements   []Statement
}

// execLogged runs a statement, and remembers it. Its values may go only to the countries of lock. The
// statement must not depend on time, chance or the order of rows.
func (tx *transaction) execLogged(lock placement.RegionLock, text string, args ...any) error {
	_, err := tx.execLoggedCount(lock, text, args...)
	return err
}

// execLoggedCount is execLogged, and returns the number of changed rows.
func (tx *transaction) execLoggedCount(lock placement.RegionLock, text string, args ...any) (int64, error) {
	n, err := tx.exec(text, args...)
	if n > 0 {
		tx.statements = append(tx.statements, newStatement(lock, text, args))
	}
	return n, err
}

// commitChange runs f as the next change. No other change runs meanwhile, at any gateway.
func (c *Catalog) commitChange(ctx context.Context, f func(*transaction) error) error {
	return c.transact(ctx, func(s querier) error {
		tx := &transaction{querier: s}
		if err := s.queryRow("UPDATE catalogue SET changes = changes + 1 RETURNING changes")(&tx.changeNumber); err !=
			nil {
			return err
		}
		err := f(tx)
		switch {
		case err != nil:
		case len(tx.statements) == 0:
			_, err = s.exec("UPDATE catalogue SET changes = changes - 1")
		default:
			_, err = s.exec("INSERT INTO change VALUES ($1, $2)", tx.changeNumber, encodeJSON(tx.statements))
		}
		return err
	})
}

// encodeJSON returns the JSON form of a type of this package, which always has one.
func encodeJSON(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}
