package node_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// The life of a member: a peer waits, is added, serves as a learner and becomes a voter. It is
// removed while it leads.
func TestMemberLifecycle(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx := context.Background()
	su := c.Client(nodetest.RolePath("superuser"), 0, 1, 2)
	if _, err := su.Put(ctx, "a/b", map[string]string{"k": "before"}, nil); err != nil {
		t.Fatal(err)
	}

	at, id, address := c.StartJoiningPeer()
	nodetest.Eventually(t, "the joiner waits", func() error {
		if h := c.Node(at).Health(); h.Formed || !h.Sealed {
			return fmt.Errorf("%+v", h)
		}
		return nil
	})
	if err := c.Client(nodetest.RolePath("admin"), 0).AddMember(ctx, id,
		address); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("added by an admin: %v", err)
	}
	if err := su.AddMember(ctx, id, "no address"); secret.CodeOf(err) != secret.CodeInvalid {
		t.Errorf("added without an address: %v", err)
	}
	if err := su.PromoteMember(ctx, id); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("promoted before it was added: %v", err)
	}
	if err := su.AddMember(ctx, id, address); err != nil {
		t.Fatal(err)
	}
	c.WaitReady() // it unseals itself like any other

	// Its answers are as recent as those of other peers, and it accepts writes.
	learner := c.Client(nodetest.RolePath("superuser"), at)
	for i := range 10 {
		if _, err := su.Put(ctx, "a/b", map[string]string{"k": fmt.Sprint(i)}, nil); err != nil {
			t.Fatal(err)
		}
		if values, _, err := learner.Get(ctx, "a/b", 0); err != nil || values["k"] != fmt.Sprint(i) {
			t.Fatalf("a learner's read of write %d: %v, %v", i, values, err)
		}
	}
	if _, err := learner.Put(ctx, "a/c", map[string]string{"k": "by the learner"}, nil); err != nil {
		t.Fatal(err)
	}
	status, err := su.Status(ctx)
	if err != nil || len(status.Peers) != 4 || status.Peers[3].Voter || status.FailureTolerance != 1 {
		t.Errorf("with a learner: %+v, %v", status, err)
	}
	nodetest.Eventually(t, "the learner is promoted", func() error { return su.PromoteMember(ctx, id) })
	if err := su.TransferLeadership(ctx, id); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "it leads", func() error {
		if !c.Node(at).Health().Leader {
			return fmt.Errorf("not yet")
		}
		return nil
	})

	// The peer removes itself on request. Afterwards it reports its removal and serves nothing.
	if err := learner.RemoveMember(ctx, id); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "the removed peer says so", func() error {
		h, err := learner.Health(ctx, 0)
		if err != nil || !h.Removed || !h.Sealed {
			return fmt.Errorf("%+v, %v", h, err)
		}
		return nil
	})
	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	var e *secret.Error
	if _, _, err := learner.Get(short, "a/b", 0); !errors.As(err, &e) || e.Code != secret.CodeUnavailable ||
		e.Reason != types.ReasonRemoved {
		t.Errorf("a removed peer answered %v", err)
	}
	if s, err := learner.StatusOf(ctx, 0); err != nil ||
		!slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool {
			return p.ID == s.RespondingPeer && p.State == "removed"
		}) {
		t.Errorf("the status of a removed peer: %+v, %v", s, err)
	}
	if values, _, err := su.Get(ctx, "a/c", 0); err != nil || values["k"] != "by the learner" {
		t.Errorf("the others: %v, %v", values, err)
	}
	status, err = su.Status(ctx)
	if err != nil || len(status.Peers) != 3 {
		t.Errorf("after the removal: %+v, %v", status, err)
	}

	// Every change is recorded as intent and outcome, with the caller. The refused one is recorded
	// too.
	found := map[string]int{}
	for i := range 4 {
		dir := c.DataDir(i) + "/audit"
		c.Stop(i)
		if _, err := audit.Verify(dir, nil); err != nil {
			t.Fatal(err)
		}
		for _, r := range readRecords(t, dir) {
			if strings.HasPrefix(r.Op, "cluster.members.") {
				found[r.Op+" "+r.Phase+" "+r.Decision+" "+r.Detail+" "+r.Result]++
			}
		}
	}
	for _, want := range []string{
		"cluster.members.add decision deny  ", "cluster.members.add intent allow member " + id + " ",
		"cluster.members.add outcome allow member " + id + " ok",
		"cluster.members.remove intent allow member " + id + " ",
		"cluster.members.remove outcome allow member " + id + " ok",
		"cluster.members.transfer outcome allow member " + id + " ok",
	} {
		if found[want] == 0 {
			t.Errorf("no record %q; there are %v", want, found)
		}
	}
}

// A voter that lost its data stays out until it is removed and added again. Then it serves and
// votes. If its audit log was kept, it continues. If the log was lost, that is reported.
func TestWipedPeerComesBack(t *testing.T) {
	t.Parallel()
	for name, lost := range map[string]string{"raft": "raft", "all": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wipedPeerComesBack(t, lost)
		})
	}
}

func wipedPeerComesBack(t *testing.T, lost string) {
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx := context.Background()
	wiped := (c.WaitLeader() + 1) % 3
	other := (wiped + 1) % 3
	su := c.Client(nodetest.RolePath("superuser"), other)
	if _, err := su.Put(ctx, "a/b", map[string]string{"k": "v"}, nil); err != nil {
		t.Fatal(err)
	}
	status, err := su.Status(ctx)
	if err != nil {
		t.Fatal(err)
	}
	id, address := status.Peers[wiped].ID, status.Peers[wiped].Address
	nodetest.Eventually(t, "its audit log is anchored", func() error {
		if status, err = su.Status(ctx); err == nil && status.Peers[wiped].AuditAnchor == "" {
			err = errors.New("no anchor")
		}
		return err
	})
	c.Stop(wiped)
	if err := os.RemoveAll(filepath.Join(c.DataDir(wiped), lost)); err != nil {
		t.Fatal(err)
	}
	c.Start(wiped)
	if err := su.AddMember(ctx, id, address); secret.CodeOf(err) != secret.CodeConflict {
		t.Fatalf("added while it is a voter: %v", err)
	}
	if err := su.RemoveMember(ctx, id); err != nil {
		t.Fatal(err)
	}
	if err := su.AddMember(ctx, id, address); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	if values, _, err := c.Client(nodetest.RolePath("superuser"), wiped).Get(ctx, "a/b", 0); err != nil ||
		values["k"] != "v" {
		t.Fatal(values, err)
	}
	nodetest.Eventually(t, "it votes again", func() error { return su.PromoteMember(ctx, id) })
	fault := c.Node(wiped).Status(ctx).Peers[wiped].AuditFault
	c.Stop(wiped)
	report, err := audit.Verify(filepath.Join(c.DataDir(wiped), "audit"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if kept := lost != ""; kept != (fault == "") || kept != (len(report.Findings) == 0) ||
		!kept && !strings.Contains(fault, "is missing") {
		t.Errorf("fault %q, findings %v", fault, report.Findings)
	}
}

// The peer that was asked records the request. Every peer records the change, also one that it did not ask for.
func TestEveryPeerRecordsAChangeOfMembers(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 2})
	nodetest.Eventually(t, "a learner is added", func() error {
		return c.Client(nodetest.RolePath("superuser"), 0).AddMember(t.Context(), "witness", "127.0.0.1:1")
	})
	for i := range 2 {
		nodetest.Eventually(t, "the change is on record", func() error {
			files, err := filepath.Glob(filepath.Join(c.DataDir(i), "audit", "*.jsonl"))
			for _, file := range files {
				text, _ := os.ReadFile(file)
				if regexp.MustCompile(`cluster.members.changed.*witness=127.0.0.1:1 \(learner\)`).Match(text) {
					return nil
				}
			}
			return errors.Join(fmt.Errorf("peer %d has no such record", i+1), err)
		})
	}
}

// A peer that has formed another cluster is refused with the reason, and not as "try again".
func TestAddingAPeerWithForeignData(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	at, id, address := c.StartJoiningPeer()
	c.Stop(at)
	c.Configure(at, func(cfg *node.Config) { cfg.Cluster.PeersToJoin, cfg.Cluster.InitialPeers = "", id+"="+address })
	c.Start(at)
	nodetest.Eventually(t, "it has formed a cluster of its own", func() error {
		if h := c.Node(at).Health(); !h.Formed {
			return fmt.Errorf("%+v", h)
		}
		return nil
	})
	var refused *secret.Error
	err := c.Client(nodetest.RolePath("superuser"), 0).AddMember(t.Context(), id, address)
	if !errors.As(err, &refused) || refused.Reason != "foreign_data" ||
		!strings.Contains(refused.Message, "move raft/") {
		t.Errorf("the refusal is %v", err)
	}
}
