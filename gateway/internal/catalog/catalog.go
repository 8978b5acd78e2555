// Package catalog knows which objects exist, and which blobs in which stores hold their content.
//
// Blobs are immutable. So a write needs one small transaction here, and a read needs one good copy.
// The same SQL runs on two engines: SQLite for one gateway, and PostgreSQL for any number.
//
// The package assumes that the database keeps what it has committed. It guarantees:
//
//   - Changes have one order, over all gateways. Each is complete or absent.
//   - A change is durable when its method returns nil. After ErrOutcomeUnknown it may have happened. After
//     any other error it has not.
//   - Conditions, object locks and the states of stores are checked in the transaction of a change.
//   - A blob is released only after the last version and part that uses it is gone.
//   - Dump and ChangesAfter rebuild the catalog, on either engine.
package catalog

import (
	"context"
	"crypto/rand"
	"database/sql"
	_ "embed"
	"errors"
	"fmt"
	"net/url"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	_ "modernc.org/sqlite"
)

// Errors that every method can return.
var (
	ErrUnavailable    = errors.New("the catalog's database failed")
	ErrOutcomeUnknown = errors.New("the catalog's database did not confirm the commit; the outcome is unknown")
)

// Catalog is an open catalog. It is safe for concurrent use.
type Catalog struct {
	id     string
	readDB *sql.DB
	// writeDB has one connection, because changes happen one at a time.
	writeDB *sql.DB
}

//go:embed schema.sql
var schema string

// schemaVersion is the version of schema.sql.
const schemaVersion = 2

// OpenSQLite opens the catalog in a file, and creates it if there is none.
func OpenSQLite(ctx context.Context, file string) (*Catalog, error) {
	pragmas := url.Values{"_pragma": {"busy_timeout(10000)", "journal_mode(WAL)", "synchronous(FULL)"}}
	source := "file:" + (&url.URL{Path: file}).EscapedPath() + "?" + pragmas.Encode()
	reads, err := sql.Open("sqlite", source)
	if err != nil {
		return nil, err
	}
	writes, err := sql.Open("sqlite", source+"&_txlock=immediate")
	if err != nil {
		return nil, errors.Join(err, reads.Close())
	}
	return open(ctx, reads, writes)
}

// OpenPostgres opens the catalog in a database, and creates its tables if there are none.
func OpenPostgres(ctx context.Context, address string) (*Catalog, error) {
	config, err := pgx.ParseConfig(address)
	if err != nil { // its text could repeat the password
		return nil, errors.New("the database's URL is not valid, or names a file that cannot be read")
	}
	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = 5 * time.Second
	}
	// A standby would answer with stale rows.
	config.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	reads := stdlib.OpenDB(*config.Copy())
	// A gateway that freezes within a change must not keep the lock from the others.
	config.RuntimeParams["idle_in_transaction_session_timeout"] = "5s"
	return open(ctx, reads, stdlib.OpenDB(*config))
}

func open(ctx context.Context, reads, writes *sql.DB) (*Catalog, error) {
	c := &Catalog{readDB: reads, writeDB: writes}
	writes.SetMaxOpenConns(1)
	reads.SetMaxOpenConns(8)
	reads.SetMaxIdleConns(8)
	var has int
	identify := func() error { return c.reader(ctx).queryRow("SELECT format, id FROM catalogue")(&has, &c.id) }
	err := identify()
	if err != nil {
		created := c.createSchema(ctx) // fails if another gateway was faster
		if err = identify(); err != nil && created != nil {
			err = created
		}
	}
	if err == nil && has != schemaVersion {
		err = fmt.Errorf(
			"the database has schema version %d, but this gateway supports %d; use the gateway version that wrote it",
			has, schemaVersion)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("opening the catalog: %w", err), c.Close())
	}
	return c, nil
}

func (c *Catalog) createSchema(ctx context.Context) error {
	return c.transact(ctx, func(s querier) error {
		if _, err := s.exec(schema); err != nil {
			return err
		}
		_, err := s.exec("INSERT INTO catalogue VALUES ($1, $2, 0, '')", schemaVersion, rand.Text())
		return err
	})
}

// ID returns the random name of this catalog. A restored catalog has another one.
func (c *Catalog) ID() string { return c.id }

// Close closes the catalog.
func (c *Catalog) Close() error { return errors.Join(c.readDB.Close(), c.writeDB.Close()) }

// AcquireLease gives a task to holder for a time, unless another holder has it. Leases only save work: they
// depend on clocks, so a task must stay correct when two gateways do it.
func (c *Catalog) AcquireLease(ctx context.Context, task, holder string, d time.Duration) (ok bool, err error) {
	now := time.Now()
	err = c.transact(ctx, func(s querier) error {
		n, err := s.exec(`INSERT INTO lease VALUES ($1, $2, $3) ON CONFLICT (name)
			DO UPDATE SET holder = $2, ends = $3 WHERE lease.holder = $2 OR lease.ends < $4`,
			task, holder, now.Add(d).UnixMilli(), now.UnixMilli())
		ok = n > 0
		return err
	})
	return ok && err == nil, err
}
