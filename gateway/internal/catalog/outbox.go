package catalog

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// A backup consists of row images: lines of JSON, each with a whole row or with its deletion.
//
// Each transaction writes its images to the outbox. CloseChangeBatch then gives one number to all transactions that
// have committed. So a piece never misses a transaction that commits late, as a cursor on a sequence would. The state
// after each piece is one that the catalog has had.

// Errors about backups.
var (
	ErrChangesTrimmed     = errors.New("catalog: the requested changes were trimmed from the outbox; a dump is needed")
	ErrDivergedFromBackup = errors.New(
		"catalog: a previously committed change is missing; the database may have been rolled back")
)

// rowImageFormat is the version of rowImage, and of the rows in it. A new optional field does not change it.
const rowImageFormat = 1

type rowImage struct {
	Format    int             `json:"format"`
	Table     string          `json:"table"`
	IsDeleted bool            `json:"deleted,omitempty"`
	Row       json.RawMessage `json:"row"`
	Segments  []byte          `json:"segments,omitempty"` // of a version
}

// appendRowImage appends the line for a row. encoded is the row's JSON form.
func appendRowImage(lines []byte, r row, encoded []byte, isDeleted bool) []byte {
	image := rowImage{Format: rowImageFormat, Table: r.tableName(), IsDeleted: isDeleted, Row: encoded}
	if version, ok := r.(*versionRow); ok {
		image.Segments = version.segments
	}
	return append(append(lines, encodeJSON(image)...), '\n')
}

func outboxEncryptionPurpose(lock placement.RegionLock) string { return "outbox " + string(lock) }

// OutboxCheckpoint is the state after one piece.
type OutboxCheckpoint struct {
	ChangeBatch int64  `json:"piece"`
	Nonce       string `json:"nonce,omitempty"`
}

// outboxBounds is what the tables piece and outbox say about their ends.
type outboxBounds struct {
	trimmedThroughBatch int64 // the outbox has all pieces after this one
	lastCheckpoint      OutboxCheckpoint
	hasUnbatchedChanges bool
}

func (s *outboxBounds) query() sqldb.Statement {
	return sqldb.NewStatement(`SELECT (SELECT min(number) FROM piece), number, nonce,
		EXISTS (SELECT 1 FROM outbox WHERE piece IS NULL) FROM piece ORDER BY number DESC LIMIT 1`).
		ScanInto(&s.trimmedThroughBatch, &s.lastCheckpoint.ChangeBatch, &s.lastCheckpoint.Nonce, &s.hasUnbatchedChanges)
}

func (s *outboxBounds) batchCoveringAllChanges() int64 {
	return s.lastCheckpoint.ChangeBatch + boolToInt(s.hasUnbatchedChanges)
}

// BatchCoveringAllChanges returns the piece that a backup must reach to have all changes so far. It is 0 for a catalog
// that was never used.
func (c *Catalog) BatchCoveringAllChanges(ctx context.Context) (int64, error) {
	var s outboxBounds
	err := c.db.Query(ctx, s.query())
	return s.batchCoveringAllChanges(), err
}

var outboxLockID = hash64("outbox")

// CloseChangeBatch makes a piece of all changes that have none, and returns the last piece.
func (c *Catalog) CloseChangeBatch(ctx context.Context) (OutboxCheckpoint, error) {
	var s outboxBounds
	err := c.db.Update(ctx, func(read sqldb.TxRunner) ([]sqldb.Statement, error) {
		if err := read(c.dialect.ExclusiveLockStatement(outboxLockID), s.query()); err != nil ||
			!s.hasUnbatchedChanges {
			return nil, err
		}
		s.lastCheckpoint = OutboxCheckpoint{s.lastCheckpoint.ChangeBatch + 1, rand.Text()}
		return []sqldb.Statement{
			sqldb.NewStatement("INSERT INTO piece VALUES ($1, $2)",
				s.lastCheckpoint.ChangeBatch, s.lastCheckpoint.Nonce),
			sqldb.NewStatement("UPDATE outbox SET piece = $1 WHERE piece IS NULL", s.lastCheckpoint.ChangeBatch),
		}, nil
	})
	return s.lastCheckpoint, err
}

// VerifyCheckpoint returns ErrDivergedFromBackup if the catalog has not passed a checkpoint. That happens after a
// database was brought back from an older copy, or failed over to a standby that lagged.
func (c *Catalog) VerifyCheckpoint(ctx context.Context, p OutboxCheckpoint) error {
	var s outboxBounds
	nonce := "missing"
	err := c.db.Query(ctx,
		sqldb.NewStatement("SELECT nonce FROM piece WHERE number = $1", p.ChangeBatch).ScanInto(&nonce),
		s.query())
	if err == nil && nonce != p.Nonce && p.ChangeBatch >= s.trimmedThroughBatch {
		return ErrDivergedFromBackup
	}
	return err
}

// ResetOutboxTo makes a checkpoint the last piece, and forgets all earlier ones. It must be above every piece so far.
func (c *Catalog) ResetOutboxTo(ctx context.Context, p OutboxCheckpoint) error {
	return c.write(ctx, c.dialect.ExclusiveLockStatement(outboxLockID),
		sqldb.NewStatement("DELETE FROM piece WHERE number < $1", p.ChangeBatch),
		sqldb.NewStatement("INSERT INTO piece VALUES ($1, $2)", p.ChangeBatch, p.Nonce))
}

// RegionLocksWithChanges returns the region locks that have changes in the pieces after a number. Error:
// ErrChangesTrimmed.
func (c *Catalog) RegionLocksWithChanges(ctx context.Context, after int64) (locks []placement.RegionLock, err error) {
	query := sqldb.NewStatement("SELECT DISTINCT region_lock FROM outbox WHERE piece > $1", after)
	query.OnRow = func(scan sqldb.RowScanner) error {
		var lock string
		err := scan(&lock)
		locks = append(locks, placement.RegionLock(lock))
		return err
	}
	var s outboxBounds
	if err := c.db.Query(ctx, query, s.query()); err != nil || after < s.trimmedThroughBatch {
		return nil, cmp.Or(err, ErrChangesTrimmed)
	}
	return locks, nil
}

// ReadChanges passes the images of one region lock to emit, from the pieces after one number through another. Errors:
// ErrChangesTrimmed, and those of emit.
func (c *Catalog) ReadChanges(
	ctx context.Context, lock placement.RegionLock, after, through int64, emit func(images []byte) error,
) error {
	query := sqldb.NewStatement("SELECT sealed FROM outbox WHERE region_lock = $1 AND piece > $2 AND piece <= $3 "+
		"ORDER BY piece, id", string(lock), after, through)
	query.OnRow = func(scan sqldb.RowScanner) error {
		var sealed []byte
		if err := scan(&sealed); err != nil {
			return c.requireIntactRow(false)
		}
		images, err := c.decrypt(outboxEncryptionPurpose(lock), sealed)
		if err != nil {
			return err
		}
		return emit(images)
	}
	return c.db.ReadInSnapshot(ctx, func(read sqldb.TxRunner) error {
		var s outboxBounds
		if err := read(s.query()); err != nil || after < s.trimmedThroughBatch {
			return cmp.Or(err, ErrChangesTrimmed)
		}
		return read(query)
	})
}

// TrimChanges deletes the changes of all pieces through a number.
func (c *Catalog) TrimChanges(ctx context.Context, through int64) error {
	err := c.write(ctx, sqldb.NewStatement("DELETE FROM piece WHERE number < $1", through),
		sqldb.NewStatement("DELETE FROM lease WHERE ends < $1", time.Now().UnixMilli()))
	for deleted := 1; deleted > 0 && err == nil; { // in steps, so that changes need not wait
		deleted = 0
		err = c.write(ctx, sqldb.NewStatement(
			"DELETE FROM outbox WHERE id IN (SELECT id FROM outbox WHERE piece <= $1 LIMIT 1000) RETURNING 1",
			through).ScanInto(&deleted))
	}
	return err
}

// Dump passes images to emit that rebuild the state after one piece, and returns that piece. Changes go on meanwhile.
func (c *Catalog) Dump(ctx context.Context, emit func(placement.RegionLock, []byte) error) (OutboxCheckpoint, error) {
	var before outboxBounds
	if err := c.db.ReadInSnapshot(ctx, func(read sqldb.TxRunner) error {
		err := read(before.query())
		for _, name := range slices.Sorted(maps.Keys(backedUpTables)) {
			if err == nil {
				err = read(c.forEachRow(name, func(r row) error {
					return emit(r.regionLock(), appendRowImage(nil, r, encodeJSON(r), false))
				}))
			}
		}
		return err
	}); err != nil {
		return OutboxCheckpoint{}, err
	}
	// The snapshot lies between two pieces. Images can be applied twice, so the later pieces complete it.
	end, err := c.CloseChangeBatch(ctx)
	if err != nil {
		return end, err
	}
	locks, err := c.RegionLocksWithChanges(ctx, before.lastCheckpoint.ChangeBatch)
	for _, lock := range locks {
		if err == nil {
			err = c.ReadChanges(ctx, lock, before.lastCheckpoint.ChangeBatch,
				end.ChangeBatch, func(images []byte) error {
					return emit(lock, images)
				})
		}
	}
	return end, err
}

// forEachRow returns a query that calls visit for all rows of a table.
func (c *Catalog) forEachRow(table string, visit func(row) error) sqldb.Statement {
	sql, withSegments := selectAllSQL(table)
	return sqldb.Statement{SQL: sql, OnRow: func(scan sqldb.RowScanner) error {
		r := backedUpTables[table].newRow()
		if err := c.scanRow(scan, r, withSegments); err != nil {
			return err
		}
		return visit(r)
	}}
}
