package sqldb_test

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

var check = testkit.NoError

func TestSQLite(t *testing.T) { runSuite(t, sqldb.OpenSQLite, filepath.Join(t.TempDir(), "db")) }

func TestInteropPostgres(t *testing.T) {
	runSuite(t, sqldb.OpenPostgres, testkit.StartPostgres(t).CreateDatabase(t))
}

func runSuite(t *testing.T, open func(context.Context, string, fs.FS) (sqldb.DB, error), address string) {
	first := &fstest.MapFile{Data: []byte("CREATE TABLE t (n bigint PRIMARY KEY); INSERT INTO t VALUES (0);")}
	second := &fstest.MapFile{Data: []byte("ALTER TABLE t ADD COLUMN total bigint NOT NULL DEFAULT 0;")}
	old, err := open(t.Context(), address, fstest.MapFS{"m/1.sql": first})
	check(t, err)
	check(t, old.Close())
	db, err := open(t.Context(), address, fstest.MapFS{"m/1.sql": first, "m/2.sql": second})
	check(t, err)
	defer db.Close()
	check(t, testkit.Expect(db.StorageID() == old.StorageID(), "%s became %s", old.StorageID(), db.StorageID()))

	t.Run("AnOlderProgramIsRefused", func(t *testing.T) {
		if _, err := open(t.Context(), address, fstest.MapFS{"m/1.sql": first}); err == nil ||
			!strings.Contains(err.Error(), "schema version 2") {
			t.Error(err)
		}
	})

	t.Run("ExactlyTheAcknowledgedUpdatesHappen", func(t *testing.T) {
		var writers sync.WaitGroup
		results := make([]error, 200)
		for i := range results {
			writers.Go(func() {
				results[i] = db.Update(t.Context(), func(read sqldb.TxRunner) ([]sqldb.Statement, error) {
					var total int64
					err := read(db.Dialect().ExclusiveLockStatement(1),
						sqldb.NewStatement("SELECT total FROM t").ScanInto(&total))
					writes := []sqldb.Statement{sqldb.NewStatement("UPDATE t SET total = $1", total+1)}
					switch i % 50 {
					case 7:
						err = errors.ErrUnsupported
					case 9:
						// breaks the primary key
						writes = append(writes, sqldb.NewStatement("INSERT INTO t (n) VALUES (0)"))
					}
					return writes, err
				})
			})
		}
		writers.Wait()
		var total, acknowledged int64
		for _, err := range results {
			if check(t, testkit.Expect(!errors.Is(err, sqldb.ErrOutcomeUnknown), "%v", err)); err == nil {
				acknowledged++
			}
		}
		check(t, db.Query(t.Context(), sqldb.NewStatement("SELECT total FROM t").ScanInto(&total)))
		check(t, testkit.Expect(total == acknowledged && total <= 192, "%d of %d updates", total, acknowledged))
	})
}
