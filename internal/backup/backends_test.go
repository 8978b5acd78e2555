package backup_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/snapshot"
)

// listFiles returns the paths of the objects in a directory of an archive.
func listFiles(t *testing.T, dir string) (list []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil && !d.IsDir() && !strings.HasPrefix(d.Name(), ".") {
			list = append(list, name)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// eachFile replaces the objects in a directory.
func eachFile(t *testing.T, dir string, replace func(name string) error) {
	t.Helper()
	for _, name := range listFiles(t, dir) {
		if err := replace(name); err != nil {
			t.Fatal(err)
		}
	}
}

// backendFaults are what can be wrong with a backend, and what ends it.
var backendFaults = map[string]struct {
	start, end func(t *testing.T, dir string)
}{
	"dead": {func(t *testing.T, dir string) {
		nodetest.Eventually(t, "a file is in its place", func() error { // the peers make the directory again
			return errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600))
		})
	}, func(t *testing.T, dir string) {
		if err := os.Remove(dir); err != nil {
			t.Fatal(err)
		}
	}},
	"empty": {func(t *testing.T, dir string) {
		nodetest.Eventually(t, "it is empty", func() error { return os.RemoveAll(dir) })
	}, func(*testing.T, string) {}},
	"lying": {func(t *testing.T, dir string) {
		eachFile(t, dir, func(name string) error {
			b, err := os.ReadFile(name)
			if err == nil {
				b[len(b)/2] ^= 1
				err = os.WriteFile(name, b, 0o600)
			}
			return err
		})
	}, func(*testing.T, string) {}},
	// A pipe hangs when it is opened to be read.
	"hanging": {func(t *testing.T, dir string) {
		eachFile(t, dir, func(name string) error { return errors.Join(os.Remove(name), syscall.Mkfifo(name, 0o600)) })
	}, func(t *testing.T, dir string) {
		eachFile(t, dir, func(name string) error {
			if info, err := os.Stat(name); err != nil || info.Mode().IsRegular() {
				return err
			}
			if f, err := os.OpenFile(name, os.O_WRONLY|syscall.O_NONBLOCK, 0); err == nil { // a reader waits
				f.Close()
			}
			return os.Remove(name)
		})
	}},
}

// With one of three stores out of order, all that a cluster does with its archive goes on. The
// status names the backend. Afterwards it gets what it lacks.
func TestSlowMultipleArchiveBackends(t *testing.T) {
	t.Parallel()
	for name, way := range backendFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var dirs, addresses []string
			for range 3 {
				dirs = append(dirs, filepath.Join(t.TempDir(), "store"))
				addresses = append(addresses, "file://"+dirs[len(dirs)-1])
			}
			archive, bad, clock := strings.Join(addresses, ","), addresses[0], &nodetest.Clock{}
			c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
				cfg.Archive.URL, cfg.Archive.BackendWriteQuorum, cfg.Archive.SnapshotInterval = archive, 2,
					10_000*3600e9
				cfg.Audit.MaxFileBytes, cfg.Now = 4<<10, clock.Now
				nodetest.WithMetrics(i, cfg)
			}})
			a, err := backup.OpenArchive(ctx, archive, t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			super := c.Client(nodetest.RolePath("superuser"))
			nodetest.RotateKeys(t, super, "audit-path") // succeeds once the level has risen
			nodetest.Put(t, super, "a", "first")
			nodetest.SaveSnapshots(t, super, 2)
			then := waitShipped(t, c, a)

			way.start(t, dirs[0])
			if d := runDrill(t, c.Client(nodetest.RolePath("superuser"), c.WaitLeader())); !d.OK {
				t.Fatalf("%+v", d)
			}
			nodetest.Put(t, super, "a", "second")
			nodetest.SaveSnapshots(t, super, 1)
			nodetest.FillAuditLogs(t, c, 1)
			waitAuditShipped(t, c, a, 1)
			plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: then}, nil)
			if err == nil {
				_, err = super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
			}
			if v := nodetest.Get(t, super, "a"); err != nil || v != "first" {
				t.Fatalf("%s, %v", v, err)
			}
			waitShipped(t, c, a)
			report, err := backup.VerifyArchivedState(ctx, backup.ArchiveReadOptions{
				Archive:        a,
				RecoveryShares: nodetest.ExportRecoveryShares(t, c),
			})
			if data := dataHash(t, c, 0); err != nil || report.DataHash != data {
				t.Fatalf("%+v, %v", report, err)
			}
			if name != "empty" { // of an empty store only the next comparison tells
				waitBackendLag(t, c, super, bad, true)
			}

			loseDisks(t, c)
			nodetest.StartAll(c)
			waitAllPeersInSync(t, c)
			if v := nodetest.Get(t, super, "a"); v != "first" {
				t.Fatal(v)
			}
			if _, err := super.PutSettings(ctx, types.SettingsRequest{KeepMinimum: ptr(uint32(1))}); err != nil {
				t.Fatal(err)
			}
			nodetest.SaveSnapshots(t, super, 2)
			clock.Advance(25 * 3600e9) // a drill is due
			nodetest.Eventually(t, "old snapshots are deleted", func() error {
				clock.Advance(5 * 60e9) // further drills become due, but no other snapshot
				list, err := a.List(ctx, [16]byte{})
				newest := snapshot.HighestIncarnationWithSnapshot(list)
				// The incarnation from before the cold start is kept until it is proven to be superseded.
				left := slices.DeleteFunc(list, func(i snapshot.ObjectInfo) bool {
					return i.Kind != snapshot.KindSnapshot || i.Incarnation != newest
				})
				if err == nil && len(left) != 1 {
					return fmt.Errorf("%d are left", len(left))
				}
				return err
			})

			way.end(t, dirs[0])
			nodetest.Eventually(t, "all stores have the same objects", func() error {
				clock.Advance(11 * 60e9)
				var has [3][]string
				for i, dir := range dirs {
					for _, name := range listFiles(t, dir) {
						if !strings.HasSuffix(name, "/claim") {
							has[i] = append(has[i], strings.TrimPrefix(name, dir))
						}
					}
				}
				if !slices.Equal(has[0], has[1]) || !slices.Equal(has[0], has[2]) {
					return fmt.Errorf("%d, %d and %d", len(has[0]), len(has[1]), len(has[2]))
				}
				return nil
			})
			clock.Advance(11 * 60e9)
			waitBackendLag(t, c, super, bad, false)
		})
	}
}

// waitBackendLag waits until status, alarms and metrics agree on whether a backend lags.
func waitBackendLag(t *testing.T, c *nodetest.Cluster, cl *client.Client, store string, want bool) {
	t.Helper()
	nodetest.Eventually(t, fmt.Sprintf("%s lags: %t", store, want), func() error {
		st, err := cl.Status(ctx)
		if err != nil {
			return err
		}
		shown, alarm := false, false
		for _, p := range st.Peers {
			alarm = alarm || slices.ContainsFunc(p.Alarms, func(a types.Alarm) bool {
				return a.Kind == backup.AlarmBackendLagging && strings.Contains(a.Detail, store)
			})
			if p.Archive != nil {
				shown = shown || slices.ContainsFunc(p.Archive.Backends, func(s types.ArchiveBackend) bool {
					return s.Name == store && !s.LaggingSince.IsZero()
				})
			}
		}
		metric := nodetest.Scrape(t, c, c.WaitLeader())[fmt.Sprintf("spike_archive_store_lags{store=%q}", store)]
		if shown != want || alarm != want || metric == 1 != want {
			return fmt.Errorf("status %t, alarm %t, metric %g", shown, alarm, metric)
		}
		return nil
	})
}
