// Package statecheck compares the replicated states of the peers all the time.
//
// All peers apply the same entries, so their states are equal after each entry. They differ only if
// the disk of a peer was changed, or through a defect. Then that peer may serve a policy that was
// revoked, and Raft does not notice.
//
// The state machine keeps a hash of the whole state up to date (fsm.View.StateHashes). Each peer remembers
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
	// AlarmStateDiffers is on while the state of another peer differs from this peer's.
	AlarmStateDiffers = "state-differs"

	rpcLatestHash   = "accord.newest"
	compareInterval = time.Second
	compareTimeout  = time.Second
	// hashHistorySize is the number of entries whose hashes are kept. They cover a peer that is some
	// seconds behind.
	hashHistorySize = 4096
)

// Config has what an Checker needs of its peer.
type Config struct {
	Machine        *fsm.Machine
	Transport      rpc.Transport
	OtherMemberIDs func() []string // ids of the other members
	Now            func() time.Time
	Logger         *slog.Logger
}

// Checker compares the state of this peer with those of the others. It is safe for concurrent use.
type Checker struct {
	cfg Config

	mu                sync.Mutex // guards the next fields
	hashHistory       [hashHistorySize]stateHash
	recordedHashCount int // number of points since the last reset; the newest is at (count-1) % remembered

	// The newest answers that are of a later index than this peer has reached.
	uncomparedHashByPeer map[string]stateHash
	lastMatchIndexByPeer map[string]uint64       // by peer: index of the last comparison, if the states were equal
	mismatchByPeer       map[string]hashMismatch // by peer: first difference since the states were last equal
}

// stateHash is the state after an entry.
type stateHash struct {
	index uint64
	hash  [32]byte
}

type hashMismatch struct {
	index       uint64
	firstSeenAt time.Time
}

// New returns an Checker. It observes the machine from now on.
func New(cfg Config) *Checker {
	a := &Checker{
		cfg:                  cfg,
		uncomparedHashByPeer: map[string]stateHash{},
		lastMatchIndexByPeer: map[string]uint64{},
		mismatchByPeer:       map[string]hashMismatch{},
	}
	view, _ := cfg.Machine.Observe(a)
	a.Changed(fsm.Delta{View: view})
	return a
}

// Changed implements fsm.Observer.
func (a *Checker) Changed(d fsm.Delta) {
	p := stateHash{index: d.View.Index()}
	_, p.hash = d.View.StateHashes()
	a.mu.Lock()
	defer a.mu.Unlock()
	// a snapshot, or the entry came before New had the view
	if a.recordedHashCount > 0 && a.latestHash().index >= p.index {
		if !d.StateReplaced {
			return
		}
		a.recordedHashCount = 0
	}
	a.hashHistory[a.recordedHashCount%hashHistorySize] = p
	a.recordedHashCount++
}

// latestHash returns the newest point. The caller holds mu.
func (a *Checker) latestHash() stateHash {
	if a.recordedHashCount == 0 {
		return stateHash{}
	}
	return a.hashHistory[(a.recordedHashCount-1)%hashHistorySize]
}

// hashAt returns the point after an entry, if it is still known. The caller holds mu.
func (a *Checker) hashAt(index uint64) (stateHash, bool) {
	for n := a.recordedHashCount - 1; n >= max(a.recordedHashCount-hashHistorySize, 0); n-- {
		if p := a.hashHistory[n%hashHistorySize]; p.index <= index {
			return p, p.index == index
		}
	}
	return stateHash{}, false
}

// hashResponse is the answer of rpcLatestHash.
type hashResponse struct {
	Index uint64 `json:"index"`
	Hash  string `json:"hash"`
}

// RegisterHandlers starts to answer the other peers.
func (a *Checker) RegisterHandlers() {
	rpc.Handle(a.cfg.Transport, rpcLatestHash, func(context.Context, struct{}) (hashResponse, error) {
		a.mu.Lock()
		defer a.mu.Unlock()
		p := a.latestHash()
		return hashResponse{p.index, hex.EncodeToString(p.hash[:])}, nil
	})
}

// Run compares the states until ctx ends.
func (a *Checker) Run(ctx context.Context) {
	for wait.Sleep(ctx, compareInterval) {
		a.CompareWithPeers(ctx)
	}
}

// CompareWithPeers asks all other members once.
func (a *Checker) CompareWithPeers(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	others := a.cfg.OtherMemberIDs()
	var wg sync.WaitGroup
	for _, id := range others {
		wg.Go(func() {
			w, err := rpc.Call[struct{}, hashResponse](ctx, a.cfg.Transport, id, rpcLatestHash, struct{}{})
			p := stateHash{index: w.Index}
			if n, bad := hex.Decode(p.hash[:], []byte(w.Hash)[:min(len(w.Hash), 2*len(p.hash))]); err != nil ||
				bad != nil || n != len(p.hash) {
				return
			}
			a.handlePeerHash(id, p)
		})
	}
	wg.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	gone := func(id string) bool { return !slices.Contains(others, id) }
	maps.DeleteFunc(a.uncomparedHashByPeer, func(id string, _ stateHash) bool { return gone(id) })
	maps.DeleteFunc(a.lastMatchIndexByPeer, func(id string, _ uint64) bool { return gone(id) })
	maps.DeleteFunc(a.mismatchByPeer, func(id string, _ hashMismatch) bool { return gone(id) })
}

// handlePeerHash compares what another peer has answered. If this peer has not reached that index yet, the
// answer waits for the next round, and the one that has waited is compared now.
func (a *Checker) handlePeerHash(id string, p stateHash) {
	a.mu.Lock()
	defer a.mu.Unlock()
	newest := a.latestHash().index
	if waited, ok := a.uncomparedHashByPeer[id]; ok && waited.index <= newest {
		a.compareHash(id, waited)
		delete(a.uncomparedHashByPeer, id)
	}
	if p.index <= newest {
		a.compareHash(id, p)
	} else if _, waits := a.uncomparedHashByPeer[id]; !waits {
		a.uncomparedHashByPeer[id] = p
	}
}

// compareHash compares two states after the same entry. The caller holds mu.
func (a *Checker) compareHash(id string, p stateHash) {
	own, known := a.hashAt(p.index)
	switch _, was := a.mismatchByPeer[id]; {
	case !known || p.index == 0:
	case own.hash == p.hash:
		a.lastMatchIndexByPeer[id] = p.index
		if was {
			delete(a.mismatchByPeer, id)
			a.cfg.Logger.Info("the replicated state matches the other peer's again", "peer", id, "index", p.index)
		}
	case !was:
		a.mismatchByPeer[id] = hashMismatch{p.index, a.cfg.Now()}
		delete(a.lastMatchIndexByPeer, id)
		a.cfg.Logger.Error("the replicated state differs from another peer's at the same Raft index",
			"peer", id, "index", p.index)
	}
}

// Alarms returns the alarm while a state differs.
func (a *Checker) Alarms() []types.Alarm {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.mismatchByPeer) == 0 {
		return nil
	}
	ids := slices.Sorted(maps.Keys(a.mismatchByPeer))
	first := a.mismatchByPeer[ids[0]]
	for _, id := range ids {
		if d := a.mismatchByPeer[id]; d.firstSeenAt.Before(first.firstSeenAt) {
			first = d
		}
	}
	equal := "no other peer"
	if len(a.lastMatchIndexByPeer) > 0 {
		equal = strings.Join(slices.Sorted(maps.Keys(a.lastMatchIndexByPeer)), ", ")
	}
	return []types.Alarm{
		{
			Kind:  AlarmStateDiffers,
			Since: first.firstSeenAt,
			Detail: fmt.Sprintf("after entry %d, the state of %s differs from this peer's, which matches that of %s. "+
				"A peer's data was modified, and that peer may serve revoked access. "+
				"Stop the peer whose state differs from the others, keep its data, and join it again: "+
				"docs/monitoring.md, 'SpikeStateDiffers'", first.index, strings.Join(ids, ", "), equal),
		},
	}
}
