package storage

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func newTestBolt(t *testing.T) (*raftboltdb.BoltStore, string) {
	t.Helper()
	path := filepath.Join(t.TempDir(), LogFile)
	bolt, err := raftboltdb.NewBoltStore(path)
	testkit.Must(t, err)
	t.Cleanup(func() { testkit.Must(t, bolt.Close()) })
	return bolt, path
}

func expectTermAndVote(t *testing.T, s raft.StableStore, term, voteTerm uint64, vote string) {
	t.Helper()
	gotTerm, err1 := s.GetUint64(keyTerm)
	gotVoteTerm, err2 := s.GetUint64(keyVoteTerm)
	gotVote, err3 := s.Get(keyVoteCandidate)
	if gotTerm != term || gotVoteTerm != voteTerm || string(gotVote) != vote || errors.Join(err1, err2, err3) != nil {
		t.Errorf("term %d, vote in %d for %q (%v); want %d, %d, %q",
			gotTerm, gotVoteTerm, gotVote, errors.Join(err1, err2, err3), term, voteTerm, vote)
	}
}

// vote makes the same calls as the library when it votes.
func vote(t *testing.T, s raft.StableStore, term uint64, candidate []byte) {
	t.Helper()
	testkit.Must(t, s.SetUint64(keyVoteTerm, term))
	testkit.Must(t, s.Set(keyVoteCandidate, candidate))
}

// Term and vote are still there when the file is opened again. A flipped bit, or a record that is
// cut short, is noticed.
func TestSlowTermAndVote(t *testing.T) {
	t.Parallel()
	bolt, path := newTestBolt(t)
	s, err := openStable(bolt, path)
	testkit.Must(t, err)
	for _, key := range [][]byte{keyTerm, keyVoteTerm} {
		// The library compares the text of this error.
		if _, err := s.GetUint64(key); !errors.Is(err, raftboltdb.ErrKeyNotFound) {
			t.Errorf("a new file's %s: %v", key, err)
		}
	}
	testkit.Must(t, s.SetUint64(keyTerm, 7))
	vote(t, s, 6, []byte("nexus-1"))
	s, err = openStable(bolt, path)
	testkit.Must(t, err)
	expectTermAndVote(t, s, 7, 6, "nexus-1")
	testkit.Must(t, s.setCommitIndex(258))

	for i, key := range stableKeys {
		good, err := bolt.Get(key)
		testkit.Must(t, err)
		testkit.CheckGolden(t, []string{"term", "vote", "committed"}[i], good)
		refused := func(what string, b []byte) {
			t.Helper()
			testkit.Must(t, bolt.Set(key, b))
			var corrupt *CorruptLogError
			switch s, err := openStable(bolt, path); {
			case errors.As(err, &corrupt), errors.Is(err, ErrNewerFormat):
			default:
				t.Errorf("%s of %x: %+v, %v", what, b, s, err)
			}
		}
		for at := range good {
			for bit := range 8 {
				b := append([]byte(nil), good...)
				b[at] ^= 1 << bit
				refused("a flipped bit", b)
			}
			refused("the beginning", good[:at])
		}
		testkit.Must(t, bolt.Set(key, good))
	}
	expectTermAndVote(t, s, 7, 6, "nexus-1")
}

// A process that ends between the library's two writes of a vote has not voted. The file holds the
// previous vote, and no mixture.
func TestVoteIsWrittenAtomically(t *testing.T) {
	t.Parallel()
	bolt, path := newTestBolt(t)
	s, err := openStable(bolt, path)
	testkit.Must(t, err)
	testkit.Must(t, s.SetUint64(keyTerm, 5))
	vote(t, s, 5, []byte("nexus-1"))
	testkit.Must(t, s.SetUint64(keyTerm, 6))
	testkit.Must(t, s.SetUint64(keyVoteTerm, 6)) // the process ends before the second write
	s, err = openStable(bolt, path)
	testkit.Must(t, err)
	expectTermAndVote(t, s, 6, 5, "nexus-1")
	if err := s.Set(keyVoteCandidate, []byte("nexus-2")); err == nil {
		t.Error("a candidate without its term was taken for a vote")
	}
	expectTermAndVote(t, s, 6, 5, "nexus-1")
}

// A vote for an empty name is a vote. It must not be read back as nil, which the library treats as
// no vote.
func TestVoteForEmptyCandidateIsStored(t *testing.T) {
	t.Parallel()
	bolt, path := newTestBolt(t)
	s, err := openStable(bolt, path)
	testkit.Must(t, err)
	for _, none := range [][]byte{nil, {}} {
		vote(t, s, 3, none)
		s, err = openStable(bolt, path)
		testkit.Must(t, err)
		if got, err := s.Get(keyVoteCandidate); err != nil || got == nil || len(got) != 0 {
			t.Errorf("a vote for an empty name is read as %#v, %v", got, err)
		}
	}
}
