// Package alarm holds the conditions at a peer that need an operator.
package alarm

import (
	"log/slog"
	"sort"
	"sync"
	"time"
)

// Kind names an alarm, for operators and for metrics.
type Kind string

const (
	// SnapshotInstallLoop: this peer installs one snapshot after the other, and never follows the leader's
	// log in between.
	SnapshotInstallLoop Kind = "snapshot-loop"
	// DiskStalls: a write to this peer's Raft log does not return. If this peer leads, it has
	// stopped sending to its followers, so that another peer can lead.
	DiskStalls Kind = "disk-stalls"
	// PeerBehind: this peer leads. Another peer answers, but lacks what the cluster writes, because
	// its link or its disk is too slow.
	PeerBehind Kind = "peer-behind"
	// PeerSplitBrain: another voter was recovered into a cluster of its own, while this peer's cluster
	// continued to serve.
	PeerSplitBrain Kind = "peer-apart"
)

// Kinds lists all kinds of alarms.
var Kinds = []Kind{SnapshotInstallLoop, DiskStalls, PeerBehind, PeerSplitBrain}

// Alarm is a lasting condition at this peer that needs an operator. It ends by itself when its
// cause ends.
type Alarm struct {
	Kind   Kind
	Detail string    // what happens, and what to do about it
	Since  time.Time // time at which the alarm was raised, for display
}

// Set holds the alarms that are raised now. Safe for concurrent use.
type Set struct {
	log *slog.Logger

	mu     sync.Mutex // guards on
	active map[Kind]Alarm
}

// NewSet returns a set without an alarm.
func NewSet(log *slog.Logger) *Set {
	return &Set{log: log, active: make(map[Kind]Alarm)}
}

// Raise raises an alarm, or updates its detail. It logs only the first time.
func (a *Set) Raise(kind Kind, detail string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	old, on := a.active[kind]
	if !on {
		old.Since = time.Now()
		a.log.Warn("alarm raised", "kind", string(kind), "detail", detail)
	}
	a.active[kind] = Alarm{kind, detail, old.Since}
}

// Clear ends an alarm.
func (a *Set) Clear(kind Kind) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, on := a.active[kind]; on {
		delete(a.active, kind)
		a.log.Info("alarm cleared", "kind", string(kind))
	}
}

// List returns the alarms by kind.
func (a *Set) List() []Alarm {
	a.mu.Lock()
	defer a.mu.Unlock()
	var list []Alarm
	for _, x := range a.active {
		list = append(list, x)
	}
	sort.Slice(list, func(i, j int) bool { return list[i].Kind < list[j].Kind })
	return list
}
