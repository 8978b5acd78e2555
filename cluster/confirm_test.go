package cluster

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// read starts a read at n1. The outcome has the read index.
func (s *scriptedNode) read() <-chan proposalResultOrError {
	return started(func() (ProposalResult, error) {
		index, err := s.WaitRead(s.t.Context())
		if applied := s.AppliedIndex(); err == nil && applied < index {
			s.t.Errorf("the read began at index %d, before %d was applied", applied, index)
		}
		return ProposalResult{Index: index}, err
	})
}

// round starts one round of the leader. Unlike a read, it is not retried.
func (s *scriptedNode) round() <-chan proposalResultOrError {
	return started(func() (ProposalResult, error) {
		index, err := s.readIndex.quorumChecks.joinNextBatch(s.t.Context())
		return ProposalResult{Index: index}, err
	})
}

func (s *scriptedNode) wantIndex(read <-chan proposalResultOrError, want uint64) {
	s.t.Helper()
	if got := <-read; got.err != nil || got.result.Index != want {
		s.t.Fatalf("the read index is %d (%v), want %d", got.result.Index, got.err, want)
	}
}

// delay lets a played peer take its time. It ends early when n1 stops.
func (s *scriptedNode) delay(d time.Duration) {
	select {
	case <-time.After(d):
	case <-s.ctx.Done():
	}
}

// The leader of five voters needs two others in its term, whatever the rest does. It does not wait
// for an answer that cannot change the outcome.
func TestReadIndexNeedsAMajority(t *testing.T) {
	others := []string{"n2", "n3", "n4", "n5"}
	script(t, others, func(t *testing.T, s *scriptedNode) {
		s.lead()
		// The voters agree (y), agree after a while (w), are in a later term (n), refuse (r), or
		// agree after the round has ended (-). The leader remembers slow voters from row to row.
		for _, voters := range []string{
			"yyyy", "yynn", "nnyy", "yy--", "--yy", "ryry", "wnw-", "-wyn", "yyrr",
			"ynnn", "rrry", "nyrn", "y---", "nw-r", "nnn-", "----", "yyyy",
		} {
			s.onQuestion.set(func(id string, _ readindex.Query) readindex.Response {
				switch voters[slices.Index(others, id)] {
				case 'w':
					s.delay(s.quorumRoundTimeout() / 2)
				case '-':
					s.delay(2 * s.quorumRoundTimeout())
				case 'n':
					return readindex.Response{Term: s.term() + 1}
				case 'r':
					return readindex.Response{Term: s.term(), Rejection: readindex.ForeignCluster}
				}
				return readindex.Response{Term: s.term()}
			})
			count := map[rune]int{}
			for _, v := range voters {
				count[v]++
			}
			round := s.round()
			if count['w']+count['-'] == 0 && len(round) == 0 {
				t.Errorf("%s: the round waits, although all voters answer at once", voters)
			}
			pass(s.quorumRoundTimeout() * 3 / 4)
			if count['n']+count['r'] > 2 && len(round) == 0 {
				t.Errorf("%s: the round waits, although it cannot succeed", voters)
			}
			want := errNoMajority
			if count['y']+count['w'] >= 2 {
				want = nil
			}
			if got := <-round; !errors.Is(got.err, want) {
				t.Errorf("%s: %v, want %v", voters, got.err, want)
			}
			pass(3 * s.quorumRoundTimeout()) // the late answers arrive
		}
	})
}

// A voter that is down delays one read, and not every second one.
func TestReadIndexAvoidsAFailedVoter(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		s.lead()
		for _, failed := range []struct {
			id    string
			delay time.Duration
		}{{"n2", 2 * s.quorumRoundTimeout()}, {"n3", 0}} {
			var asked shared[int]
			s.onQuestion.set(func(id string, _ readindex.Query) readindex.Response {
				if id != failed.id {
					return readindex.Response{Term: s.term()}
				}
				asked.update(func(n int) int { return n + 1 })
				s.delay(failed.delay)
				return readindex.Response{Rejection: readindex.NotReady}
			})
			for range 20 {
				s.wantIndex(s.read(), 0)
			}
			if asked.get() > 1 {
				t.Errorf("%s was asked %d times", failed.id, asked.get())
			}
			pass(3 * s.quorumRoundTimeout())
		}
	})
}

// The previous leader may have acknowledged a command that the new one does not know as committed.
func TestReadIndexWaitsForACommitOfTheTerm(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		for range 2 { // the first time, n1 knows of no committed entry at all
			s.follow("n2")
			acknowledged := s.store()
			release := s.holdFollowers()
			s.lead()
			if got := <-s.read(); !errors.Is(got.err, ErrNotReady) {
				t.Fatalf("before the commit, the read index is %d (%v)", got.result.Index, got.err)
			}
			read := s.read()
			release()
			s.wantIndex(read, acknowledged)
		}
		must(t, s.Err())
	})
}

// A round counts only when the peer leads in the same term from its beginning to its end.
func TestReadIndexOfADeposedLeaderIsRefused(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		for _, leadsAgain := range []bool{true, false} {
			s.follow("n2")
			s.lead()
			term, deposed := s.term(), make(chan struct{})
			s.onQuestion.set(func(string, readindex.Query) readindex.Response {
				<-deposed
				return readindex.Response{Term: term}
			})
			round := s.round()
			s.follow("n2")
			if leadsAgain {
				s.lead()
			}
			close(deposed)
			if got := <-round; !errors.Is(got.err, ErrNoLeader) {
				t.Errorf("leads again: %v; the round ends with %v", leadsAgain, got.err)
			}
		}
		if got := <-s.round(); !errors.Is(got.err, ErrNoLeader) {
			t.Errorf("a round at a follower ends with %v", got.err)
		}
	})
}

// The leader reads its log in the first round of a term, and to find the last command.
func TestReadIndexOfADamagedLeaderIsRefused(t *testing.T) {
	for _, isFirst := range []bool{true, false} {
		t.Run(fmt.Sprint("first=", isFirst), func(t *testing.T) {
			script(t, nil, func(t *testing.T, s *scriptedNode) {
				s.lead()
				if !isFirst {
					s.wantIndex(s.read(), 0)
					must(t, s.raft.Load().Barrier(0).Error())
				}
				damage := errors.New("damaged")
				s.readLogFrom(unreadableLog{get: func() error { return damage }})
				if got := <-s.read(); !errors.Is(got.err, ErrNotReady) || !errors.Is(s.Err(), damage) {
					t.Errorf("the read ends with %v, and the peer with %v", got.err, s.Err())
				}
			})
		})
	}
}

// A follower reads only with an index from its leader, and only after it has applied that index.
func TestReadIndexAtAFollower(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		answer := func(a readindex.Response) {
			s.onQuestion.set(func(string, readindex.Query) readindex.Response { return a })
		}
		refused := func(why string, want error) {
			t.Helper()
			if got := <-s.read(); !errors.Is(got.err, want) {
				t.Errorf("%s: %v, want %v", why, got.err, want)
			}
		}
		// The time is odd, so that it does not end just when a retry begins.
		s.cfg.Timing.RequestTimeout = 100*time.Millisecond + time.Microsecond
		refused("no leader", ErrNoLeader)
		s.follow("n2")
		index := s.store()
		answer(readindex.Response{Rejection: readindex.NotLeader})
		refused("the leader was deposed", ErrNoLeader)
		answer(readindex.Response{Rejection: readindex.NoMajority})
		refused("the leader has no majority", ErrNotReady)

		read := s.read()
		answer(readindex.Response{ReadIndex: index})
		pass(s.cfg.Timing.RequestTimeout / 2)
		s.replicate(index)
		s.wantIndex(read, index)

		answer(readindex.Response{ReadIndex: s.store()})
		refused("the index is not applied", ErrNotReady)
		read = s.read()
		s.stop()
		if got := <-read; !errors.Is(got.err, ErrStopped) || errors.Is(got.err, ErrNotReady) {
			t.Errorf("the peer has stopped: %v", got.err)
		}
	})
}

// A follower waits longer for a leader that is far away. It does not for one that is frozen.
func TestReadIndexOfASlowLeader(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		timeout := s.quorumRoundTimeout()
		answerAfter := func(d time.Duration) {
			s.onQuestion.set(func(id string, _ readindex.Query) readindex.Response {
				if id == "n2" {
					s.delay(d)
				}
				return readindex.Response{}
			})
		}
		s.follow("n2")
		answerAfter(timeout * 3 / 2)
		read := s.read()
		pass(timeout * 3 / 4)
		s.replicate(0) // the leader is alive
		s.wantIndex(read, 0)
		s.wantIndex(s.read(), 0)

		answerAfter(0) // the leader is near again
		s.wantIndex(s.read(), 0)
		answerAfter(time.Hour)
		read = s.read()
		pass(timeout * 5 / 4) // the second query is in flight
		s.follow("n3")
		pass(timeout)
		if len(read) == 0 {
			t.Error("the read still waits for the frozen leader")
		}
		s.wantIndex(read, 0)
	})
}

// A barrier tells a lagging follower the commit index. Reads must not fill the log with barriers.
func TestReadIndexIsPushedToALaggingFollower(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		s.lead()
		index := (<-s.propose("a")).result.Index
		wantBarriers := func(when string, applied, want uint64) {
			t.Helper()
			before := s.lastIndex()
			for range 3 {
				if a := s.handleQuery("n2", readindex.Query{
					Kind:         readindex.QueryReadIndex,
					Incarnation:  1,
					AppliedIndex: applied,
				}); a != (readindex.Response{ReadIndex: index}) {
					t.Fatalf("%s: the answer is %+v, want the index %d", when, a, index)
				}
				synctest.Wait()
			}
			if got := s.lastIndex() - before; got != want {
				t.Errorf("%s: %d barriers for three questions, want %d", when, got, want)
			}
		}
		wantBarriers("the follower does not lag", index, 0)
		wantBarriers("the leader is idle", 0, 3)

		hold := make(chan struct{})
		apply := sync.OnceFunc(func() { close(hold) })
		defer apply()
		s.journal.HoldApply(hold)
		release := s.holdFollowers()
		s.propose("b")
		wantBarriers("an entry is in flight", 0, 0)
		release()
		index = s.lastIndex()
		wantBarriers("the first barrier waits for the state machine", 0, 1)

		s.propose("c")
		index = s.lastIndex()
		wantBarriers("the first barrier still waits", 0, 0)
		apply()
		synctest.Wait()
		if got := s.lastIndex() - index; got != 1 {
			t.Errorf("%d barriers followed the one that left before the last command, want 1", got)
		}
	})
}
