package catalogbackup

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// A new dump is due after dumpEvery, after mostPieces, or when the changes have more statements than both
// the dump and leastGrowth.
const (
	dumpEvery   = 24 * time.Hour
	mostPieces  = 200
	leastGrowth = 100_000
)

// Heads keeps the head durably.
type Heads interface {
	// Head returns the current head and its version, which is 0 if there is none yet.
	Head(context.Context) (text string, version secret.Version, err error)
	// SetHead replaces the given version of the head, or fails with secret.CodeConflict.
	SetHead(ctx context.Context, text string, version secret.Version) error
	// HeadChanged signals changes of the head.
	HeadChanged() <-chan struct{}
}

// head describes the backup.
type head struct {
	Catalogue string  `json:"catalogue"`        // id of the only catalogue that may be used
	Pieces    []piece `json:"pieces,omitempty"` // a dump, then the changes since

	version secret.Version
}

// last returns the last piece, whose Point is the state that the backup restores.
func (h head) last() piece {
	if len(h.Pieces) == 0 {
		return piece{}
	}
	return h.Pieces[len(h.Pieces)-1]
}

// needsDump reports whether a dump should replace the pieces.
func (h head) needsDump(stores *blob.Stores) bool {
	members, changes := stores.Members(), 0
	for i, p := range h.Pieces {
		if i > 0 {
			changes += p.Statements
		}
		age, isLeaving := time.Since(p.Made), func(name string) bool { return !members[name].Active }
		if age > dumpEvery || p.canImprove(members) && (i > 0 || age > time.Minute) || slices.ContainsFunc(p.Stores, isLeaving) ||
			i >= mostPieces || changes > max(h.Pieces[0].Statements, leastGrowth) {
			return true
		}
	}
	return false
}

// canImprove reports whether a lock is missing, or whether the good stores would now take more copies.
func (p piece) canImprove(members map[string]blob.Member) bool {
	var good []placement.Store
	for _, m := range members {
		if m.Active && m.Health() == backend.Good {
			good = append(good, m.Store.Store)
		}
	}
	for lock, copies := range p.Short {
		for _, class := range classes {
			if _, ok := (placement.Rule{Class: class, Lock: lock}).Choose(good); copies == 0 || ok && class.Copies > copies {
				return true
			}
		}
	}
	return false
}

func readHead(ctx context.Context, heads Heads) (h head, err error) {
	var text string
	if text, h.version, err = heads.Head(ctx); err != nil || h.version == 0 {
		return h, err
	}
	if json.Unmarshal([]byte(text), &h) != nil || h.Catalogue == "" {
		return h, errors.New("the secret with the head of the catalogue's backup is not understood; bring back the last version that a gateway wrote")
	}
	return h, nil
}

func (h head) write(ctx context.Context, heads Heads) error {
	text, err := json.Marshal(h)
	if err != nil {
		return err
	}
	return heads.SetHead(ctx, string(text), h.version)
}
