package sqldb

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/pressly/goose/v3"
	"github.com/pressly/goose/v3/lock"
)

// defaultPoolSize is the number of connections, unless the URL sets pool_max_conns.
const defaultPoolSize = 20

var postgresRuntimeParams = map[string]string{
	// A gateway that freezes within a transaction must not keep its locks from the others.
	"idle_in_transaction_session_timeout": "5s",
	// Every query is written for an index. A plan that was cached while a table was small would read all of it.
	"enable_seqscan": "off", "enable_bitmapscan": "off", "jit": "off",
}

type postgres struct {
	pool      *pgxpool.Pool
	storageID string
}

// OpenPostgres connects to a database, and migrates it. migrations has one directory with files *.sql.
func OpenPostgres(ctx context.Context, url string, migrations fs.FS) (DB, error) {
	config, err := pgxpool.ParseConfig(url)
	if err != nil { // its text could repeat the password
		return nil, errors.New("the database's URL is not valid, or names a file that cannot be read")
	}
	if !strings.Contains(url, "pool_max_conns") {
		config.MaxConns = defaultPoolSize
	}
	if config.ConnConfig.ConnectTimeout == 0 {
		config.ConnConfig.ConnectTimeout = 5 * time.Second
	}
	// A standby would answer with stale rows.
	config.ConnConfig.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	if err := migratePostgres(ctx, config.ConnConfig, migrations); err != nil {
		return nil, err
	}
	maps.Copy(config.ConnConfig.RuntimeParams, postgresRuntimeParams)
	d := &postgres{}
	if d.pool, err = pgxpool.NewWithConfig(ctx, config); err != nil {
		return nil, wrapUnavailable(err)
	}
	identify := NewStatement(
		`SELECT oid || '/' || CAST(CAST('goose_db_version' AS regclass) AS oid) || '/' || system_identifier
		FROM pg_database, pg_control_system() WHERE datname = current_database()`)
	if err := d.Query(ctx, identify.ScanInto(&d.storageID)); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

func migratePostgres(ctx context.Context, config *pgx.ConnConfig, migrations fs.FS) error {
	db := stdlib.OpenDB(*config.Copy())
	defer db.Close()
	locker, err := lock.NewPostgresSessionLocker(lock.WithLockTimeout(1, 600)) // several gateways may start at once
	if err != nil {
		return err
	}
	return migrate(ctx, db, goose.DialectPostgres, migrations, strings.NewReplacer(), goose.WithSessionLocker(locker))
}

func (d *postgres) Dialect() Dialect {
	return Dialect{
		IsPostgres: true,
		ExclusiveLockStatement: func(id int64) Statement {
			return NewStatement("SELECT pg_advisory_xact_lock($1)", id)
		},
		SharedLockStatement: func(id int64) Statement {
			return NewStatement("SELECT pg_advisory_xact_lock_shared($1)", id)
		},
		ForUpdateClause:      " FOR UPDATE",
		MaxConcurrentWriters: 2 * defaultPoolSize,
	}
}

func (d *postgres) StorageID() string { return d.storageID }

func (d *postgres) Close() error {
	d.pool.Close()
	return nil
}

func (d *postgres) Query(ctx context.Context, statements ...Statement) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := d.pool.Acquire(ctx)
	if err != nil {
		return wrapUnavailable(err)
	}
	defer conn.Release()
	return sendBatch(ctx, conn, statements)
}

func (d *postgres) Update(ctx context.Context, prepare func(TxRunner) ([]Statement, error)) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	// At this level each statement sees what was committed before it, and so before a lock was granted.
	return d.inTransaction(ctx,
		[]Statement{NewStatement("BEGIN ISOLATION LEVEL READ COMMITTED")}, func(run TxRunner) error {
			writes, err := prepare(run)
			if err != nil || len(writes) == 0 {
				return err
			}
			err = run(append(writes, NewStatement("COMMIT"))...)
			if refusal, ok := errors.AsType[*pgconn.PgError](err); err == nil ||
				ok && refusal.SeverityUnlocalized == "ERROR" {
				return err
			}
			return fmt.Errorf("%w: %s", ErrOutcomeUnknown, err.Error()) // it must not pass for ErrUnavailable
		})
}

func (d *postgres) ReadInSnapshot(ctx context.Context, read func(TxRunner) error) error {
	return d.inTransaction(ctx, []Statement{
		NewStatement("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"),
		NewStatement("SET LOCAL idle_in_transaction_session_timeout = 0"),
		NewStatement("SET LOCAL enable_seqscan = on"),
	}, read)
}

// inTransaction gives use a session whose first round trip also sends begin. What use does not commit is rolled back.
func (d *postgres) inTransaction(ctx context.Context, begin []Statement, use func(TxRunner) error) error {
	conn, err := d.pool.Acquire(ctx)
	if err != nil {
		return wrapUnavailable(err)
	}
	defer conn.Release() // closes the connection if it is still in a transaction
	err = use(func(statements ...Statement) error {
		statements, begin = slices.Concat(begin, statements), nil
		return sendBatch(ctx, conn, statements)
	})
	if conn.Conn().PgConn().TxStatus() != 'I' {
		_, _ = conn.Exec(ctx, "ROLLBACK") // the end of the connection has the same effect
	}
	return err
}

func sendBatch(ctx context.Context, conn *pgxpool.Conn, statements []Statement) (err error) {
	statements = slices.DeleteFunc(slices.Clone(statements), func(s Statement) bool { return s.SQL == "" })
	var batch pgx.Batch
	for _, s := range statements {
		batch.Queue(s.SQL, s.Args...)
	}
	results := conn.SendBatch(ctx, &batch)
	defer func() {
		if failed := results.Close(); err == nil {
			err = wrapUnavailable(failed)
		}
	}()
	for _, s := range statements {
		rows, err := results.Query()
		if err != nil {
			return wrapUnavailable(err)
		}
		err = s.scanAll(rows)
		if rows.Close(); err != nil {
			return err
		}
	}
	return nil
}
