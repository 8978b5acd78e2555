// Package statecheck compares the replicated states of the peers all the time.
//
// All peers apply the same entries, so their states are equal after each entry. They differ only if
// the disk of a peer was changed, or through a defect. Then that peer may serve a policy that was
// revoked, and Raft does not notice.
//
// The state machine keeps a hash of the whole state up to date (fsm.View.Hashes). Each peer remembers
// the hashes after the newest entries, and asks the others every second for their newest one. Two
// hashes are compared only at the same index. For a write this costs the copy of a hash.
//
// It assumes that the peers answer honestly: the holder of a peer's certificate can raise the alarm,
// or keep it from being raised. It guarantees that a lasting difference between two peers that reach
// each other raises an alarm at both. It changes no state and stops no peer.
package statecheck

import (
	"context"
	"encoding/hex"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	// Alarm is on while the state of another peer differs from this peer's.
	Alarm = "state-differs"

	callNewest = "accord.newest"
	askEvery   = time.Second
	askTimeout = time.Second
	// remembered is the number of entries whose hashes are kept. They cover a peer that is some
	// seconds behind.
	remembered = 4096
)

// Config has what an Accord needs of its peer.
type Config struct {
	Machine *fsm.Machine
	Link    rpc.Link
	Others  func() []string // ids of the other members
	Now     func() time.Time
	Logger  *slog.Logger
}

// Accord compares the state of this peer with those of the others. It is safe for concurrent use.
type Accord struct {
	cfg Config

	mu     sync.Mutex // guards the next fields
	points [remembered]point
	count  int // number of points since the last reset; the newest is at (count-1) % remembered

	// The newest answers that are of a later index than this peer has reached.
	ahead map[string]point
	same  map[string]uint64 // by peer: index of the last comparison, if the states were equal
	apart map[string]apart  // by peer: first difference since the states were last equal
}

// point is the state after an entry.
type point struct {
	index uint64
	hash  [32]byte
}

type apart struct {
	index uint64
	since time.Time
}

// New returns an Accord. It observes the machine from now on.
func New(cfg Config) *Accord {
	a := &Accord{cfg: cfg, ahead: map[string]point{}, same: map[string]uint64{}, apart: map[string]apart{}}
	view, _ := cfg.Machine.Observe(a)
	a.Changed(fsm.Delta{View: view})
	return a
}

// Changed implements fsm.Observer.
func (a *Accord) Changed(d fsm.Delta) {
	p := point{index: d.View.Index()}
	_, p.hash = d.View.Hashes()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.count > 0 && a.newest().index >= p.index { // a snapshot, or the entry came before New had the view
		if !d.Reset {
			return
		}
		a.count = 0
	}
	a.points[a.count%remembered] = p
	a.count++
}

// newest returns the newest point. The caller holds mu.
func (a *Accord) newest() point {
	if a.count == 0 {
		return point{}
	}
	return a.points[(a.count-1)%remembered]
}

// at returns the point after an entry, if it is still known. The caller holds mu.
func (a *Accord) at(index uint64) (point, bool) {
	for n := a.count - 1; n >= max(a.count-remembered, 0); n-- {
		if p := a.points[n%remembered]; p.index <= index {
			return p, p.index == index
		}
	}
	return point{}, false
}

// wire is the answer of callNewest.
type wire struct {
	Index uint64 `json:"index"`
	Hash  string `json:"hash"`
}

// Serve starts to answer the other peers.
func (a *Accord) Serve() {
	rpc.Serve(a.cfg.Link, callNewest, func(context.Context, struct{}) (wire, error) {
		a.mu.Lock()
		defer a.mu.Unlock()
		p := a.newest()
		return wire{p.index, hex.EncodeToString(p.hash[:])}, nil
	})
}

// Run compares the states until ctx ends.
func (a *Accord) Run(ctx context.Context) {
	for wait.Sleep(ctx, askEvery) {
		a.Compare(ctx)
	}
}

// Compare asks all other members once.
func (a *Accord) Compare(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	others := a.cfg.Others()
	var wait sync.WaitGroup
	for _, id := range others {
		wait.Go(func() {
			w, err := rpc.Ask[struct{}, wire](ctx, a.cfg.Link, id, callNewest, struct{}{})
			p := point{index: w.Index}
			if n, bad := hex.Decode(p.hash[:], []byte(w.Hash)[:min(len(w.Hash), 2*len(p.hash))]); err != nil || bad != nil || n != len(p.hash) {
				return
			}
			a.judge(id, p)
		})
	}
	wait.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	gone := func(id string) bool { return !slices.Contains(others, id) }
	maps.DeleteFunc(a.ahead, func(id string, _ point) bool { return gone(id) })
	maps.DeleteFunc(a.same, func(id string, _ uint64) bool { return gone(id) })
	maps.DeleteFunc(a.apart, func(id string, _ apart) bool { return gone(id) })
}

// judge compares what another peer has answered. If this peer has not reached that index yet, the
// answer waits for the next round, and the one that has waited is compared now.
func (a *Accord) judge(id string, p point) {
	a.mu.Lock()
	defer a.mu.Unlock()
	newest := a.newest().index
	if waited, ok := a.ahead[id]; ok && waited.index <= newest {
		a.compare(id, waited)
		delete(a.ahead, id)
	}
	if p.index <= newest {
		a.compare(id, p)
	} else if _, waits := a.ahead[id]; !waits {
		a.ahead[id] = p
	}
}

// compare compares two states after the same entry. The caller holds mu.
func (a *Accord) compare(id string, p point) {
	own, known := a.at(p.index)
	switch _, was := a.apart[id]; {
	case !known || p.index == 0:
	case own.hash == p.hash:
		a.same[id] = p.index
		if was {
			delete(a.apart, id)
			a.cfg.Logger.Info("the state of another peer is equal again", "peer", id, "index", p.index)
		}
	case !was:
		a.apart[id] = apart{p.index, a.cfg.Now()}
		delete(a.same, id)
		a.cfg.Logger.Error("the state of another peer differs from this peer's after the same entry", "peer", id, "index", p.index)
	}
}

// Alarms returns the alarm while a state differs.
func (a *Accord) Alarms() []types.Alarm {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.apart) == 0 {
		return nil
	}
	ids := slices.Sorted(maps.Keys(a.apart))
	first := a.apart[ids[0]]
	for _, id := range ids {
		if d := a.apart[id]; d.since.Before(first.since) {
			first = d
		}
	}
	equal := "no other peer"
	if len(a.same) > 0 {
		equal = strings.Join(slices.Sorted(maps.Keys(a.same)), ", ")
	}
	return []types.Alarm{{Kind: Alarm, Since: first.since, Detail: fmt.Sprintf("after entry %d, the state of %s differs from this peer's, which %s shares. The data of a peer was changed, and it may serve what was revoked. "+
		"Stop the peer that is alone with its state, keep its data, and take it in again: docs/monitoring.md, 'SpikeStateDiffers'", first.index, strings.Join(ids, ", "), equal)}}
}
