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

// patience is the longest time for one query or one transaction.
const patience = 30 * time.Second

// session runs statements for one call, inside or outside a transaction.
type session struct {
	ctx context.Context
	db  interface {
		ExecContext(context.Context, string, ...any) (sql.Result, error)
		QueryContext(context.Context, string, ...any) (*sql.Rows, error)
	}
}

// scanner copies the columns of one row into variables.
type scanner func(...any) error

// errEnough ends a scan early, without an error.
var errEnough = errors.New("no more rows are needed")

func (c *Catalogue) reader(ctx context.Context) session { return session{ctx, c.reads} }

func unavailable(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// exec returns the number of rows that a statement has changed.
func (s session) exec(text string, args ...any) (int64, error) {
	result, err := s.db.ExecContext(s.ctx, text, args...)
	if err != nil {
		return 0, unavailable(err)
	}
	return result.RowsAffected()
}

// each calls f for every row of a query.
func (s session) each(f func(scanner) error, text string, args ...any) error {
	ctx, cancel := context.WithTimeout(s.ctx, patience)
	defer cancel()
	rows, err := s.db.QueryContext(ctx, text, args...)
	if err != nil {
		return unavailable(err)
	}
	defer rows.Close()
	for rows.Next() {
		if err := f(rows.Scan); errors.Is(err, errEnough) {
			return nil
		} else if err != nil {
			return err
		}
	}
	return unavailable(rows.Err())
}

// row returns a scanner for a query of at most one row. It fails with sql.ErrNoRows if there is none.
func (s session) row(text string, args ...any) scanner {
	return func(into ...any) error {
		found := false
		err := s.each(func(scan scanner) error { found = true; return scan(into...) }, text, args...)
		if err == nil && !found {
			return sql.ErrNoRows
		}
		return err
	}
}

// all returns the rows of a query.
func all[T any](s session, read func(scanner) (T, error), text string, args ...any) (list []T, err error) {
	err = s.each(func(scan scanner) error {
		one, err := read(scan)
		list = append(list, one)
		return err
	}, text, args...)
	return list, err
}

// orMissing replaces sql.ErrNoRows.
func orMissing(err, missing error) error {
	if errors.Is(err, sql.ErrNoRows) {
		return missing
	}
	return err
}

// transact runs f in a transaction, which commits if f returns nil. It repeats f if the database asks
// for that.
func (c *Catalogue) transact(ctx context.Context, f func(session) error) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		tx, err := c.writes.BeginTx(ctx, nil)
		if err != nil {
			return unavailable(err)
		}
		if err = f(session{ctx, tx}); err != nil {
			_ = tx.Rollback() // the end of the connection has the same effect
		} else if err = tx.Commit(); err != nil {
			err = fmt.Errorf("%w: %w", ErrUnknown, err)
		}
		const serializationFailure = "40001"
		if refusal, ok := errors.AsType[*pgconn.PgError](err); !ok || refusal.Code != serializationFailure {
			return err
		}
	}
}

// transaction is one change of the catalogue. It remembers its statements for the backup.
type transaction struct {
	session
	number     int64 // number of this change
	statements []Statement
}

// write runs a statement, and remembers it. Its values may go only to the countries of lock. The
// statement must not depend on time, chance or the order of rows.
func (tx *transaction) write(lock placement.Lock, text string, args ...any) error {
	_, err := tx.count(lock, text, args...)
	return err
}

// count is write, and returns the number of changed rows.
func (tx *transaction) count(lock placement.Lock, text string, args ...any) (int64, error) {
	n, err := tx.exec(text, args...)
	if n > 0 {
		tx.statements = append(tx.statements, newStatement(lock, text, args))
	}
	return n, err
}

// change runs f as the next change. No other change runs meanwhile, at any gateway.
func (c *Catalogue) change(ctx context.Context, f func(*transaction) error) error {
	return c.transact(ctx, func(s session) error {
		tx := &transaction{session: s}
		if err := s.row("UPDATE catalogue SET changes = changes + 1 RETURNING changes")(&tx.number); err != nil {
			return err
		}
		err := f(tx)
		switch {
		case err != nil:
		case len(tx.statements) == 0:
			_, err = s.exec("UPDATE catalogue SET changes = changes - 1")
		default:
			_, err = s.exec("INSERT INTO change VALUES ($1, $2)", tx.number, encode(tx.statements))
		}
		return err
	})
}

// encode returns the JSON form of a type of this package, which always has one.
func encode(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}
