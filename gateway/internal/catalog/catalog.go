// Package catalog knows which objects exist, and which blobs in which stores hold their content.
//
// Blobs are immutable. So a write needs one small transaction here, and a read needs one good copy.
// The same SQL runs on two engines: SQLite for one gateway, and PostgreSQL for any number.
//
// The package assumes that the database keeps what it has committed. It guarantees:
//
//   - The changes of one key have one order, over all gateways. Changes of other keys do not wait for them.
//   - A change is durable when its method returns nil. After ErrOutcomeUnknown it may have happened. After
//     any other error it has not.
//   - Conditions, object locks and the states of stores are checked in the transaction of a change.
//   - A blob is removed only after the last version and part that uses it is gone.
//   - Every row that it acts on was written by a gateway. The database can still drop a row, or bring one back.
//   - Dump and ReadChanges rebuild the catalog, on either engine.
package catalog

import (
	"context"
	"crypto/cipher"
	"crypto/sha256"
	"embed"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// Errors that every method can return.
var (
	ErrUnavailable    = sqldb.ErrUnavailable
	ErrOutcomeUnknown = sqldb.ErrOutcomeUnknown
	ErrCorruptRow     = errors.New("a row of the catalog was altered outside of the gateway")
)

// Catalog is an open catalog. It is safe for concurrent use.
type Catalog struct {
	db            sqldb.DB
	dialect       sqldb.Dialect
	keyWrapper    KeyWrapper
	masterKey     []byte // the catalog's key; see key.go
	copyTagOrigin uint32
	rowCipher     cipher.AEAD
	// stripedLockQueues let the writers of one key wait without a connection, so that they leave the pool to others.
	stripedLockQueues     [1024]sync.Mutex
	largeTransactionQueue sync.Mutex
	sawCorruptRow         atomic.Bool
}

//go:embed migrations
var migrations embed.FS

// OpenSQLite opens the catalog in a file, and creates it if there is none.
func OpenSQLite(ctx context.Context, file string, keys KeyWrapper) (*Catalog, error) {
	return open(ctx, sqldb.OpenSQLite, file, keys)
}

// OpenPostgres opens the catalog in a database, and creates its tables if there are none.
func OpenPostgres(ctx context.Context, url string, keys KeyWrapper) (*Catalog, error) {
	return open(ctx, sqldb.OpenPostgres, url, keys)
}

func open(
	ctx context.Context, openDB func(context.Context, string, fs.FS) (sqldb.DB, error), address string, keys KeyWrapper,
) (*Catalog, error) {
	db, err := openDB(ctx, address, migrations)
	if err != nil {
		return nil, fmt.Errorf("opening the catalog: %w", err)
	}
	c := &Catalog{db: db, dialect: db.Dialect(), keyWrapper: keys}
	if err := c.loadMasterKey(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("opening the catalog: %w", err), c.Close())
	}
	return c, nil
}

// ID names this catalog in this file or database. A restored catalog has another one, and so has a copied one.
func (c *Catalog) ID() string {
	return fmt.Sprintf("%.16x", c.deriveSubkey("id "+c.db.StorageID()))
}

// Close closes the catalog.
func (c *Catalog) Close() error { return c.db.Close() }

// Alarms says what an operator has to mend.
func (c *Catalog) Alarms() []string {
	if !c.sawCorruptRow.Load() {
		return nil
	}
	return []string{ErrCorruptRow.Error() + ", and is not used; find out who can write to the database, " +
		"then stop all gateways and start one with --restore and an empty catalog"}
}

// AcquireLease gives a task to holder for a time, unless another holder has it. Leases only save work: they
// depend on clocks, so a task must stay correct when two gateways do it.
func (c *Catalog) AcquireLease(ctx context.Context, task, holder string, d time.Duration) (bool, error) {
	now, granted := time.Now(), 0
	err := c.write(ctx, sqldb.NewStatement(`INSERT INTO lease VALUES ($1, $2, $3) ON CONFLICT (name)
		DO UPDATE SET holder = $2, ends = $3 WHERE lease.holder = $2 OR lease.ends < $4 RETURNING 1`,
		task, holder, now.Add(d).UnixMilli(), now.UnixMilli()).ScanInto(&granted))
	return granted == 1 && err == nil, err
}

// write commits statements that stay out of the backup.
func (c *Catalog) write(ctx context.Context, statements ...sqldb.Statement) error {
	return c.db.Update(ctx, func(sqldb.TxRunner) ([]sqldb.Statement, error) { return statements, nil })
}

// hash64 returns the id of a lock or of a placement group.
func hash64(parts ...any) int64 {
	sum := sha256.Sum256(fmt.Appendln(nil, parts...))
	return int64(binary.BigEndian.Uint64(sum[:]) >> 1)
}
