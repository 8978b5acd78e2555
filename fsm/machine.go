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
// command may use a newer level: see RequiredLevel.
//
// FirstLevel is the level of the first release. Until that release, formats change in place.
const (
	Level      = 1
	FirstLevel = 1
)

// UnknownLevelError reports an entry or a snapshot of a newer build. The peer must stop, because
// skipping the entry would make the peers differ.
type UnknownLevelError struct {
	Index uint64 // index of the Raft entry or snapshot
	Level uint32 // format level of the entry or snapshot
	Known uint32 // newest level that this build knows
}

func (e *UnknownLevelError) Error() string {
	return fmt.Sprintf(
		"Raft index %d has format level %d, this build knows levels up to %d; run a newer build on this peer",
		e.Index, e.Level, e.Known)
}

// OutOfOrderError reports that Apply was called with an index that is already part of the state. This
// is an error of the caller, which must stop.
type OutOfOrderError struct {
	Index   uint64 // index of the refused entry
	Applied uint64 // index of the last applied entry
}

func (e *OutOfOrderError) Error() string {
	return fmt.Sprintf("Raft index %d was given to the state machine after index %d; restart this peer",
		e.Index, e.Applied)
}

// Options configure one process. They never influence results: peers with different options must
// have equal states. Everything that decides results is in the replicated settings.
type Options struct {
	// Level, if set, replaces the newest format level that the machine knows. With it a test can
	// act as a newer build.
	Level uint32
	// ShareWith, if set, is a similar state in this process. The machine shares equal secrets with it,
	// to save memory.
	ShareWith *View
}

// Machine is the state machine. Apply and Restore belong to one goroutine;
// View and Observe may be called by any.
type Machine struct {
	view atomic.Pointer[View] // state that readers get; never nil

	// mu makes two steps atomic: replacing the view, and reading or changing the list of observers.
	mu        sync.Mutex
	observers []*observer // the slice is replaced, never changed in place

	maxLevel uint32        // newest format level that the machine knows
	shared   sharedSecrets // secrets of Options.ShareWith

	// The goroutine of Apply and Restore owns the rest.
	state   *state
	hash    hasher
	changes changeSet
}

// New returns an empty machine. The caller then applies a Found command or restores a snapshot.
func New(o Options) *Machine {
	m := &Machine{maxLevel: max(o.Level, Level), state: newState(), hash: newHasher(), changes: newChangeSet()}
	if o.ShareWith != nil {
		m.shared = sharedSecrets{o.ShareWith.secrets}
	}
	m.view.Store(m.state.newView(&m.hash))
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
	Events   []SecretEvent // each change of a secret separately, in the order of the commands
	Seal     bool          // the state of the seal changed
	Quotas   bool          // a quota was set or deleted
}

// SecretEvent is one change of one secret. Equal entries give equal events on all peers.
type SecretEvent struct {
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

// publish publishes v to readers and then notifies the observers.
func (m *Machine) publish(v *View, d Delta) {
	d.View = v
	m.mu.Lock()
	m.view.Store(v)
	observers := m.observers
	m.mu.Unlock()
	for _, o := range observers {
		o.Changed(d)
	}
}

// Apply applies the commands of one Raft entry in order and returns one marshaled Result for each.
// A malformed command gets the result INVALID; no input makes Apply panic. The whole entry becomes
// visible at once, as one View and one Delta.
//
// An error means that Apply changed nothing and that the caller must stop. The error is
// *UnknownLevelError for a command of a newer build, and *OutOfOrderError for an index that was already
// applied. Only one goroutine may call Apply and Restore.
func (m *Machine) Apply(index, term uint64, commands [][]byte) (results [][]byte, err error) {
	if index <= m.state.index {
		return nil, &OutOfOrderError{Index: index, Applied: m.state.index}
	}
	shapes := make([]scanResult, len(commands))
	for i, c := range commands {
		shapes[i] = scanCommand(c)
		if l := shapes[i].level; l > m.maxLevel {
			return nil, &UnknownLevelError{Index: index, Level: l, Known: m.maxLevel}
		}
	}
	m.state.index, m.state.term = index, term
	m.changes.begin(len(commands))
	a := applier{state: m.state, hash: &m.hash, changes: &m.changes, shared: m.shared}
	results = make([][]byte, len(commands))
	for i, c := range commands {
		results[i] = encodeResult(a.applyCommand(c, shapes[i]))
	}
	d := m.changes.takeDelta()
	d.Seal, d.Quotas = m.state.dirty.seal, m.state.dirty.quotaLimits
	m.publish(m.state.newView(&m.hash), d)
	return results, nil
}

// stateHeader is the part of the state outside the trees. The values behind its pointers and slices
// never change; a change replaces them.
type stateHeader struct {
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
	stateHeader
	secrets  tree[*secretRecord]
	policies tree[*policyRecord]
	anchors  *btree.BTreeG[*fsmpb.Anchor]
	quotas   *btree.BTreeG[*Quota]
	window   dedupWindow
	staging  *stagedRestore // nil if no restore is staged
	hashes   stateHashes
	lastView *View // previous view; the next one shares its unchanged trees
	dirty    dirtyFlags
}

// dirtyFlags marks the parts that changed since the last view. limits is for the quotas themselves, and
// quotas also for their use.
type dirtyFlags struct{ secrets, policies, anchors, quotas, quotaLimits, seal, settings, drills, staging bool }

func newState() *state {
	s := &state{
		secrets:  newTree[*secretRecord](),
		policies: newTree[*policyRecord](),
		anchors:  newAnchors(),
		quotas:   newQuotas(),
		window:   newDedupWindow(),
		dirty: dirtyFlags{
			secrets:     true,
			policies:    true,
			anchors:     true,
			quotas:      true,
			quotaLimits: true,
			seal:        true,
			settings:    true,
			drills:      true,
		},
	}
	s.level = FirstLevel
	s.settings = &fsmpb.Settings{}
	s.seal = &fsmpb.SealState{}
	return s
}

// newView makes an immutable view of the state.
func (s *state) newView(h *hasher) *View {
	v := &View{index: s.index, term: s.term}
	if s.lastView != nil {
		v.secrets, v.policies, v.anchors, v.quotas, v.staging = s.lastView.secrets, s.lastView.policies,
			s.lastView.anchors, s.lastView.quotas, s.lastView.staging
	}
	if s.dirty.secrets {
		v.secrets = s.secrets.snapshot()
	}
	if s.dirty.policies {
		v.policies = s.policies.snapshot()
	}
	if s.dirty.anchors {
		v.anchors = s.anchors.Copy()
	}
	if s.dirty.quotas {
		v.quotas = s.quotas.Copy()
	}
	if s.dirty.quotaLimits {
		s.hashes.quotas = h.quotas(s.quotas)
	}
	if s.dirty.seal {
		s.hashes.seal = h.seal(s.seal)
	}
	if s.dirty.settings {
		s.hashes.settings = h.settings(s.settings)
	}
	if s.dirty.drills {
		s.hashes.drills = h.drills(s.drills)
	}
	if s.dirty.staging {
		v.staging, s.hashes.staging = nil, setHash{}
		if s.staging != nil {
			v.staging, s.hashes.staging = s.staging.clone(), h.staging(s.staging.toProto())
		}
	}
	v.window, v.refusals = clipEntries(s.window.entries), clipEntries(s.window.refusals)
	v.stateHeader = s.stateHeader
	v.dataHash = s.hashes.data
	v.stateHash = s.hashes.total(h.counters(&s.stateHeader))
	s.dirty = dirtyFlags{}
	s.lastView = v
	return v
}
