package storage

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func newTestSnapshot(t *testing.T, s *SnapshotStore, index uint64) string {
	t.Helper()
	_, trans := raft.NewInmemTransport("")
	sink, err := s.Create(1, index, 4, raft.Configuration{Servers: []raft.Server{
		{Suffrage: raft.Voter, ID: "nexus-1", Address: "a:1"}, {Suffrage: raft.Nonvoter, ID: "nexus-2", Address: "b:2"},
	}}, 7, trans)
	testkit.Must(t, err)
	_, err = fmt.Fprintf(sink, "the state at %d", index)
	testkit.Must(t, err)
	testkit.Must(t, sink.Close())
	return filepath.Join(s.dir, sink.ID())
}

// No damage to a file of a snapshot changes its description or its state. After any flipped bit, or
// at any length of a file, List and Open return the original description or an error.
func TestSlowDamagedSnapshotFiles(t *testing.T) {
	t.Parallel()
	s, err := openSnapshots(t.TempDir(), hclog.NewNullLogger())
	testkit.Must(t, err)
	newTestSnapshot(t, s, 9)
	dir := newTestSnapshot(t, s, 10)
	good, err := s.List()
	testkit.Must(t, err)
	read := func(what string) (refused bool) {
		t.Helper()
		list, listed := s.List()
		if listed == nil && !reflect.DeepEqual(withoutPeers(list), withoutPeers(good)) {
			t.Errorf("%s: %+v", what, list[0])
		}
		meta, rc, opened := s.Open(filepath.Base(dir))
		if opened == nil {
			testkit.Must(t, rc.Close())
			if !reflect.DeepEqual(withoutPeers([]*raft.SnapshotMeta{meta}), withoutPeers(good)) {
				t.Errorf("%s: opened %+v", what, meta)
			}
		}
		for _, err := range []error{listed, opened} {
			if err != nil && !errors.Is(err, ErrCorruptSnapshot) && !errors.Is(err, ErrNewerFormat) {
				t.Errorf("%s: %v", what, err)
			}
		}
		return listed != nil || opened != nil
	}
	for _, name := range []string{"meta.json", checksumFile, "state.bin"} {
		path := filepath.Join(dir, name)
		whole, err := os.ReadFile(path)
		testkit.Must(t, err)
		for at := range whole {
			for bit := range 8 {
				damaged := append([]byte(nil), whole...)
				damaged[at] ^= 1 << bit
				testkit.Must(t, os.WriteFile(path, damaged, 0o600))
				if what := fmt.Sprintf("%s: bit %d of byte %d (%q)", name, bit, at, damaged); !read(what) &&
					name != "meta.json" {
					t.Errorf("%s: not noticed", what)
				}
			}
			testkit.Must(t, os.WriteFile(path, whole[:at], 0o600))
			// The last byte ends a line, and may be missing.
			if what := fmt.Sprintf("%s cut off at %d", name, at); !read(what) && at < len(whole)-1 {
				t.Errorf("%s: not noticed", what)
			}
		}
		testkit.Must(t, os.WriteFile(path, whole, 0o600))
		if read(name + " as it was") {
			t.Errorf("%s as it was is refused", name)
		}
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, checksumFile), append([]byte{2}, make([]byte, 40)...), 0o600))
	if _, err := s.List(); !errors.Is(err, ErrNewerFormat) {
		t.Errorf("a checksum of a later version: %v", err)
	}
}

// withoutPeers removes a field that the library writes for old versions and does not read.
func withoutPeers(list []*raft.SnapshotMeta) (plain []raft.SnapshotMeta) {
	for _, m := range list {
		c := *m
		c.Peers = nil
		plain = append(plain, c)
	}
	return plain
}

// A snapshot without the checksum of its description is damaged.
func TestSnapshotWithoutChecksum(t *testing.T) {
	t.Parallel()
	s, err := openSnapshots(t.TempDir(), hclog.NewNullLogger())
	testkit.Must(t, err)
	dir := newTestSnapshot(t, s, 9)
	testkit.Must(t, os.Remove(filepath.Join(dir, checksumFile)))
	if _, err := s.List(); !errors.Is(err, ErrCorruptSnapshot) {
		t.Errorf("listed: %v", err)
	}
}

// A file that the system cannot read at the moment is not damaged. So the operator is not told to
// remove the data.
func TestUnreadableSnapshotIsNotDamaged(t *testing.T) {
	t.Parallel()
	s, err := openSnapshots(t.TempDir(), hclog.NewNullLogger())
	testkit.Must(t, err)
	dir := newTestSnapshot(t, s, 9)
	for _, name := range []string{"meta.json", checksumFile, "state.bin"} {
		path := filepath.Join(dir, name)
		testkit.Must(t, os.Rename(path, path+".away"))
		// Even root cannot read a symbolic link to itself.
		testkit.Must(t, os.Symlink(name, path))
		_, listed := s.List()
		_, _, opened := s.Open(filepath.Base(dir))
		for _, err := range []error{listed, opened} {
			if !errors.Is(err, syscall.ELOOP) || errors.Is(err, ErrCorruptSnapshot) {
				t.Errorf("%s cannot be read: %v", name, err)
			}
		}
		testkit.Must(t, os.Remove(path))
		if name != checksumFile { // TestSnapshotWithoutChecksum covers a missing checksumFile
			_, listed = s.List()
			_, _, opened = s.Open(filepath.Base(dir))
			for _, err := range []error{listed, opened} {
				if !errors.Is(err, ErrCorruptSnapshot) {
					t.Errorf("%s is missing: %v", name, err)
				}
			}
		}
		testkit.Must(t, os.Rename(path+".away", path))
	}
	testkit.Must(t, os.Rename(s.dir, s.dir+".away"))
	if _, err := s.List(); err == nil || errors.Is(err, ErrCorruptSnapshot) {
		t.Errorf("there is no directory: %v", err)
	}
}

// Damage to an older snapshot does not matter. Nor does it matter if an older snapshot is removed before
// Open reads it.
func TestDamageToAnOlderSnapshot(t *testing.T) {
	t.Parallel()
	s, err := openSnapshots(t.TempDir(), hclog.NewNullLogger())
	testkit.Must(t, err)
	older, newest := newTestSnapshot(t, s, 99), newTestSnapshot(t, s, 100)
	for _, harm := range []func(){
		func() {},
		func() { testkit.Must(t, os.WriteFile(filepath.Join(older, "state.bin"), []byte("x"), 0o600)) },
		func() { testkit.Must(t, os.WriteFile(filepath.Join(older, "meta.json"), []byte("{"), 0o600)) },
		func() { testkit.Must(t, os.Remove(filepath.Join(older, "meta.json"))) },
		func() { testkit.Must(t, os.RemoveAll(older)) },
	} {
		harm()
		list, err := s.List()
		if err != nil || len(list) != 1 || list[0].Index != 100 {
			t.Fatalf("listed %+v, %v", list, err)
		}
		if _, rc, err := s.Open(filepath.Base(older)); err == nil {
			testkit.Must(t, rc.Close())
		} else if errors.Is(err, ErrCorruptSnapshot) {
			t.Errorf("the older one: %v", err)
		}
	}
	testkit.Must(t, os.Remove(filepath.Join(newest, "meta.json")))
	older = newTestSnapshot(t, s, 98)
	if list, err := s.List(); !errors.Is(err, ErrCorruptSnapshot) {
		t.Errorf("listed %+v, %v, older than %s", list, err, newest)
	}
}
