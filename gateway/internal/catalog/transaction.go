package catalog

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// A transaction takes its locks in this order, so no two can wait for each other:
//
//  1. the stores: shared by all that record copies
//  2. a bucket: shared by all that change its objects
//  3. a key, with its versions, uploads and parts
//  4. rows of blobs, in the order of their ids
//  5. counters, in the order of their keys
//
// It writes to the outbox while it holds them. So the ids in the outbox have the order in which each row changed.

var backendsLockID = hash64("stores")

// transaction collects the writes of one change. They are sent together with the commit, so a read within the
// transaction does not see them.
type transaction struct {
	*Catalog
	read                  sqldb.TxRunner
	writes                []sqldb.Statement
	rowImagesByRegionLock map[placement.RegionLock][]byte
	counterDeltas         totalsByCounter
}

// usageCounterID names a row of the table counter, without its shard.
type usageCounterID struct {
	bucket int64
	label  string
}

// Totals are a number of items, with their size.
type Totals struct{ Count, Bytes int64 }

type totalsByCounter map[usageCounterID]Totals

// countedRow is a row that a counter includes.
type countedRow interface {
	counter() (usageCounterID, Totals)
}

// add adds a row to the totals if sign is 1, and subtracts it if sign is -1.
func (t totalsByCounter) add(r countedRow, sign int64) {
	key, delta := r.counter()
	t[key] = Totals{t[key].Count + sign*delta.Count, t[key].Bytes + sign*delta.Bytes}
}

func (t totalsByCounter) statements(shard int) (list []sqldb.Statement) {
	for _, key := range slices.SortedFunc(maps.Keys(t), func(a, b usageCounterID) int {
		return cmp.Or(cmp.Compare(a.bucket, b.bucket), strings.Compare(a.label, b.label))
	}) {
		if delta := t[key]; delta != (Totals{}) {
			list = append(list, sqldb.NewStatement(`INSERT INTO counter VALUES ($1, $2, $3, $4, $5)
				ON CONFLICT (bucket, label, shard)
				DO UPDATE SET items = counter.items + $4, bytes = counter.bytes + $5`,
				key.bucket, key.label, shard, delta.Count, delta.Bytes))
		}
	}
	return list
}

// commit runs change in a transaction, which commits if change returns nil.
func (c *Catalog) commit(ctx context.Context, change func(*transaction) error) error {
	return c.db.Update(ctx, func(read sqldb.TxRunner) ([]sqldb.Statement, error) {
		tx := &transaction{
			Catalog:               c,
			read:                  read,
			rowImagesByRegionLock: map[placement.RegionLock][]byte{},
			counterDeltas:         totalsByCounter{},
		}
		if err := change(tx); err != nil {
			return nil, err
		}
		for lock, images := range tx.rowImagesByRegionLock {
			tx.writes = append(tx.writes, sqldb.NewStatement("INSERT INTO outbox (region_lock, sealed) VALUES ($1, $2)",
				string(lock), c.encrypt(outboxEncryptionPurpose(lock), images)))
		}
		return append(tx.writes, tx.counterDeltas.statements(rand.IntN(c.dialect.MaxConcurrentWriters))...), nil
	})
}

// put inserts or replaces a row.
func (tx *transaction) put(r row) {
	encoded := encodeJSON(r)
	tx.writes = append(tx.writes, tx.upsertStatement(r, encoded))
	tx.rowImagesByRegionLock[r.regionLock()] = appendRowImage(tx.rowImagesByRegionLock[r.regionLock()], r, encoded,
		false)
}

// delete deletes a row, of which only the primary key and the region lock must be set.
func (tx *transaction) delete(r row) {
	tx.writes = append(tx.writes, deleteStatement(r))
	tx.rowImagesByRegionLock[r.regionLock()] = appendRowImage(tx.rowImagesByRegionLock[r.regionLock()], r,
		encodeJSON(r), true)
}

// acquireLocalLock waits until no other transaction of this gateway wants a lock. The caller must then call done.
func (c *Catalog) acquireLocalLock(lockID int64) (done func()) {
	queue := &c.stripedLockQueues[lockID%int64(len(c.stripedLockQueues))]
	queue.Lock()
	return queue.Unlock
}

// serializeIfLarge lets only one transaction with many rows run at a time. So a small one waits for one of them at
// most. It comes before acquireLocalLock. The caller must then call done.
func (c *Catalog) serializeIfLarge(rows int) (done func()) {
	const maxSmallRows = 64
	if rows <= maxSmallRows {
		return func() {}
	}
	c.largeTransactionQueue.Lock()
	return c.largeTransactionQueue.Unlock
}

// objectKeyTransaction is a change of one key.
type objectKeyTransaction struct {
	*transaction
	bucket   Bucket
	backends BackendMap
}

// commitObjectKeyChange runs a change of one key. reads run under its locks, before change and in the same round trip.
func (c *Catalog) commitObjectKeyChange(
	ctx context.Context, bucket int64, key string, reads []sqldb.Statement, change func(objectKeyTransaction) error,
) error {
	keyLockID := hash64("key", bucket, key)
	defer c.acquireLocalLock(keyLockID)()
	return c.commit(ctx, func(tx *transaction) error {
		var buckets []*bucketRow
		var backends []*backendRow
		if err := tx.read(append([]sqldb.Statement{
			c.dialect.SharedLockStatement(backendsLockID),
			c.dialect.SharedLockStatement(bucketLockID(bucket)),
			c.dialect.ExclusiveLockStatement(keyLockID),
			c.selectBucket(&buckets, bucket),
			selectRows(c, &backends, nil, ""),
		}, reads...)...); err != nil {
			return err
		}
		if len(buckets) == 0 {
			return ErrNoBucket
		}
		return change(objectKeyTransaction{tx, buckets[0].bucket(), newBackendMap(backends)})
	})
}

func (tx objectKeyTransaction) residency() rowResidency {
	return rowResidency{tx.bucket.PlacementRule.RegionLock}
}
