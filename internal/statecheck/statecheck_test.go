package statecheck_test

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/statecheck"
	"github.com/spike-ha/spike-ha/secret"
)

type handler = func(context.Context, []byte) ([]byte, error)

// fakeNetwork connects peers in one process.
type fakeNetwork map[string]map[string]handler

type fakeLink struct {
	of   fakeNetwork
	self string
}

func (l fakeLink) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) {
	if l.of[l.self] == nil {
		l.of[l.self] = map[string]handler{}
	}
	l.of[l.self][kind] = h
}

func (l fakeLink) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	h := l.of[to][kind]
	if h == nil {
		return nil, &secret.Error{Code: secret.CodeNotFound}
	}
	return h(ctx, payload)
}

type testPeer struct {
	*statecheck.Checker
	machine *fsm.Machine
	index   uint64
	wires   fakeNetwork
	others  []string // the other members
}

func newPeers(t testing.TB, ids ...string) map[string]*testPeer {
	t.Helper()
	wires, list := fakeNetwork{}, map[string]*testPeer{}
	for _, id := range ids {
		p := &testPeer{machine: fsm.New(fsm.Options{}), wires: wires}
		p.Checker = statecheck.New(statecheck.Config{
			Machine:        p.machine,
			Transport:      fakeLink{wires, id},
			Now:            time.Now,
			Logger:         slog.New(slog.DiscardHandler),
			OtherMemberIDs: func() []string { return p.others },
		})
		for _, other := range ids {
			if other != id {
				p.others = append(p.others, other)
			}
		}
		p.RegisterHandlers()
		list[id] = p
		p.apply(t, &fsmpb.Command{
			Op: &fsmpb.Command_Found{Found: &fsmpb.Found{ClusterId: []byte("0123456789abcdef"), Incarnation: 1}},
		})
	}
	return list
}

func (p *testPeer) apply(t testing.TB, c *fsmpb.Command) {
	t.Helper()
	b, err := fsm.EncodeCommand(c)
	if err != nil {
		t.Fatal(err)
	}
	p.index++
	results, err := p.machine.Apply(p.index, 1, [][]byte{b})
	if err != nil {
		t.Fatal(err)
	}
	if r, err := fsm.DecodeResult(results[0]); err != nil || r.Code != fsmpb.Code_OK {
		t.Fatalf("%v, %v", r, err)
	}
}

// anchorCommand changes the state a little.
func anchorCommand(count uint64) *fsmpb.Command {
	return &fsmpb.Command{
		Op: &fsmpb.Command_AnchorAudit{
			AnchorAudit: &fsmpb.AnchorAudit{
				Peer:       "a",
				Count:      count,
				Head:       make([]byte, 32),
				File:       fmt.Sprintf("%020d.log", 1),
				FirstCount: 1,
			},
		},
	}
}

// A peer that lags or leads does not differ. A peer that applied another entry does, for the others and
// for itself, until its state is replaced.
func TestCompare(t *testing.T) {
	t.Parallel()
	all := newPeers(t, "a", "b", "c")
	compare := func(want map[string]string) {
		t.Helper()
		for range 2 { // an answer that is ahead is compared in the next round
			for _, p := range all {
				p.CompareWithPeers(t.Context())
			}
		}
		for id, p := range all {
			alarms := p.Alarms()
			if want[id] == "" && len(alarms) > 0 ||
				want[id] != "" && (len(alarms) != 1 || !strings.Contains(alarms[0].Detail, want[id])) {
				t.Errorf("%s: %v, want %q", id, alarms, want[id])
			}
		}
	}
	compare(nil)
	for i := range uint64(10) {
		all["a"].apply(t, anchorCommand(i+1))
	}
	for i := range uint64(4) {
		all["b"].apply(t, anchorCommand(i+1))
	}
	compare(nil)
	for i := range uint64(6) {
		all["b"].apply(t, anchorCommand(i+5))
	}
	for i := range uint64(10) {
		all["c"].apply(t, anchorCommand(i+2)) // another entry at each of these indexes
	}
	differs := map[string]string{
		"a": "the state of c differs from this peer's, which matches that of b",
		"b": "the state of c differs from this peer's, which matches that of a",
		"c": "the state of a, b differs from this peer's, which matches that of no other peer",
	}
	compare(differs)
	for _, p := range all {
		p.apply(t, anchorCommand(100))
	}
	compare(nil) // the state is the same again
}

// A peer that is always ahead is compared at each index that this peer reaches, not only at the first.
func TestCompareWithAPeerThatIsAhead(t *testing.T) {
	t.Parallel()
	all := newPeers(t, "a", "b")
	a, b := all["a"], all["b"]
	grow := func(p *testPeer, counts ...uint64) {
		for _, n := range counts {
			p.apply(t, anchorCommand(n))
		}
	}
	grow(b, 1, 2)
	a.CompareWithPeers(t.Context()) // b is at 3
	grow(b, 3, 4)
	grow(a, 1, 2, 3)
	a.CompareWithPeers(t.Context())
	if alarms := a.Alarms(); len(alarms) > 0 {
		t.Fatal(alarms)
	}
	a.CompareWithPeers(t.Context()) // b is at 5
	grow(b, 5)
	grow(a, 9) // another entry than that of b
	a.CompareWithPeers(t.Context())
	if alarms := a.Alarms(); len(alarms) != 1 || alarms[0].Kind != "state-differs" ||
		!strings.Contains(alarms[0].Detail, "after entry 5") {
		t.Fatal(alarms)
	}
}

// The difference is known after one round if the other peer is not ahead. An answer that cannot be
// read is no difference, and a peer that was removed raises no alarm.
func TestMismatchIsDetectedInOneRound(t *testing.T) {
	t.Parallel()
	all := newPeers(t, "a", "b")
	a, b := all["a"], all["b"]
	a.apply(t, anchorCommand(1))
	b.apply(t, anchorCommand(2))
	a.CompareWithPeers(t.Context())
	if alarms := a.Alarms(); len(alarms) != 1 {
		t.Error(alarms)
	}
	for _, answer := range []string{
		`{}`, `{"index":1,"hash":""}`, `{"index":1,"hash":"00"}`,
		`{"index":1,"hash":"` + strings.Repeat("x", 64) + `"}`,
	} {
		c := newPeers(t, "c", "d")["c"]
		c.wires["d"]["accord.newest"] = func(context.Context, []byte) ([]byte, error) {
			return []byte(`{"answer":` + answer + `}`), nil
		}
		c.CompareWithPeers(t.Context())
		if alarms := c.Alarms(); len(alarms) > 0 {
			t.Errorf("%s: %v", answer, alarms)
		}
	}
	a.others = []string{}
	a.CompareWithPeers(t.Context())
	if alarms := a.Alarms(); len(alarms) > 0 {
		t.Error("a removed peer: ", alarms)
	}
}

// BenchmarkChanged measures what each entry costs.
func BenchmarkChanged(b *testing.B) {
	p := newPeers(b, "a")["a"]
	d := fsm.Delta{View: p.machine.View(), StateReplaced: true}
	for b.Loop() {
		p.Changed(d)
	}
}
