package fsm

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// Level is the newest format level of commands and snapshots that this build knows. The meaning of
// a command depends on its level alone, never on the build.
//
// A cluster begins at the level of its Found command: the lowest that its first members know. When
// all members know a newer level, a RaiseLevel command raises the cluster to it. Until then no
// command may use a newer level: see LevelOf.
//
// FirstLevel is the level of the first release. Until that release, formats change in place.
const (
	Level      = 1
	FirstLevel = 1
)

// ErrUnknownLevel reports an entry or a snapshot of a newer build. The peer must stop, because
// skipping the entry would make the peers differ.
type ErrUnknownLevel struct {
	Index uint64 // index of the Raft entry or snapshot
	Level uint32 // format level of the entry or snapshot
	Known uint32 // newest level that this build knows
}

func (e *ErrUnknownLevel) Error() string {
	return fmt.Sprintf("Raft index %d has format level %d, this build knows levels up to %d; run a newer build on this peer",
		e.Index, e.Level, e.Known)
}

// ErrOutOfOrder reports that Apply was called with an index that is already part of the state. This
// is an error of the caller, which must stop.
type ErrOutOfOrder struct {
	Index   uint64 // index of the refused entry
	Applied uint64 // index of the last applied entry
}

func (e *ErrOutOfOrder) Error() string {
	return fmt.Sprintf("Raft index %d was given to the state machine after index %d; restart this peer", e.Index, e.Applied)
}

// Options configure one process. They never influence results: peers with different options must
// have equal states. Everything that decides results is in the replicated settings.
type Options struct {
	// Level, if set, replaces the newest format level that the machine knows. With it a test can
	// act as a newer build.
	Level uint32
	// Beside, if set, is a similar state in this process. The machine shares equal secrets with it,
	// to save memory.
	Beside *View
}

// Machine is the state machine. Apply and Restore belong to one goroutine;
// View and Observe may be called by any.
type Machine struct {
	view atomic.Pointer[View] // state that readers get; never nil

	// mu makes two steps atomic: replacing the view, and reading or changing the list of observers.
	mu        sync.Mutex
	observers []*observer // the slice is replaced, never changed in place

	knows  uint32 // newest format level that the machine knows
	beside known  // secrets of Options.Beside

	// The goroutine of Apply and Restore owns the rest.
	st      *state
	hash    hasher
	changes changes
}

// New returns an empty machine. The caller then applies a Found command or restores a snapshot.
func New(o Options) *Machine {
	m := &Machine{knows: max(o.Level, Level), st: newState(), hash: newHasher(), changes: newChanges()}
	if o.Beside != nil {
		m.beside = known{o.Beside.secrets}
	}
	m.view.Store(m.st.publish(&m.hash))
	return m
}

// View returns the state after the last applied entry. Any goroutine may call it; it takes no lock.
func (m *Machine) View() *View { return m.view.Load() }

// Observer receives the changes of each entry.
type Observer interface {
	// Changed receives the changes of one entry. The goroutine of Apply or Restore calls it once
	// per entry, after the new view is visible and before Apply returns. Changed must be quick, and
	// must not call Apply or Restore.
	Changed(Delta)
}

// Delta is what one entry changed.
type Delta struct {
	View *View // state after the entry
	// Reset means that a restore or snapshot replaced the whole state. Everything may differ, and
	// the lists are empty.
	Reset    bool
	Secrets  []Change[fsmpb.Secret]
	Policies []Change[fsmpb.Policy]
	Acts     []Act // each change of a secret separately, in the order of the commands
	Seal     bool  // the state of the seal changed
	Quotas   bool  // a quota was set or deleted
}

// Act is one change of one secret. Equal entries give equal acts on all peers.
type Act struct {
	Kind     fsmpb.Operation_Kind
	Secret   *fsmpb.Secret // state after the change; for a purge, the state before it
	Versions []uint64      // changed versions, ascending; none for a purge
	Time     int64         // time of the command, in Unix nanoseconds
}

// Change is one changed secret or policy. It is listed once per entry, even when the entry changed
// it several times.
type Change[R any] struct {
	Token    Token
	Old, New *R // record before and after the entry; nil if it did not exist
}

type observer struct{ Observer }

// Observe returns the current view and registers o for every later delta. It does both in one step,
// so o misses no delta and gets none twice. After a call of stop, a delta in flight may still
// arrive. Any goroutine may call Observe.
func (m *Machine) Observe(o Observer) (v *View, stop func()) {
	reg := &observer{o}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.observers = append(m.observers[:len(m.observers):len(m.observers)], reg)
	return m.view.Load(), func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		var kept []*observer
		for _, x := range m.observers {
			if x != reg {
				kept = append(kept, x)
			}
		}
		m.observers = kept
	}
}

// show publishes v to readers and then notifies the observers.
func (m *Machine) show(v *View, d Delta) {
	d.View = v
	m.mu.Lock()
	m.view.Store(v)
	observers := m.observers
	m.mu.Unlock()
	for _, o := range observers {
		o.Changed(d)
	}
}

// Apply applies the commands of one Raft entry in order and returns one marshalled Result for each.
// A malformed command gets the result INVALID; no input makes Apply panic. The whole entry becomes
// visible at once, as one View and one Delta.
//
// An error means that Apply changed nothing and that the caller must stop. The error is
// *ErrUnknownLevel for a command of a newer build, and *ErrOutOfOrder for an index that was already
// applied. Only one goroutine may call Apply and Restore.
func (m *Machine) Apply(index, term uint64, commands [][]byte) (results [][]byte, err error) {
	if index <= m.st.index {
		return nil, &ErrOutOfOrder{Index: index, Applied: m.st.index}
	}
	shapes := make([]shape, len(commands))
	for i, c := range commands {
		shapes[i] = scan(c)
		if l := shapes[i].level; l > m.knows {
			return nil, &ErrUnknownLevel{Index: index, Level: l, Known: m.knows}
		}
	}
	m.st.index, m.st.term = index, term
	m.changes.begin(len(commands))
	a := applier{state: m.st, hash: &m.hash, changes: &m.changes, beside: m.beside}
	results = make([][]byte, len(commands))
	for i, c := range commands {
		results[i] = encodeResult(a.command(c, shapes[i]))
	}
	d := m.changes.delta()
	d.Seal, d.Quotas = m.st.dirty.seal, m.st.dirty.limits
	m.show(m.st.publish(&m.hash), d)
	return results, nil
}

// scalars is the part of the state outside the trees. The values behind its pointers and slices
// never change; a change replaces them.
type scalars struct {
	level            uint32
	clusterID        []byte
	incarnation      uint64
	settings         *fsmpb.Settings
	settingsRevision uint64
	revision         uint64 // last revision given to any record
	policyRevision   uint64
	quotaRevision    uint64
	seal             *fsmpb.SealState
	windowFloor      uint64 // floor of the results; see trimWindow
	refusalFloor     uint64
	windowBytes      uint64
	size             uint64
	drills           []*fsmpb.Drill  // drills of the archive, oldest first
	restored         *fsmpb.Restored // nil if no restore was committed
}

// state is the working copy of Apply, from which publish makes the next view.
type state struct {
	index, term uint64
	scalars
	secrets  tree[*secretRecord]
	policies tree[*policyRecord]
	anchors  *btree.BTreeG[*fsmpb.Anchor]
	quotas   *btree.BTreeG[*Quota]
	window   window
	staging  *staging // nil if no restore is staged
	sums     sums
	last     *View // previous view; the next one shares its unchanged trees
	dirty    dirty
}

// dirty marks the parts that changed since the last view. limits is for the quotas themselves, and
// quotas also for their use.
type dirty struct{ secrets, policies, anchors, quotas, limits, seal, settings, drills, staging bool }

func newState() *state {
	s := &state{
		secrets:  newTree[*secretRecord](),
		policies: newTree[*policyRecord](),
		anchors:  newAnchors(),
		quotas:   newQuotas(),
		window:   newWindow(),
		dirty:    dirty{secrets: true, policies: true, anchors: true, quotas: true, limits: true, seal: true, settings: true, drills: true},
	}
	s.level = FirstLevel
	s.settings = &fsmpb.Settings{}
	s.seal = &fsmpb.SealState{}
	return s
}

// publish makes an immutable view of the state.
func (s *state) publish(h *hasher) *View {
	v := &View{index: s.index, term: s.term}
	if s.last != nil {
		v.secrets, v.policies, v.anchors, v.quotas, v.staging = s.last.secrets, s.last.policies, s.last.anchors, s.last.quotas, s.last.staging
	}
	if s.dirty.secrets {
		v.secrets = s.secrets.freeze()
	}
	if s.dirty.policies {
		v.policies = s.policies.freeze()
	}
	if s.dirty.anchors {
		v.anchors = s.anchors.Copy()
	}
	if s.dirty.quotas {
		v.quotas = s.quotas.Copy()
	}
	if s.dirty.limits {
		s.sums.quotas = h.limits(s.quotas)
	}
	if s.dirty.seal {
		s.sums.seal = h.seal(s.seal)
	}
	if s.dirty.settings {
		s.sums.settings = h.settings(s.settings)
	}
	if s.dirty.drills {
		s.sums.drills = h.drills(s.drills)
	}
	if s.dirty.staging {
		v.staging, s.sums.staging = nil, sum{}
		if s.staging != nil {
			v.staging, s.sums.staging = s.staging.copy(), h.staging(s.staging.area())
		}
	}
	v.window, v.refusals = frozen(s.window.entries), frozen(s.window.refusals)
	v.scalars = s.scalars
	v.data = s.sums.data
	v.all = s.sums.all(h.counters(&s.scalars))
	s.dirty = dirty{}
	s.last = v
	return v
}
