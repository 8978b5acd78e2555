package membership

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"testing"
	"time"

	hclog "github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/durable/durabletest"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// fakeLog is the log of n1. n1 leads, and its configuration changes at once.
type fakeLog struct {
	conf    raft.Configuration
	index   uint64
	silent  []string // members that do not answer
	behind  error    // error about learners that lag
	changes []string
	failed  error
}

func (l *fakeLog) Start() error                      { return nil }
func (l *fakeLog) LeaderID() string                  { return "n1" }
func (l *fakeLog) LastPosition() LogPosition         { return LogPosition{} }
func (l *fakeLog) LeaderTerm() uint64                { return 7 }
func (l *fakeLog) Configuration() raft.Configuration { return l.conf }
func (l *fakeLog) ConfigurationIndex() (uint64, bool, error) {
	return l.index, true, nil
}
func (l *fakeLog) ConfirmLeadership(context.Context) error     { return nil }
func (l *fakeLog) CheckCaughtUp(context.Context, string) error { return l.behind }
func (l *fakeLog) Fail(err error)                              { l.failed = err }

func (l *fakeLog) ReachableMembers(_ context.Context, members []raft.Server) map[string]bool {
	alive := map[string]bool{}
	for _, m := range members {
		alive[string(m.ID)] = !slices.Contains(l.silent, string(m.ID))
	}
	return alive
}

func (l *fakeLog) ChangeConfiguration(
	_ context.Context, op raft.ConfigurationChangeCommand, s raft.Server, index uint64,
) error {
	if index != l.index {
		return ErrChangeInProgress
	}
	l.changes = append(l.changes, fmt.Sprintf("%v %s", op, s.ID))
	return nil
}

func (l *fakeLog) Transfer(_ context.Context, targetID string) error {
	l.changes = append(l.changes, "transfer "+targetID)
	return nil
}

type noState struct{}

func (noState) Write(io.Writer) error { return nil }

// Everything in a seeded directory is on the disk before the directory gets its name.
func TestSeedIsDurable(t *testing.T) {
	t.Parallel()
	const snapshot = "n1.seed/snapshots/*.tmp"
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		return func() error {
			return CreateDataDirFromState(t.Context(), InitialState{
				Dir:           filepath.Join(dir, "n1"),
				ID:            "n1",
				Address:       "n1:1",
				ClusterID:     [16]byte{1},
				Incarnation:   5,
				LogStartIndex: 9,
				LogStartTerm:  3,
				State:         noState{},
			})
		}
	}, ".", "n1.seed/log.db",
		snapshot+"/meta.json", snapshot+"/.new-*", snapshot, snapshot+"/state.bin", snapshot+"/meta.json",
		"n1.seed/snapshots",
		"n1.seed/.new-*", "n1.seed", "n1.seed", ".")
}

// newTestMember opens the membership of n1 on seeded data, with the given log.
func newTestMember(t *testing.T, log RaftNode) (ms *Manager, dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "n1")
	testkit.Must(t, CreateDataDirFromState(t.Context(), InitialState{
		Dir:           dir,
		ID:            "n1",
		Address:       "n1:1",
		ClusterID:     [16]byte{1},
		Incarnation:   5,
		LogStartIndex: 9,
		LogStartTerm:  3,
		State:         noState{},
	}))
	quiet := slog.New(slog.DiscardHandler)
	ms, data, err := Open(t.Context(), t.Context(), Config{
		ID:                "n1",
		Dir:               dir,
		Logger:            quiet,
		ElectionTimeout:   time.Second,
		StableLeaderAfter: time.Hour,
		RequestTimeout:    5 * time.Second,
	},
		log, alarm.NewSet(quiet), storage.Options{SnapshotAfterLogBytes: 1 << 20, Logger: hclog.NewNullLogger()})
	testkit.Must(t, err)
	t.Cleanup(func() { testkit.Must(t, data.Close()) })
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	p := mux.New(t.Context(), mux.Config{
		ID:          "n1",
		Listener:    ln,
		TLSProvider: testkit.NewAuthority(t).Identity(t, "n1"),
		Logger:      quiet,
		DialTimeout: time.Second,
		MaxConnAge:  time.Hour,
		DialTCP: func(context.Context, string, string) (net.Conn, error) {
			return nil, errors.New("no peer runs here")
		},
	}, nil)
	t.Cleanup(p.Close)
	testkit.Must(t, ms.Start(p))
	return ms, dir
}

// The leader decides on changes by its configuration and by the members that answer.
func TestChangesAreDecidedOnTheConfiguration(t *testing.T) {
	t.Parallel()
	log := &fakeLog{index: 40, conf: configuration([]string{"n1", "n2", "n3"}, []string{"n4"})}
	for i := range log.conf.Servers {
		log.conf.Servers[i].Address = raft.ServerAddress(string(log.conf.Servers[i].ID) + ":1")
	}
	ms, _ := newTestMember(t, log)
	late := &NotCaughtUpError{ID: "n4"}
	for name, c := range map[string]struct {
		silent []string
		behind error
		do     func(context.Context) error
		want   error
		change string
	}{
		"a learner comes": {do: func(ctx context.Context) error {
			return ms.AddLearner(ctx, "n5", "n5:1")
		}, change: "AddNonvoter n5"},
		"it is there": {do: func(ctx context.Context) error { return ms.AddLearner(ctx, "n4", "n4:1") }},
		"at another's address": {do: func(ctx context.Context) error {
			return ms.AddLearner(ctx, "n5", "n2:1")
		}, want: ErrMemberExists},
		"it gets a vote": {do: func(ctx context.Context) error {
			return ms.Promote(ctx, "n4")
		}, change: "AddVoter n4"},
		"it lags": {behind: late, do: func(ctx context.Context) error {
			return ms.Promote(ctx, "n4")
		}, want: ErrNotCaughtUp},
		"a voter goes": {do: func(ctx context.Context) error {
			return ms.Remove(ctx, "n2")
		}, change: "RemoveServer n2"},
		"a dead voter goes": {silent: []string{"n2"}, do: func(ctx context.Context) error {
			return ms.Remove(ctx, "n2")
		}, change: "RemoveServer n2"},
		"a voter too many would go": {silent: []string{"n3"}, do: func(ctx context.Context) error {
			return ms.Demote(ctx, "n2")
		}, want: ErrQuorumAtRisk},
		"a dead learner goes": {silent: []string{"n3", "n4"}, do: func(ctx context.Context) error {
			return ms.Remove(ctx, "n4")
		}, change: "RemoveServer n4"},
		"a stranger": {do: func(ctx context.Context) error {
			return ms.Promote(ctx, "n9")
		}, want: mux.ErrUnknownPeer},
	} {
		log.silent, log.behind, log.changes = c.silent, c.behind, nil
		err := c.do(t.Context())
		if !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
		if want := slices.DeleteFunc([]string{c.change},
			func(s string) bool { return s == "" }); !slices.Equal(log.changes, want) {
			t.Errorf("%s: %q, want %q", name, log.changes, want)
		}
	}
}

// A peer ends only when a higher incarnation has replaced its own.
func TestUnrelatedIncarnationsDoNotSupersede(t *testing.T) {
	t.Parallel()
	log := &fakeLog{conf: configuration([]string{"n1"}, []string{"n3"})}
	ms, dir := newTestMember(t, log)
	own, incarnation, _ := ms.Identity()
	foreign := own
	foreign[0]++
	compareIncarnation := func(from string, cluster []byte, incarnation, succeeds uint64) {
		ms.handlePeerIncarnation(from, &peerpb.Scope{ClusterId: cluster, Incarnation: incarnation, Succeeds: succeeds})
	}
	compareIncarnation("n1", foreign[:], incarnation+1, incarnation)
	compareIncarnation("n1", nil, incarnation+1, incarnation)
	compareIncarnation("n1", own[:], incarnation, incarnation)
	compareIncarnation("n1", own[:], incarnation-1, incarnation)
	compareIncarnation("n1", own[:], incarnation+1, incarnation-1) // recovered independently of this incarnation
	compareIncarnation("n1", own[:], rehearsal.IncarnationFor(incarnation), rehearsal.IncarnationFor(incarnation)-1)
	compareIncarnation("n2", own[:], incarnation+1, incarnation) // not a member
	compareIncarnation("n3", own[:], incarnation+1, incarnation) // a learner
	if m, err := ReadDataDirMarker(dir); err != nil || m.GetPhase() != peerpb.Phase_PHASE_STARTED || log.failed != nil {
		t.Fatalf("%v, %v, %v", m, err, log.failed)
	}
	compareIncarnation("n1", own[:], incarnation+1, incarnation)
	if m, err := ReadDataDirMarker(dir); err != nil || m.GetPhase() != peerpb.Phase_PHASE_SUPERSEDED ||
		!errors.Is(log.failed, ErrIncarnationSuperseded) {
		t.Fatalf("%v, %v, %v", m, err, log.failed)
	}
}
