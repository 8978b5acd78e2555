package fsm

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// SupportedFormatLevel is the newest format level of commands and snapshots that this build knows. The meaning of
// a command depends on its level alone, never on the build.
//
// A cluster begins at the level of its Found command: the lowest that its first members know. When
// all members know a newer level, a RaiseLevel command raises the cluster to it. Until then no
// command may use a newer level: see RequiredFormatLevel.
//
// FirstFormatLevel is the level of the first release. Until that release, formats change in place.
const (
	SupportedFormatLevel = 1
	FirstFormatLevel     = 1
)

// UnknownLevelError reports an entry or a snapshot of a newer build. The peer must stop, because
// skipping the entry would make the peers differ.
type UnknownLevelError struct {
	Index         uint64 // index of the Raft entry or snapshot
	FormatLevel   uint32 // format level of the entry or snapshot
	MaxKnownLevel uint32 // newest level that this build knows
}

func (e *UnknownLevelError) Error() string {
	return fmt.Sprintf(
		"Raft index %d has format level %d, this build knows levels up to %d; run a newer build on this peer",
		e.Index, e.FormatLevel, e.MaxKnownLevel)
}

// OutOfOrderError reports that Apply was called with an index that is already part of the state. This
// is an error of the caller, which must stop.
type OutOfOrderError struct {
	Index        uint64 // index of the refused entry
	AppliedIndex uint64 // index of the last applied entry
}

func (e *OutOfOrderError) Error() string {
	return fmt.Sprintf("Raft index %d was given to the state machine after index %d; restart this peer",
		e.Index, e.AppliedIndex)
}

// Options configure one process. They never influence results: peers with different options must
// have equal states. Everything that decides results is in the replicated settings.
type Options struct {
	// MaxFormatLevel, if set, replaces the newest format level that the machine knows. With it a test can
	// act as a newer build.
	MaxFormatLevel uint32
	// InternSecretsFrom, if set, is a similar state in this process. The machine shares equal secrets with it,
	// to save memory.
	InternSecretsFrom *View
}

// Machine is the state machine. Apply and Restore belong to one goroutine;
// View and Observe may be called by any.
type Machine struct {
	view atomic.Pointer[View] // state that readers get; never nil

	// mu makes two steps atomic: replacing the view, and reading or changing the list of observers.
	mu        sync.Mutex
	observers []*observer // the slice is replaced, never changed in place

	maxFormatLevel uint32         // newest format level that the machine knows
	secretInterner secretInterner // secrets of Options.InternSecretsFrom

	// The goroutine of Apply and Restore owns the rest.
	state   *workingState
	hasher  recordHasher
	changes changeSet
}

// New returns an empty machine. The caller then applies a Found command or restores a snapshot.
func New(o Options) *Machine {
	m := &Machine{
		maxFormatLevel: max(o.MaxFormatLevel, SupportedFormatLevel),
		state:          newWorkingState(),
		hasher:         newHasher(),
		changes:        newChangeSet(),
	}
	if o.InternSecretsFrom != nil {
		m.secretInterner = secretInterner{o.InternSecretsFrom.secrets}
	}
	m.view.Store(m.state.newView(&m.hasher))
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
	// StateReplaced means that a restore or snapshot replaced the whole state. Everything may differ, and
	// the lists are empty.
	StateReplaced      bool
	Secrets            []RecordChange[fsmpb.Secret]
	Policies           []RecordChange[fsmpb.Policy]
	Events             []SecretEvent // each change of a secret separately, in the order of the commands
	SealStateChanged   bool          // the state of the seal changed
	QuotaLimitsChanged bool          // a quota was set or deleted
}

// SecretEvent is one change of one secret. Equal entries give equal events on all peers.
type SecretEvent struct {
	Kind      fsmpb.Operation_Kind
	Secret    *fsmpb.Secret // state after the change; for a purge, the state before it
	Versions  []uint64      // changed versions, ascending; none for a purge
	UnixNanos int64         // time of the command, in Unix nanoseconds
}

// RecordChange is one changed secret or policy. It is listed once per entry, even when the entry changed
// it several times.
type RecordChange[R any] struct {
	Token    LookupToken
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
		return nil, &OutOfOrderError{Index: index, AppliedIndex: m.state.index}
	}
	shapes := make([]commandPrescan, len(commands))
	for i, c := range commands {
		shapes[i] = prescanCommand(c)
		if l := shapes[i].formatLevel; l > m.maxFormatLevel {
			return nil, &UnknownLevelError{Index: index, FormatLevel: l, MaxKnownLevel: m.maxFormatLevel}
		}
	}
	m.state.index, m.state.term = index, term
	m.changes.begin(len(commands))
	a := applier{workingState: m.state, hasher: &m.hasher, changes: &m.changes, secretInterner: m.secretInterner}
	results = make([][]byte, len(commands))
	for i, c := range commands {
		results[i] = encodeResult(a.applyCommand(c, shapes[i]))
	}
	d := m.changes.drainDelta()
	d.SealStateChanged, d.QuotaLimitsChanged = m.state.dirty.sealStateChanged, m.state.dirty.quotaLimitsChanged
	m.publish(m.state.newView(&m.hasher), d)
	return results, nil
}

// stateHeader is the part of the state outside the trees. The values behind its pointers and slices
// never change; a change replaces them.
type stateHeader struct {
	formatLevel          uint32
	clusterID            []byte
	incarnation          uint64
	settings             *fsmpb.Settings
	settingsRevision     uint64
	lastRevision         uint64 // last revision given to any record
	policyRevision       uint64
	quotaRevision        uint64
	sealState            *fsmpb.SealState
	dedupResultMinIndex  uint64 // floor of the results; see trimDedupWindow
	dedupRefusalMinIndex uint64
	dedupWindowUsedBytes uint64
	sizeBytes            uint64
	restoreDrills        []*fsmpb.Drill  // drills of the archive, oldest first
	lastRestore          *fsmpb.Restored // nil if no restore was committed
}

// workingState is the working copy of Apply, from which publish makes the next view.
type workingState struct {
	index, term uint64
	stateHeader
	secrets       recordTree[*secretRecord]
	policies      recordTree[*policyRecord]
	auditAnchors  *btree.BTreeG[*fsmpb.Anchor]
	quotas        *btree.BTreeG[*Quota]
	dedupWindow   dedupWindow
	stagedRestore *stagedRestore // nil if no restore is staged
	hashes        stateHashes
	lastView      *View // previous view; the next one shares its unchanged trees
	dirty         dirtyFlags
}

// dirtyFlags marks the parts that changed since the last view. limits is for the quotas themselves, and
// quotas also for their use.
type dirtyFlags struct {
	secretsChanged, policiesChanged, auditAnchorsChanged, quotaLimitsOrUsageChanged, quotaLimitsChanged bool
	sealStateChanged, settingsChanged, restoreDrillsChanged, stagedRestoreChanged                       bool
}

func newWorkingState() *workingState {
	s := &workingState{
		secrets:      newTree[*secretRecord](),
		policies:     newTree[*policyRecord](),
		auditAnchors: newAuditAnchors(),
		quotas:       newQuotas(),
		dedupWindow:  newDedupWindow(),
		dirty: dirtyFlags{
			secretsChanged:            true,
			policiesChanged:           true,
			auditAnchorsChanged:       true,
			quotaLimitsOrUsageChanged: true,
			quotaLimitsChanged:        true,
			sealStateChanged:          true,
			settingsChanged:           true,
			restoreDrillsChanged:      true,
		},
	}
	s.formatLevel = FirstFormatLevel
	s.settings = &fsmpb.Settings{}
	s.sealState = &fsmpb.SealState{}
	return s
}

// newView makes an immutable view of the state.
func (s *workingState) newView(h *recordHasher) *View {
	v := &View{index: s.index, term: s.term}
	if s.lastView != nil {
		v.secrets, v.policies, v.auditAnchors, v.quotas, v.stagedRestore = s.lastView.secrets, s.lastView.policies,
			s.lastView.auditAnchors, s.lastView.quotas, s.lastView.stagedRestore
	}
	if s.dirty.secretsChanged {
		v.secrets = s.secrets.copyOnWriteClone()
	}
	if s.dirty.policiesChanged {
		v.policies = s.policies.copyOnWriteClone()
	}
	if s.dirty.auditAnchorsChanged {
		v.auditAnchors = s.auditAnchors.Copy()
	}
	if s.dirty.quotaLimitsOrUsageChanged {
		v.quotas = s.quotas.Copy()
	}
	if s.dirty.quotaLimitsChanged {
		s.hashes.quotasHash = h.hashQuotas(s.quotas)
	}
	if s.dirty.sealStateChanged {
		s.hashes.sealStateHash = h.hashSealState(s.sealState)
	}
	if s.dirty.settingsChanged {
		s.hashes.settingsHash = h.hashSettings(s.settings)
	}
	if s.dirty.restoreDrillsChanged {
		s.hashes.restoreDrillsHash = h.hashRestoreDrills(s.restoreDrills)
	}
	if s.dirty.stagedRestoreChanged {
		v.stagedRestore, s.hashes.stagedRestoreHash = nil, multisetHash{}
		if s.stagedRestore != nil {
			v.stagedRestore, s.hashes.stagedRestoreHash = s.stagedRestore.clone(),
				h.hashStagedRestore(s.stagedRestore.toProto())
		}
	}
	v.dedupResults, v.dedupRefusals = clipEntries(s.dedupWindow.entries), clipEntries(s.dedupWindow.refusals)
	v.stateHeader = s.stateHeader
	v.dataHash = s.hashes.dataHash
	v.stateHash = s.hashes.total(h.hashCounters(&s.stateHeader))
	s.dirty = dirtyFlags{}
	s.lastView = v
	return v
}
