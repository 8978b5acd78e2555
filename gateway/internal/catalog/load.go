package catalog

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// ErrCatalogInUse means that a catalog cannot be loaded.
var ErrCatalogInUse = errors.New("catalog: in use or being restored by another gateway")

// loadBatchSize is the number of images in one transaction of a load.
const loadBatchSize = 500

// LoadResult describes a loaded catalog.
type LoadResult struct {
	Buckets, Objects int64
	BrokenObjects    int64 // objects that lack their bucket or a blob, because the database has dropped a row
	// RenamedBuckets are new names, each after its tenant and a slash. A bucket gets one if the backup of its region
	// lock ends early, and a later bucket has taken its name.
	RenamedBuckets []string
}

// backupLoader applies images to a catalog.
type backupLoader struct {
	*Catalog
	loadID              string // random; another load takes the catalog over by writing its own
	batch               []sqldb.Statement
	deferredBucketsByID map[int64]*bucketRow // written last, because their names are unique only in the end
}

// Load replaces the content of a catalog that was never used, and checks its objects. readBackup
// passes images to apply, in their order within each region lock. The catalog counts as unused until ResetOutboxTo, so
// a load can be repeated. Error: ErrCatalogInUse.
func (c *Catalog) Load(
	ctx context.Context, readBackup func(apply func(images io.Reader) error) error,
) (result LoadResult, err error) {
	l := &backupLoader{Catalog: c, loadID: rand.Text(), deferredBucketsByID: map[int64]*bucketRow{}}
	if err := l.begin(ctx); err != nil {
		return result, err
	}
	if err := readBackup(func(images io.Reader) error { return l.applyAll(ctx, images) }); err != nil {
		return result, err
	}
	result.Buckets, result.RenamedBuckets = int64(len(l.deferredBucketsByID)), l.putBuckets()
	if err := l.flush(ctx); err != nil {
		return result, err
	}
	if err := l.rebuildCounters(ctx); err != nil {
		return result, err
	}
	err = l.checkVersions(ctx, &result)
	return result, err
}

// commitIfCatalogUnused commits writes, unless the catalog is in use. Without takeOverManifest, it also fails after
// another load began.
func (l *backupLoader) commitIfCatalogUnused(ctx context.Context, takeOver bool, writes []sqldb.Statement) error {
	return l.db.Update(ctx, func(read sqldb.TxRunner) ([]sqldb.Statement, error) {
		var s outboxBounds
		var holder string
		err := read(l.dialect.ExclusiveLockStatement(outboxLockID), s.query(),
			sqldb.NewStatement("SELECT holder FROM lease WHERE name = 'load'").ScanInto(&holder))
		if err != nil || s.batchCoveringAllChanges() > 0 || holder != l.loadID && !takeOver {
			return nil, cmp.Or(err, ErrCatalogInUse)
		}
		return writes, nil
	})
}

func (l *backupLoader) begin(ctx context.Context) error {
	writes := []sqldb.Statement{
		sqldb.NewStatement("DELETE FROM counter"),
		sqldb.NewStatement("INSERT INTO lease VALUES ('load', $1, 0) ON CONFLICT (name) DO UPDATE SET holder = $1",
			l.loadID),
	}
	for table := range backedUpTables {
		writes = append(writes, sqldb.NewStatement("DELETE FROM "+table))
	}
	return l.commitIfCatalogUnused(ctx, true, writes)
}

func (l *backupLoader) flush(ctx context.Context) error {
	batch := l.batch
	l.batch = nil
	return l.commitIfCatalogUnused(ctx, false, batch)
}

func (l *backupLoader) applyAll(ctx context.Context, images io.Reader) error {
	for lines := bufio.NewReader(images); ; {
		line, err := lines.ReadBytes('\n')
		if len(line) == 0 && err == io.EOF {
			return nil
		}
		if err == nil {
			err = l.apply(line)
		}
		if err == nil && len(l.batch) >= loadBatchSize {
			err = l.flush(ctx)
		}
		if err != nil {
			return err
		}
	}
}

func (l *backupLoader) apply(line []byte) error {
	r, isDeleted, err := parseRowImage(line)
	switch bucket, isBucket := r.(*bucketRow); {
	case err != nil:
		return err
	case isBucket && isDeleted:
		delete(l.deferredBucketsByID, bucket.ID)
	case isBucket:
		l.deferredBucketsByID[bucket.ID] = bucket
	case isDeleted:
		l.batch = append(l.batch, deleteStatement(r))
	default:
		l.batch = append(l.batch, l.upsertStatement(r, encodeJSON(r)))
	}
	return nil
}

// parseRowImage is the inverse of appendRowImage.
func parseRowImage(line []byte) (r row, isDeleted bool, err error) {
	errCorrupt := errors.New("a row in the catalog's backup is corrupt") // the parser's error could quote a key
	var image rowImage
	if json.Unmarshal(line, &image) != nil {
		return nil, false, errCorrupt
	}
	table, ok := backedUpTables[image.Table]
	if !ok || image.Format != rowImageFormat {
		return nil, false, fmt.Errorf("the catalog's backup has rows of the table %.40q in format %d, "+
			"which this gateway does not know; restore with a newer gateway", image.Table, image.Format)
	}
	if r = table.newRow(); json.Unmarshal(image.Row, r) != nil {
		return nil, false, errCorrupt
	}
	if version, ok := r.(*versionRow); ok {
		if version.segments = image.Segments; !image.IsDeleted && !version.hasIntactSegments() {
			return nil, false, errCorrupt
		}
	}
	return r, image.IsDeleted, nil
}

// putBuckets adds the buckets to the batch. Of those with one name, the newest keeps it.
func (l *backupLoader) putBuckets() (renamed []string) {
	isTaken := map[[2]string]bool{}
	for _, b := range slices.SortedFunc(maps.Values(l.deferredBucketsByID), func(a, b *bucketRow) int {
		return cmp.Or(cmp.Compare(b.Created, a.Created), cmp.Compare(a.ID, b.ID))
	}) {
		if isTaken[[2]string{b.Tenant, b.Name}] {
			b.Name = fmt.Sprintf("restored-%016x", b.ID)
			renamed = append(renamed, b.Tenant+"/"+b.Name)
		}
		isTaken[[2]string{b.Tenant, b.Name}] = true
		l.batch = append(l.batch, l.upsertStatement(b, encodeJSON(b)))
	}
	return renamed
}

func (l *backupLoader) rebuildCounters(ctx context.Context) error {
	totals := totalsByCounter{}
	count := func(r row) error {
		totals.add(r.(countedRow), 1)
		return nil
	}
	if err := l.db.ReadInSnapshot(ctx, func(read sqldb.TxRunner) error {
		return read(l.forEachRow("bucket", count), l.forEachRow("version", count), l.forEachRow("blob", count))
	}); err != nil {
		return err
	}
	l.batch = totals.statements(0)
	return l.flush(ctx)
}

// checkVersions counts the objects, and those that lack their bucket or a blob.
func (l *backupLoader) checkVersions(ctx context.Context, result *LoadResult) (err error) {
	for cursor := []byte(nil); ; {
		var versions []ObjectWithBucketID
		if versions, cursor, err = l.ScanVersions(ctx, cursor); err != nil || len(versions) == 0 {
			return err
		}
		isUnreadable, err := l.FindUnreadableVersions(ctx, versions, func(Blob) bool { return false })
		if err != nil {
			return err
		}
		for i, v := range versions {
			result.Objects += boolToInt(!v.IsDeleteMarker)
			result.BrokenObjects += boolToInt(isUnreadable[i] || l.deferredBucketsByID[v.Bucket] == nil)
		}
	}
}
