package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// propose starts a proposal at n1. The proposer does not give up, so the queue has to answer.
func (s *scriptedNode) propose(command string) <-chan proposalResultOrError {
	return started(func() (ProposalResult, error) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
		defer cancel()
		result, err := s.Propose(ctx, []byte(command))
		if ctx.Err() != nil {
			s.t.Errorf("the queue has not answered %q", command)
		}
		return result, err
	})
}

// wantOutcome checks that a proposal ends with want, and with no error that means something else.
func (s *scriptedNode) wantOutcome(proposal <-chan proposalResultOrError, want error) ProposalResult {
	s.t.Helper()
	got := <-proposal
	if !errors.Is(got.err, want) {
		s.t.Fatalf("the proposal ends with %v, want %v", got.err, want)
	}
	for _, other := range []error{
		ErrNoLeader, ErrNotReady, ErrOverloaded, ErrMessageTooLarge, ErrStopped, ErrUnknownOutcome,
	} {
		if other != want && errors.Is(got.err, other) {
			s.t.Fatalf("the proposal ends with %v, want only %v", got.err, want)
		}
	}
	return got.result
}

// playLeaders lets the other peers answer each forwarded command with its outcome. The returned
// function lists what they have received, as "peer:command".
func (s *scriptedNode) playLeaders(
	outcome func(ctx context.Context, id, command string) peerpb.Outcome,
) (received func() []string) {
	var all shared[[]string]
	s.onProposals.set(func(ctx context.Context, id string, commands [][]byte) (results []*peerpb.Proposed, _ error) {
		if len(commands) == 0 {
			s.t.Errorf("%s got an empty batch", id)
		}
		for _, c := range commands {
			all.update(func(list []string) []string { return append(list, id+":"+string(c)) })
			results = append(results, &peerpb.Proposed{
				Outcome: outcome(ctx, id, string(c)),
				Index:   7,
				Term:    3,
				Data:    c,
			})
		}
		return results, nil
	})
	return all.get
}

func appliesAll(context.Context, string, string) peerpb.Outcome {
	return peerpb.Outcome_OUTCOME_APPLIED
}

func wantCommands(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("the commands are %q, want %q", got, want)
	}
}

// Proposals that wait for a slot share an entry, and each proposer gets its own result.
func TestQueueAtTheLeader(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		s.lead()
		first, release := s.lastIndex()+1, s.holdFollowers()
		var proposals []<-chan proposalResultOrError
		for i := range maxBatchesInFlight + 3 {
			proposals = append(proposals, s.propose(fmt.Sprint("c", i)))
		}
		release()
		for i, p := range proposals {
			got := s.wantOutcome(p, nil)
			if got.Index != first+uint64(min(i, maxBatchesInFlight)) || got.Term != s.term() ||
				string(got.Data) != fmt.Sprintf("%d:c%d", i+1, i) {
				t.Errorf("proposal %d: index %d, term %d, %q", i, got.Index, got.Term, got.Data)
			}
		}
	})
}

// An entry that is in the log may be applied later. So it is neither refused nor proposed again.
func TestQueueDoesNotKnowTheOutcomeOfAStoredEntry(t *testing.T) {
	for name, end := range map[string]func(s *scriptedNode, release func()){
		"another peer leads": func(s *scriptedNode, _ func()) { s.follow("n2") },
		"the peer stops":     func(s *scriptedNode, _ func()) { s.stop() },
		"the state machine fails": func(s *scriptedNode, release func()) {
			s.journal.FailOn("stored")
			release()
		},
	} {
		t.Run(name, func(t *testing.T) {
			script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
				s.lead()
				release := s.holdFollowers()
				proposal := s.propose("stored")
				end(s, release)
				s.wantOutcome(proposal, ErrUnknownOutcome)
			})
		})
	}
}

func TestQueueRetriesOnlyWhatTheLibraryDidNotStore(t *testing.T) {
	t.Parallel()
	for err, want := range map[error]bool{
		raft.ErrNotLeader: true, raft.ErrLeadershipTransferInProgress: true, raft.ErrEnqueueTimeout: true,
		raft.ErrLeadershipLost: false, raft.ErrRaftShutdown: false, errors.New("the disk is full"): false, nil: false,
	} {
		if got := isNotProposedError(err); got != want {
			t.Errorf("notProposed(%v) = %v", err, got)
		}
	}
}

// A proposal outlasts a transfer of leadership. The watchdog sees the refusals meanwhile.
func TestQueueDuringATransfer(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		received := s.playLeaders(appliesAll)
		s.lead()
		s.wantOutcome(s.propose("before"), nil)
		s.raft.Load().LeadershipTransferToServer("n2", "n2")
		pass(0)
		proposal := s.propose("during")
		pass(100 * time.Millisecond)
		if refusals, outcomes := s.proposalQueue.leaderTransferRejections.Load(),
			s.proposalQueue.completedBatches.Load(); refusals < 2 ||
			outcomes != 1 {
			t.Errorf("the watchdog sees %d refusals and %d other outcomes", refusals, outcomes)
		}
		s.follow("n2")
		s.wantOutcome(proposal, nil)
		wantCommands(t, s.journal.All(), "before")
		wantCommands(t, received(), "n2:during")
	})
}

// Each proposer of a batch gets the leader's verdict on its own command. The follower sends a
// command again only when the leader has not proposed it.
func TestQueueReturnsLeadersResults(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		verdicts := map[string]peerpb.Outcome{
			"applied": peerpb.Outcome_OUTCOME_APPLIED, "overloaded": peerpb.Outcome_OUTCOME_OVERLOADED,
			"large": peerpb.Outcome_OUTCOME_TOO_LARGE, "unknown": peerpb.Outcome_OUTCOME_UNKNOWN, "newer": 99,
			"refused": peerpb.Outcome_OUTCOME_NOT_PROPOSED,
		}
		refusals := 0
		received := s.playLeaders(func(_ context.Context, _, command string) peerpb.Outcome {
			if command == "refused" {
				if refusals++; refusals > 2 { // once with other commands, and once alone
					return peerpb.Outcome_OUTCOME_APPLIED
				}
			}
			return verdicts[command]
		})
		overloaded, refused, applied := s.propose("overloaded"), s.propose("refused"), s.propose("applied")
		large, unknown, newer := s.propose("large"), s.propose("unknown"), s.propose("newer")
		s.follow("n2")
		if len(refused) > 0 {
			t.Error("the follower did not pause after the leader refused a whole batch")
		}
		s.wantOutcome(overloaded, ErrOverloaded)
		s.wantOutcome(large, ErrMessageTooLarge)
		s.wantOutcome(unknown, ErrUnknownOutcome)
		s.wantOutcome(newer, ErrUnknownOutcome)
		s.wantOutcome(refused, nil)
		if got := s.wantOutcome(applied, nil); got.Index != 7 || got.Term != 3 || string(got.Data) != "applied" {
			t.Errorf("the result is %+v", got)
		}
		wantCommands(t, received(),
			"n2:overloaded", "n2:refused", "n2:applied", "n2:large", "n2:unknown", "n2:newer", "n2:refused",
			"n2:refused")
	})
}

// The leader may have proposed a batch for which it gives no usable answer.
func TestQueueDoesNotKnowTheOutcomeWithoutAnAnswer(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		s.follow("n2")
		refusal := &peerpb.Proposed{Outcome: peerpb.Outcome_OUTCOME_NOT_PROPOSED}
		for name, answer := range map[string]func(context.Context) ([]*peerpb.Proposed, error){
			"an error":        func(context.Context) ([]*peerpb.Proposed, error) { return nil, errors.New("failed") },
			"too few results": func(context.Context) ([]*peerpb.Proposed, error) { return nil, nil },
			"too many results": func(context.Context) ([]*peerpb.Proposed, error) {
				return []*peerpb.Proposed{refusal, refusal}, nil
			},
			"silence": func(ctx context.Context) ([]*peerpb.Proposed, error) {
				<-ctx.Done()
				return nil, ctx.Err()
			},
		} {
			var sent shared[int]
			s.onProposals.set(func(ctx context.Context, _ string, _ [][]byte) ([]*peerpb.Proposed, error) {
				sent.update(func(n int) int { return n + 1 })
				return answer(ctx)
			})
			s.wantOutcome(s.propose(name), ErrUnknownOutcome)
			if pass(time.Second); sent.get() != 1 {
				t.Errorf("%s: the command was sent %d times", name, sent.get())
			}
		}
	})
}

// The follower waits for its leader's answer until another peer leads. Then the slots are free.
func TestQueueAbandonsFrozenLeader(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		received := s.playLeaders(func(ctx context.Context, id, _ string) peerpb.Outcome {
			if id == "n2" {
				<-ctx.Done()
				return peerpb.Outcome_OUTCOME_UNKNOWN
			}
			return peerpb.Outcome_OUTCOME_APPLIED
		})
		s.follow("n2")
		var sent []<-chan proposalResultOrError
		for range maxBatchesInFlight {
			sent = append(sent, s.propose("sent"))
		}
		waiting := s.propose("waiting")
		s.loseLeader()
		if len(sent[0]) > 0 {
			t.Error("the follower gave up, although the leader may still answer")
		}
		s.follow("n3")
		if len(waiting) == 0 {
			t.Error("the frozen leader delays a proposal to the new one")
		}
		s.wantOutcome(waiting, nil)
		for _, p := range sent {
			s.wantOutcome(p, ErrUnknownOutcome)
		}
		wantCommands(t, received(), append(slices.Repeat([]string{"n2:sent"}, maxBatchesInFlight), "n3:waiting")...)
	})
}

// Without a connection to a leader, nothing is sent. So the outcome is known.
func TestQueueKeepsWhatWasNotSent(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		received := s.playLeaders(appliesAll)
		ctx, cancel := context.WithCancel(t.Context())
		withdrawn := started(func() (ProposalResult, error) { return s.Propose(ctx, []byte("withdrawn")) })
		pass(100 * time.Millisecond)
		cancel()
		s.wantOutcome(withdrawn, ErrNoLeader)
		s.follow("n3") // the queue holds only a withdrawn proposal

		s.unreachable.set("n2")
		s.follow("n2")
		kept := s.propose("kept")
		pass(2 * s.dialTimeout())
		s.follow("n3")
		s.wantOutcome(kept, nil)
		wantCommands(t, received(), "n3:kept")
		if pass(0); len(s.proposalQueue.batchSlots) > 0 {
			t.Error("a slot stays taken without a batch in flight")
		}
	})
}

// A previous leader refuses the proposals of other peers at once, even when it knows no new leader.
func TestQueueDoesNotForwardTwice(t *testing.T) {
	script(t, twoOthers, func(t *testing.T, s *scriptedNode) {
		for _, change := range []func(){func() {}, func() { s.follow("n2") }} {
			change()
			it := newProposal([]byte("remote"), true)
			must(t, s.proposalQueue.add(it))
			s.wantOutcome(it.result, ErrNotReady)
		}

		// The late proposal arrives after dispatch has refused the early one. The lock of the futures
		// keeps dispatch from taking its batch until then.
		received := s.playLeaders(appliesAll)
		early, late, own := newProposal([]byte("early"), true), newProposal([]byte("late"),
			true), newProposal([]byte("own"), false)
		pass(0)
		s.pendingFutures.mu.Lock()
		err := s.proposalQueue.add(early)
		<-early.result
		err = errors.Join(err, s.proposalQueue.add(late, own))
		s.pendingFutures.mu.Unlock()
		must(t, err)
		s.wantOutcome(late.result, ErrNotReady)
		s.wantOutcome(own.result, nil)
		wantCommands(t, received(), "n2:own")
	})
}
