package sqldb

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/pressly/goose/v3"
	_ "modernc.org/sqlite" // the driver
)

// maxCommitGroupDuration is the time after which a group of transactions commits, although more are waiting.
const maxCommitGroupDuration = 20 * time.Millisecond

// sqlite has one writer at a time, so it needs no locks. Transactions that wait for each other share one commit.
type sqlite struct {
	readers, writer *statementCache
	storageID       string
	waitingWriters  atomic.Int64

	mu              sync.Mutex   // guards writer and openCommitGroup
	openCommitGroup *commitGroup // nil between two groups
}

// commitGroup is one transaction of SQLite, with the writes of several calls of Update.
type commitGroup struct {
	beganAt time.Time
	done    chan struct{} // closed once err is final
	err     error
}

// OpenSQLite opens or creates a file, and migrates it. migrations has one directory with files *.sql.
func OpenSQLite(ctx context.Context, file string, migrations fs.FS) (_ DB, err error) {
	// SQLite would let all users read the file.
	created, err := os.OpenFile(file, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err == nil {
		created.Close()
	}
	info, err := os.Stat(file)
	if err != nil {
		return nil, err
	}
	pragmas := url.Values{"_pragma": {"busy_timeout(10000)", "journal_mode(WAL)", "synchronous(FULL)"}}
	source := "file:" + (&url.URL{Path: file}).EscapedPath() + "?" + pragmas.Encode()
	d := &sqlite{storageID: fmt.Sprint("inode ", info.Sys().(*syscall.Stat_t).Ino)}
	if d.readers, err = openStatementCache(source, 8); err != nil {
		return nil, err
	}
	if d.writer, err = openStatementCache(source, 1); err != nil {
		return nil, errors.Join(err, d.readers.db.Close())
	}
	err = migrate(ctx, d.writer.db, goose.DialectSQLite3, migrations, strings.NewReplacer("bigserial", "integer"))
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

func (d *sqlite) Dialect() Dialect {
	none := func(int64) Statement { return Statement{} }
	return Dialect{ExclusiveLockStatement: none, SharedLockStatement: none, MaxConcurrentWriters: 1}
}

func (d *sqlite) StorageID() string { return d.storageID }

func (d *sqlite) Close() error { return errors.Join(d.readers.db.Close(), d.writer.db.Close()) }

func (d *sqlite) Query(ctx context.Context, statements ...Statement) error {
	if err := ctx.Err(); err != nil {
		return wrapUnavailable(err)
	}
	return d.readers.run(statements...)
}

func (d *sqlite) ReadInSnapshot(ctx context.Context, read func(TxRunner) error) error {
	tx, err := d.readers.db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
	if err != nil {
		return wrapUnavailable(err)
	}
	defer tx.Rollback()
	return read(func(statements ...Statement) error {
		return runEach(statements, func(s Statement) (*sql.Rows, error) {
			return tx.QueryContext(ctx, s.SQL, s.Args...)
		})
	})
}

func (d *sqlite) Update(ctx context.Context, prepare func(TxRunner) ([]Statement, error)) error {
	group, err := d.runInCommitGroup(ctx, prepare)
	// A refusal also waits, because it may rest on a write of the same group.
	if <-group.done; group.err != nil {
		return group.err
	}
	return err
}

// runInCommitGroup runs one transaction within the open group. The last of the waiting writers commits that group.
func (d *sqlite) runInCommitGroup(
	ctx context.Context, prepare func(TxRunner) ([]Statement, error),
) (*commitGroup, error) {
	d.waitingWriters.Add(1)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.waitingWriters.Add(-1)
	if d.openCommitGroup == nil {
		d.openCommitGroup = &commitGroup{beganAt: time.Now(), done: make(chan struct{})}
		d.openCommitGroup.err = d.writer.run(NewStatement("BEGIN IMMEDIATE"))
	}
	group := d.openCommitGroup
	defer func() {
		if group.err != nil || d.waitingWriters.Load() == 0 || time.Since(group.beganAt) > maxCommitGroupDuration {
			d.commitOrRollBackGroup()
		}
	}()
	if group.err != nil || ctx.Err() != nil {
		return group, wrapUnavailable(ctx.Err())
	}
	writes, err := prepare(d.writer.run)
	if errors.Is(err, ErrUnavailable) { // SQLite may have rolled the transaction back
		group.err = err
	} else if err == nil {
		group.err = d.writer.run(writes...)
	}
	return group, err
}

// commitOrRollBackGroup commits the open group, or rolls it back after an error. The caller holds d.mu.
func (d *sqlite) commitOrRollBackGroup() {
	group := d.openCommitGroup
	if group.err == nil {
		if err := d.writer.run(NewStatement("COMMIT")); err != nil {
			group.err = fmt.Errorf("%w: %s", ErrOutcomeUnknown, err.Error()) // it must not pass for ErrUnavailable
		}
	}
	if group.err != nil {
		_ = d.writer.run(NewStatement("ROLLBACK")) // fails if SQLite has done that already
	}
	d.openCommitGroup = nil
	close(group.done)
}

// statementCache is a pool of connections that compiles each statement only once.
type statementCache struct {
	db            *sql.DB
	preparedBySQL sync.Map // *sql.Stmt by its text
}

func openStatementCache(source string, connections int) (*statementCache, error) {
	db, err := sql.Open("sqlite", source)
	if err != nil {
		return nil, err
	}
	db.SetMaxOpenConns(connections)
	db.SetMaxIdleConns(connections)
	return &statementCache{db: db}, nil
}

// run takes no context, because the interruption of a statement would roll back a whole group.
func (c *statementCache) run(statements ...Statement) error {
	return runEach(statements, func(s Statement) (*sql.Rows, error) {
		prepared, ok := c.preparedBySQL.Load(s.SQL)
		if !ok {
			fresh, err := c.db.PrepareContext(context.Background(), s.SQL)
			if err != nil {
				return nil, err
			}
			prepared, _ = c.preparedBySQL.LoadOrStore(s.SQL, fresh)
		}
		return prepared.(*sql.Stmt).QueryContext(context.Background(), s.Args...)
	})
}

func runEach(statements []Statement, query func(Statement) (*sql.Rows, error)) error {
	for _, s := range statements {
		if s.SQL == "" {
			continue
		}
		rows, err := query(s)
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
