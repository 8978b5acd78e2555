package catalog_test

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/secret"
)

// testForgedRowsAreRefused changes the tables as an attacker who can write to the database, and has no key.
func testForgedRowsAreRefused(t *testing.T, f fixture) {
	tables, other := f.database.tables(t), f.inNewBucket()
	exec := func(sql string, args ...any) {
		t.Helper()
		check(t, tables.Update(t.Context(), func(sqldb.TxRunner) ([]sqldb.Statement, error) {
			return []sqldb.Statement{sqldb.NewStatement(sql, args...)}, nil
		}))
	}
	objects := map[string]catalog.Object{}
	for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
		o, err := f.put(key, nil)
		check(t, err)
		objects[key] = o
	}
	read := func(bucket int64, key string) error { return errOf(f.Object(t.Context(), bucket, key, "")) }
	blobOf := func(key string) []byte { return objects[key].Segments[0].Blob[:] }
	check(t, testkit.Expect(len(f.Alarms()) == 0, "an alarm without a reason"))

	exec("UPDATE version SET segments = (SELECT segments FROM version WHERE key = $1) WHERE key = $2",
		[]byte("f"), []byte("a"))
	wantError(t, read(f.bucket, "a"), catalog.ErrCorruptRow)
	exec("UPDATE version SET segments = NULL WHERE key = $1", []byte("b"))
	wantError(t, read(f.bucket, "b"), catalog.ErrCorruptRow)
	exec("UPDATE version SET key = $1 WHERE key = $2", []byte("renamed"), []byte("c"))
	wantError(t, read(f.bucket, "renamed"), catalog.ErrCorruptRow)
	exec("UPDATE version SET bucket = $1 WHERE key = $2", other.bucket, []byte("d"))
	wantError(t, read(other.bucket, "d"), catalog.ErrCorruptRow)
	wantError(t, errOf(f.ListObjects(t.Context(), other.bucket, catalog.ListQuery{Limit: 9})), catalog.ErrCorruptRow)

	exec("UPDATE blob SET sealed = (SELECT sealed FROM blob WHERE id = $1) WHERE id = $2", blobOf("f"), blobOf("e"))
	wantError(t, errOf(f.Blob(t.Context(), objects["e"].Segments[0].Blob)), catalog.ErrCorruptRow)
	exec("UPDATE bucket SET tenant = 'thief', name = 'loot' WHERE id = $1", other.bucket)
	wantError(t, errOf(f.Bucket(t.Context(), "thief", "loot")), catalog.ErrCorruptRow)
	wantError(t, errOf(f.ListBuckets(t.Context(), "thief")), catalog.ErrCorruptRow)

	// The counters are not authenticated, so they must not decide where a blob may go.
	exec("UPDATE counter SET label = replace(label, 'CH,DE', 'US')")
	exec("UPDATE blob SET due = 1 WHERE id = $1", blobOf("f"))
	if due, err := f.LeaseBlobsForRepair(t.Context(), 10); err != nil || len(due) != 1 || due[0].PlacementRule != rule {
		t.Errorf("%+v, %v", due, err)
	}

	exec("UPDATE outbox SET region_lock = 'US' WHERE region_lock = 'CH,DE'")
	end, err := f.CloseChangeBatch(t.Context())
	check(t, err)
	wantError(t, f.ReadChanges(t.Context(), "US", 0, end.ChangeBatch, nil), catalog.ErrCorruptRow)
	exec("UPDATE store SET sealed = (SELECT sealed FROM bucket WHERE id = $1) WHERE name = 'us-1'", f.bucket)
	wantError(t, errOf(f.Backends(t.Context())), catalog.ErrCorruptRow)
	wantError(t, errOf(f.Dump(t.Context(), func(placement.RegionLock, []byte) error { return nil })),
		catalog.ErrCorruptRow)
	check(t, testkit.Expect(len(f.Alarms()) == 1, "there is no alarm"))
}

func testRowsAreEncrypted(t *testing.T, f fixture) {
	meta := catalog.ObjectMeta{
		Tags:     map[string]string{"tag": testkit.Canary},
		Checksum: catalog.Checksum{Value: testkit.Canary},
	}
	f.configure(catalog.BucketSettings{Policy: testkit.Canary})
	check(t,
		errOf(f.PutObject(t.Context(), f.bucket, catalog.Object{Key: "k", ETag: testkit.Canary, Meta: meta}, nil, nil)))
	check(t, errOf(f.CreateUpload(t.Context(), f.bucket, "k", meta)))
	tables := f.database.tables(t)
	for _, table := range []string{"bucket", "version", "upload", "outbox"} {
		query := sqldb.NewStatement("SELECT sealed FROM " + table)
		query.OnRow = func(scan sqldb.RowScanner) error {
			var sealed []byte
			err := scan(&sealed)
			return errors.Join(err,
				testkit.Expect(!bytes.Contains(sealed, []byte(testkit.Canary)), "%s has plaintext", table))
		}
		check(t, tables.Query(t.Context(), query))
	}
}

// rotatingKeys is a cluster that has the keys from oldest through newest.
type rotatingKeys struct{ oldest, newest byte }

func (k *rotatingKeys) WrapKey(_ context.Context, key []byte) ([]byte, error) {
	return append([]byte{k.newest}, key...), nil
}

func (k *rotatingKeys) UnwrapKey(_ context.Context, wrapped []byte) ([]byte, error) {
	if wrapped[0] < k.oldest || wrapped[0] > k.newest {
		return nil, secret.Errorf(secret.CodeDecryptFailed, "no such key")
	}
	return wrapped[1:], nil
}

func testTheKeyOutlivesARestoreOfTheCluster(t *testing.T, f fixture) {
	d, keys := f.engine(t), &rotatingKeys{}
	c, err := d.openCatalog(t.Context(), d.address, keys)
	check(t, err)
	defer c.Close()
	opensWith := func(k rotatingKeys) bool {
		again, err := d.openCatalog(t.Context(), d.address, &k)
		return err == nil && again.Close() == nil && again.ID() == c.ID()
	}
	keys.newest = 1
	wrappings, err := c.KeyWrappings(t.Context())
	for range 2 { // each catalog is restored from the one before, after the rotation
		check(t, err)
		next := f.engine(t)
		restored, failed := next.openCatalog(t.Context(), next.address, keys)
		check(t, failed)
		check(t, errors.Join(restored.InheritKeyWrappings(t.Context(), wrappings),
			restored.RememberNameKey(t.Context(), []byte("key"))))
		wrappings, err = restored.KeyWrappings(t.Context())
		check(t, restored.Close())
		old, failed := next.openCatalog(t.Context(), next.address, &rotatingKeys{})
		check(t, failed)
		key, failed := old.RememberedNameKey(t.Context())
		check(t, errors.Join(failed, old.Close(), testkit.Expect(string(key) == "key", "the catalog has another key")))
	}
	for day := 1; day <= 30; day++ {
		check(t, c.RewrapMasterKey(t.Context(), time.Now().Add(time.Duration(day)*25*time.Hour)))
		if day == 1 && (!opensWith(rotatingKeys{0, 0}) || !opensWith(rotatingKeys{1, 1})) {
			t.Error("a day after a rotation, the old and the new key must open the catalog")
		}
	}
	if opensWith(rotatingKeys{0, 0}) || !opensWith(rotatingKeys{1, 1}) {
		t.Error("a month after a rotation, only the new key must open the catalog")
	}
}
