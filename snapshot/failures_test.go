package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

func errOf[T any](_ T, err error) error { return err }

// faulty is a bucket, a cipher and a source. One of its calls fails, or one call of its streams.
type faulty struct {
	*memory
	*log
	mu     sync.Mutex // guards left and failed while a shipper runs
	left   int        // calls up to the one that fails
	failed string     // name of that call
	open   int        // readers that are not closed
}

// eachFailure runs do with a failure of the first call, of the second, and so on, and with none.
func eachFailure(do func(f *faulty)) {
	for n := 1; ; n++ {
		f := &faulty{memory: newMemory(), log: &log{last: 20, keyring: "keyring"}, left: n}
		if do(f); f.failed == "" {
			return
		}
	}
}

func (f *faulty) call(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.left--; f.left == 0 {
		f.failed = name
		return errStore
	}
	return nil
}

func (f *faulty) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if err := f.call("Create"); err != nil {
		return err
	}
	return f.memory.Create(ctx, name, size, body)
}

func (f *faulty) Delete(ctx context.Context, name string) error {
	if err := f.call("Delete"); err != nil {
		return err
	}
	return f.memory.Delete(ctx, name)
}

func (f *faulty) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	r, o, err := f.memory.Open(ctx, name)
	if err = errors.Join(err, f.call("Open")); err != nil {
		return nil, o, err
	}
	f.open++
	return faultyReader{f, r}, o, nil
}

func (f *faulty) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	if err := f.call("List"); err != nil {
		return func(yield func(snapshot.Object, error) bool) { yield(snapshot.Object{}, err) }
	}
	return f.memory.List(ctx, prefix, after)
}

func (f *faulty) MarkCorrupt(string, error) {}

func (f *faulty) CommitIndex(context.Context) (uint64, error) {
	return f.committed(), f.call("Committed")
}

func (f *faulty) Entries(after uint64, size int) ([]snapshot.LogEntry, uint64, error) {
	list, through, err := f.log.Entries(after, size)
	return list, through, errors.Join(err, f.call("Entries"))
}

type faultyReader struct {
	f *faulty
	r io.Reader
}

func (r faultyReader) Read(p []byte) (int, error) {
	if err := r.f.call("Read"); err != nil {
		return 0, err
	}
	return r.r.Read(p[:min(len(p), 64)])
}

func (r faultyReader) Close() error { r.f.open--; return nil }

type faultyWriter struct {
	f *faulty
	w io.Writer
}

func (w faultyWriter) Write(p []byte) (int, error) {
	if err := w.f.call("Write"); err != nil {
		return 0, err
	}
	return w.w.Write(p)
}

func (w faultyWriter) Close() error { return errors.Join(w.w.(io.Closer).Close(), w.f.call("Close")) }

type faultyCipher struct {
	box
	f *faulty
}

func (f *faulty) cipher() snapshot.Cipher { return faultyCipher{1, f} }

func (c faultyCipher) Seal(w io.Writer, context []byte) (io.WriteCloser, error) {
	body, err := c.box.Seal(w, context)
	return faultyWriter{c.f, body}, errors.Join(err, c.f.call("Seal"))
}

func (c faultyCipher) NameMAC(name string) ([]byte, error) { return tagOf(1, name), c.f.call("Tag") }

func (c faultyCipher) VerifyNameMAC(name string, mac []byte) (bool, error) {
	return bytes.HasPrefix(tagOf(1, name), mac), c.f.call("IsTag")
}

// The caller learns of each failed call. No reader stays open, and no temporary file is left.
func TestEachFailureReachesTheCaller(t *testing.T) {
	t.Parallel()
	spool, filled := t.TempDir(), newMemory()
	plain := snapshot.New(filled, "p", spool)
	list := []snapshot.ObjectInfo{
		putSnapshot(t, plain, 1, 10, "state"), putSegment(t, plain, 1, 11, 12),
		must[snapshot.ObjectInfo](t)(plain.PutKeyring(ctx, head(1, 0, 9), box(1), []byte("keyring"))),
	}
	var f *faulty
	var a *snapshot.Archive
	sealed := func(context.Context) error { return f.call("sealed") }
	write := func(w io.Writer) error { return errOf(io.WriteString(w, "state")) }
	for name, do := range map[string]func() error{
		"a snapshot again": func() error {
			_, _, err := a.PutSnapshot(ctx, head(1, 0, 10), f.cipher(), write, sealed)
			return err
		},
		"a segment again": func() error {
			return errOf(a.PutSegment(ctx, head(1, 11, 12), f.cipher(), entriesOf(11, 12), sealed))
		},
		"a keyring again": func() error {
			return errOf(a.PutKeyring(ctx, head(1, 0, 9), f.cipher(), []byte("keyring")))
		},
		"claim":    func() error { return a.ClaimIncarnation(ctx, claimed(2, 1)) },
		"clusters": func() error { return errOf(a.ClusterIDs(ctx)) },
		"index at": func() error { return errOf(a.LogIndexAtTime(ctx, list, 0, time.Unix(1700000000, 0))) },
		"replay": func() error {
			_, _, err := a.Replay(ctx, snapshot.RestorePlan{Snapshot: list[0], Segments: list[1:2], TargetIndex: 12},
				f.cipher(), new(sum), nil)
			return err
		},
		"export": func() error {
			return errOf(snapshot.Export(ctx, snapshot.ShipperConfig{
				Source:      f,
				Cipher:      f.cipher(),
				ClusterID:   cluster,
				Incarnation: 1,
			}, spool,
				func(int64) (io.Writer, error) { return faultyWriter{f, io.Discard}, f.call("begin") }))
		},
	} {
		eachFailure(func(next *faulty) {
			next.memory = filled
			f, a = next, snapshot.New(next, "p", spool)
			err := do()
			if errors.Is(err, errStore) != (f.failed != "") ||
				f.failed == "" && err != nil && !errors.Is(err, snapshot.ErrExists) || f.open != 0 {
				t.Errorf("%s, with a failure of %q: %v, %d open readers", name, f.failed, err, f.open)
			}
		})
	}
	if left, err := os.ReadDir(spool); err != nil || len(left) > 0 {
		t.Error(left, err)
	}
}

// The status shows each failure, and never claims more than the archive has. The shipper recovers.
func TestShipperReportsEachFailure(t *testing.T) {
	t.Parallel()
	spool := t.TempDir()
	eachFailure(func(f *faulty) {
		synctest.Test(t, func(t *testing.T) {
			f.last = 2
			plain := snapshot.New(f.memory, "", spool)
			s := shipper(snapshot.New(f, "", spool), f.log, func(c *snapshot.ShipperConfig) {
				c.Source, c.Cipher, c.ArchiveScanInterval = f, f.cipher(), time.Second
			})
			go s.Run(t.Context())
			synctest.Wait()
			succeeded := f.failed == ""
			if f.grow(1); succeeded {
				<-time.After(time.Second)
				synctest.Wait()
			}
			status := s.Status()
			plan, _ := snapshot.PlanRestore(must[[]snapshot.ObjectInfo](t)(plain.List(ctx, cluster)), 0, 0)
			if (status.Error != "") != (f.failed != "") || status.ShippedIndex != plan.TargetIndex ||
				status.TamperFindings.IsNonEmpty() {
				t.Errorf("with a failure of %q, the archive ends at %d: %+v", f.failed, plan.TargetIndex, status)
			}
			f.mu.Lock()
			f.left = 0
			f.mu.Unlock()
			<-time.After(12 * time.Second) // a scheduled snapshot is retried after ten
			synctest.Wait()
			if state, _ := replayed(t, plain); state != wantState("empty", 1, 3) || s.Status().Error != "" {
				t.Errorf("after a failure of %q: %q, %+v", f.failed, state, s.Status())
			}
		})
	})
}

// mirrored keeps each object in several backends.
type mirrored struct {
	snapshot.Bucket
	copies []snapshot.BackendReplica
}

func (m mirrored) Replicas() []snapshot.BackendReplica { return m.copies }

// One backend has an altered copy, one a good copy, and one none. Each of them fails in turn.
func TestRepairReportsEachFailure(t *testing.T) {
	t.Parallel()
	spool, m := t.TempDir(), newMemory()
	item := putSegment(t, snapshot.New(m, "", spool), 1, 1, 1)
	good := m.objects[item.Name]
	for weak := range 3 {
		eachFailure(func(f *faulty) {
			stores := []*faulty{{memory: newMemory()}, {memory: newMemory()}, {memory: newMemory()}}
			stores[weak] = f
			stores[0].objects[item.Name], stores[1].objects[item.Name] = good[:len(good)-1], good
			a := snapshot.New(mirrored{m, []snapshot.BackendReplica{stores[0], stores[1], stores[2]}}, "", spool)
			lags := must[[]snapshot.BackendLag](t)(a.RepairReplicas(ctx, []snapshot.ObjectInfo{item}, box(1), 1))
			reported := slices.ContainsFunc(lags, func(l snapshot.BackendLag) bool {
				return errors.Is(l.Err, errStore)
			})
			unread := weak == 0 && (f.failed == "Open" || f.failed == "Read") // may not be known as altered
			if reported != (f.failed != "") && !unread || f.open != 0 {
				t.Errorf("%q fails at store %d: %+v, %d open readers", f.failed, weak, lags, f.open)
			}
			for i, s := range stores {
				if b, has := s.objects[item.Name]; !bytes.Equal(b, good) &&
					(f.failed == "" || i == 1 || i == 2 && (has || !reported)) {
					t.Errorf("%q fails at store %d: store %d has no good copy", f.failed, weak, i)
				}
			}
		})
	}
	if left, err := os.ReadDir(spool); err != nil || len(left) > 0 {
		t.Error(left, err)
	}
}

func TestDirectoryReportsItsFailures(t *testing.T) {
	t.Parallel()
	var d *snapshot.DirectoryBucket
	var root string
	eachFailure(func(f *faulty) {
		root = t.TempDir()
		d = must[*snapshot.DirectoryBucket](t)(snapshot.NewDirectoryBucket(root))
		d.OnSync(func(*os.File) error { return f.call("Sync") })
		if err := d.Create(ctx, "a/b", 0, bytes.NewReader(nil)); (err != nil) != (f.failed != "") {
			t.Errorf("with a failure of %q: %v", f.failed, err)
		}
	})
	if info, err := os.Stat(filepath.Join(root, "a")); err != nil || info.Mode().Perm() != 0o700 {
		t.Error(info, err)
	}
	d.OnSync(func(*os.File) error { return os.ErrPermission })
	ended, cancel := context.WithCancel(ctx)
	cancel()
	var listed error
	for _, err := range d.List(ended, "a/", "") {
		listed = err
	}
	_, _, opened := d.Open(ctx, "a")
	_, _, spooled := snapshot.New(d, "", filepath.Join(root, "missing")).PutSnapshot(ctx, head(1, 0, 1), box(1), nil,
		nil)
	for i, c := range [][2]error{
		{d.Create(ctx, "c", 0, bytes.NewReader(nil)), snapshot.ErrForbidden},
		{d.Create(ctx, "a/b/c", 0, bytes.NewReader(nil)), snapshot.ErrUnavailable},
		{d.Delete(ctx, "a"), snapshot.ErrUnavailable},
		{listed, context.Canceled},
		{opened, snapshot.ErrNotFound},
		{spooled, os.ErrNotExist},
		{errOf(snapshot.OpenTar(filepath.Join(root, "missing"))), os.ErrNotExist},
	} {
		if !errors.Is(c[0], c[1]) {
			t.Errorf("call %d: %v, want %v", i, c[0], c[1])
		}
	}
}
