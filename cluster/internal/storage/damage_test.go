package storage

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// After any damage to the log's file, a peer starts with exactly the entries that it wrote, or
// reports the damage. It never panics, not even in a goroutine of a library.
func TestSlowDamagedLogFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	store, err := OpenLog(dir, 1<<30)
	testkit.Must(t, err)
	const entries = 60
	for i := range uint64(entries) {
		testkit.Must(t, store.StoreLog(&raft.Log{
			Index: i + 1,
			Term:  1,
			Type:  raft.LogCommand,
			Data:  fmt.Appendf(nil, "command-%d-%0200d", i, i),
		}))
	}
	// bbolt's page numbers have no checksum. A damaged one can name an earlier copy of the page, which is valid in
	// itself. Only the commit index, which every running peer records, shows that entries are missing then.
	testkit.Must(t, store.RecordCommitted(entries))
	testkit.Must(t, store.Stable.SetUint64(keyTerm, 7))
	vote(t, store.Stable, 6, []byte("n1"))
	testkit.Must(t, store.bolt.Close())
	good, err := os.ReadFile(filepath.Join(dir, LogFile))
	testkit.Must(t, err)
	random := rand.New(rand.NewPCG(7, uint64(time.Now().UnixNano())))
	refused := 0
	for range 400 {
		damaged := append([]byte(nil), good...)
		what := ""
		switch random.IntN(7) {
		case 6: // damages a name or a value of term and vote
			at := bytes.Index(damaged, stableKeys[random.IntN(2)]) + random.IntN(60)
			damaged[at] ^= 1 << random.IntN(8)
			what = fmt.Sprintf(" term or vote %d", at)
		case 5: // damages the number of elements of a page
			at := random.IntN(len(damaged)/os.Getpagesize())*os.Getpagesize() + 10
			damaged[at] ^= 1 << random.IntN(8)
			what = fmt.Sprintf(" count %d", at)
		case 4: // damages the head of a page, or its table of elements
			at := random.IntN(len(damaged)/os.Getpagesize())*os.Getpagesize() + random.IntN(200)
			damaged[at] ^= 1 << random.IntN(8)
			what = fmt.Sprintf(" page %d", at)
		case 3: // damages a meta page; bbolt would use the other one, which lacks the last commit
			at := random.IntN(2)*os.Getpagesize() + pageHeaderSize + random.IntN(64)
			damaged[at] ^= byte(1 + random.IntN(255))
			what = fmt.Sprintf(" head %d", at)
		case 0: // flips some bits
			for range 1 + random.IntN(8) {
				at := random.IntN(len(damaged))
				damaged[at] ^= byte(1 + random.IntN(255))
				what += fmt.Sprintf(" flip %d", at)
			}
		case 1: // overwrites a sector with zeros or noise
			at := random.IntN(len(damaged)/512) * 512
			what = fmt.Sprintf(" sector %d", at)
			for i := range 512 {
				damaged[at+i] = byte(random.IntN(2) * random.IntN(256))
			}
		case 2:
			n := 1 + random.IntN(len(damaged)-1) // an empty file is a new log here; package cluster refuses it
			what = fmt.Sprintf(" cut at %d", n)
			damaged = damaged[:n]
		}
		sub := t.TempDir()
		testkit.Must(t, os.WriteFile(filepath.Join(sub, LogFile), damaged, 0o600))
		if !readsBack(t, sub, entries, what) {
			refused++
		}
	}
	if refused < 50 {
		t.Errorf("only %d of 400 damages were noticed", refused)
	}
}

func readsBack(t *testing.T, dir string, entries uint64, what string) bool {
	t.Helper()
	store, err := OpenLog(dir, 1<<30)
	if err != nil {
		return false
	}
	defer store.bolt.Close()
	if err := store.verifyEntries(context.Background(), 0); err != nil {
		return false
	}
	first, err1 := store.FirstIndex()
	last, err2 := store.LastIndex()
	if err1 != nil || err2 != nil {
		return false
	}
	for i := first; i <= last && first > 0; i++ {
		var l raft.Log
		if err := store.GetLog(i, &l); err != nil {
			t.Errorf("%s: verified, but entry %d: %v", what, i, err)
		} else if want := fmt.Sprintf("command-%d-%0200d", i-1, i-1); string(l.Data) != want {
			t.Errorf("%s: entry %d reads %q", what, i, l.Data)
		}
	}
	if last != entries {
		t.Errorf("%s: verified, but it ends at %d", what, last)
	}
	expectTermAndVote(t, store.Stable, 7, 6, "n1")
	return true
}

// The log's bucket is made to begin at each other page of the file. Many of those are earlier copies of valid pages.
func TestWrongPageNumberOfTheLog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	store, err := OpenLog(dir, 1<<30)
	testkit.Must(t, err)
	const entries = 30
	for i := range uint64(entries) {
		data := fmt.Appendf(nil, "command-%d-%0200d", i, i)
		testkit.Must(t, store.StoreLog(&raft.Log{Index: i + 1, Term: 1, Type: raft.LogCommand, Data: data}))
	}
	testkit.Must(t, store.RecordCommitted(entries))
	testkit.Must(t, store.Stable.SetUint64(keyTerm, 7))
	vote(t, store.Stable, 6, []byte("n1"))
	testkit.Must(t, store.bolt.Close())
	good, err := os.ReadFile(filepath.Join(dir, LogFile))
	testkit.Must(t, err)
	checker, root, err := readBoltMeta(good)
	testkit.Must(t, err)
	at := int(root * checker.pageSize)
	at += bytes.Index(good[at:], []byte("logs")) + len("logs")
	for page := range checker.pageCount {
		damaged, sub := bytes.Clone(good), t.TempDir()
		littleEndian.PutUint64(damaged[at:], page)
		testkit.Must(t, os.WriteFile(filepath.Join(sub, LogFile), damaged, 0o600))
		readsBack(t, sub, entries, fmt.Sprint("page ", page))
	}
}
