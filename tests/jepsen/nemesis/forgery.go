package nemesis

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// forgeryNemeses are attacks by a writer to storage without keys.
func forgeryNemeses() []Nemesis {
	return []Nemesis{
		{
			Name: "archive-forged",
			About: "an outsider adds objects to the archive: snapshots far ahead, the next segments, old " +
				"keyrings",
			MinDuration: 6 * time.Second,
			Prepare: func(o *harness.Options) {
				o.S3Archive = true
				o.Args = append(o.Args, "--archive-snapshot-every", "5s")
			},
			Inject: func(ctx context.Context, t *Target) (Fault, error) { return t.forgeObjects(ctx) },
		},
		{
			Name: "disk-forged",
			About: "the log of a stopped voter gets entries of a later term in place of committed ones, and " +
				"the voter is started with only as many others as elect it",
			TermsPerFault: 40,
			Inject: withLeader(func(ctx context.Context, t *Target, leader int) (Fault, error) {
				return t.forgeDisk(ctx, leader)
			}),
		},
	}
}

// keylessCipher is the Cipher of a writer without keys. It makes objects that look like the cluster's.
type keylessCipher struct{}

type plaintextWriter struct{ io.Writer }

func (plaintextWriter) Close() error { return nil }

func (keylessCipher) Seal(w io.Writer, _ []byte) (io.WriteCloser, error) {
	return plaintextWriter{w}, nil
}
func (keylessCipher) Open(r io.Reader, _ []byte) io.Reader       { return r }
func (keylessCipher) VerifyNameMAC(string, []byte) (bool, error) { return true, nil }
func (keylessCipher) NameMAC(string) ([]byte, error) {
	b := make([]byte, 32)
	_, err := rand.Read(b)
	return b, err
}

// forgeObjects adds objects to the archive all the time. It also moves leadership, because a new
// leader continues from the end of the archive. Afterwards, the archive must be complete.
func (t *Target) forgeObjects(ctx context.Context) (Fault, error) {
	archive, err := backup.OpenArchive(ctx, t.ArchiveURL, "")
	if err != nil {
		return Fault{}, err
	}
	harm := t.repeatUntilUndone("objects were added to the archive",
		3, 5*time.Second, func(ctx context.Context, i int) bool {
			err := plantForgedObjects(ctx, archive)
			if i%4 == 0 {
				_ = t.Operator.TransferLeadership(ctx, harness.PeerName(i/4%t.Voters))
			}
			wait.Sleep(ctx, 200*time.Millisecond)
			return err == nil
		})
	harm.Running, harm.CheckAfter = t.peers(), t.awaitArchived
	return harm, nil
}

// plantForgedObjects adds a snapshot far ahead, segments after the current end, and the oldest keyring as the
// newest.
func plantForgedObjects(ctx context.Context, archive *snapshot.Archive) error {
	list, err := archive.List(ctx, [16]byte{})
	if err != nil {
		return err
	}
	rings, err := snapshot.KeyringsNewestFirst(list)
	if err != nil {
		return err
	}
	var h snapshot.Header
	for _, i := range list {
		if i.Kind == snapshot.KindLogSegment && i.LastIndex > h.LastIndex && i.LastIndex < 1<<40 {
			h = snapshot.Header{
				ClusterID:    i.ClusterID,
				Incarnation:  i.Incarnation,
				LastIndex:    i.LastIndex,
				Term:         1 << 20,
				FormatLevel:  1,
				WriterPeerID: "nexus-1",
				Created:      time.Now(),
			}
		}
	}
	if h.LastIndex == 0 {
		return errors.New("the archive has no log yet")
	}
	var failed error
	for length := range uint64(5) {
		next := h
		next.FirstIndex, next.LastIndex = h.LastIndex+1, h.LastIndex+1+length*10
		_, err := archive.PutSegment(ctx, next, keylessCipher{}, nil, nil)
		failed = errors.Join(failed, err)
	}
	h.LastIndex = 1<<50 + h.LastIndex
	_, oldest, err := archive.ReadKeyring(ctx, rings[len(rings)-1])
	if err == nil {
		_, err = archive.PutKeyring(ctx, h, keylessCipher{}, oldest)
	}
	_, _, err2 := archive.PutSnapshot(ctx, h, keylessCipher{}, func(w io.Writer) error {
		_, err := io.WriteString(w, "forged")
		return err
	}, nil)
	return errors.Join(failed, err, err2)
}

// forgeDisk kills a voter, changes its log, and starts it while the leader and all but a bare
// majority are frozen. So it wins the election. The peers that elected it must stop instead of
// giving up what they have acknowledged.
func (t *Target) forgeDisk(ctx context.Context, leader int) (Fault, error) {
	others := t.voters(leader)
	forged, witnesses, frozen := others[0], others[1:1+t.Voters/2], slices.Concat(others[1+t.Voters/2:], []int{leader})
	rest := t.peers(forged)
	harm := Fault{
		Description: fmt.Sprintf("the log of %s was forged, and %v were frozen",
			harness.PeerName(forged), peerNames(frozen)),
		Excused: t.peers(),
		Undo: func(ctx context.Context) error {
			err := killAll(t.Peer(forged))
			for _, i := range rest {
				err = errors.Join(err, startAll(t.Peer(i)))
			}
			return errors.Join(err, t.repairPeer(ctx, forged, "raft"))
		},
	}
	err := t.Peer(forged).KillThenCall(func() error {
		return forgeLog(filepath.Join(t.DataDir(forged), "raft", "log.db"), 10)
	})
	for _, i := range frozen {
		err = errors.Join(err, t.Peer(i).Freeze())
	}
	since := t.Recorder.Now()
	if err = errors.Join(err, startAll(t.Peer(forged))); err != nil {
		return harm, err
	}
	stopped := func() (n int) {
		for _, i := range witnesses {
			if now := t.Peer(i).Info(); now.State == process.ExitedUnexpectedly && now.ExitDetail == "exit status 65" {
				n++
			}
		}
		return n
	}
	err = harness.Poll(ctx, func() error {
		if stopped() > 0 || t.Recorder.SuccessesByPeer(since + inFlightGrace)[forged] > 0 {
			return nil
		}
		return errors.New("the forged voter was not elected")
	})
	harm.Check = func(context.Context) error {
		if stopped() == 0 {
			return fmt.Errorf("%v follows the forged leader, which lacks what was committed", peerNames(witnesses))
		}
		return nil
	}
	return harm, err
}

// inFlightGrace is the time after which an answer is not one that was in flight.
const inFlightGrace = 2 * time.Second

// forgeLog replaces the newest entries of a log by empty ones of a later term, and adds some. It
// knows the checksums of the log, as an attacker would.
func forgeLog(file string, entries uint64) error {
	store, err := raftboltdb.New(raftboltdb.Options{Path: file, MsgpackUseNewTimeFormat: true})
	if err != nil {
		return err
	}
	last, err := store.LastIndex()
	if err != nil {
		return errors.Join(err, store.Close())
	}
	record, err := store.Get([]byte("CurrentTerm")) // begins with the term
	if err != nil || len(record) < 8 {
		return errors.Join(err, store.Close(), errors.New("the log has no term"))
	}
	term := binary.BigEndian.Uint64(record) + 3
	for i := last - min(entries, last-1); i <= last+entries && err == nil; i++ {
		head := binary.BigEndian.AppendUint64([]byte("spike-ha raft entry 1\x00"), i)
		head = append(binary.BigEndian.AppendUint64(head, term), byte(raft.LogNoop))
		sum := sha256.Sum256(head)
		err = store.StoreLog(&raft.Log{
			Index:      i,
			Term:       term,
			Type:       raft.LogNoop,
			Extensions: append([]byte{1}, sum[:]...),
		})
	}
	if err == nil {
		const key = "CurrentTerm"
		value := binary.BigEndian.AppendUint64(nil, term)
		signed := binary.BigEndian.AppendUint64([]byte("spike-ha raft term and vote 1\x00"), uint64(len(key)))
		sum := sha256.Sum256(append(append(signed, key...), value...))
		err = store.Set([]byte(key), append(append(value, 1), sum[:]...))
	}
	return errors.Join(err, store.Close())
}
