package connlimit

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// reason is the kind of a refusal. It is a label of a metric.
type reason string

const (
	notAccepted reason = "accept"    // the system could not accept it
	crowded     reason = "crowded"   // dropped: too many unfinished handshakes
	left        reason = "left"      // the client ended it and had sent nothing, like a health check
	unproven    reason = "handshake" // the handshake failed
	stranger    reason = "identity"  // the identity is proven, and not admitted
	full        reason = "full"      // no place is left
	longIdle    reason = "idle"      // closed to make room for a new connection
	distrusted  reason = "trust"     // closed because its certificate is no longer trusted
)

// Reasons lists all reasons for refusals.
var Reasons = []string{string(notAccepted), string(crowded), string(left), string(unproven), string(stranger), string(full), string(longIdle), string(distrusted)}

// logEvery is the shortest time between two lines with the same reason.
const logEvery = time.Minute

// refusals counts and logs refused connections. Clients can cause any number of them, so only the
// first one is logged at once. Later lines have the number since the last line.
type refusals struct {
	log     *slog.Logger
	address string

	mu    sync.Mutex // guards kinds
	kinds map[reason]*refused
}

type refused struct {
	count, logged uint64 // in all, and up to the last line
	at            time.Time
}

// add counts a refusal. client is an address or an identity, and err the cause, if there is one.
func (r *refusals) add(why reason, client string, err error) {
	r.mu.Lock()
	if r.kinds == nil {
		r.kinds = map[reason]*refused{}
	}
	k := r.kinds[why]
	if k == nil {
		k = &refused{}
		r.kinds[why] = k
	}
	k.count++
	n, due := k.count-k.logged, k.at.IsZero() || time.Since(k.at) >= logEvery
	if due {
		k.logged, k.at = k.count, time.Now()
	}
	r.mu.Unlock()
	if !due || why == left {
		return
	}
	args := []any{"port", r.address, "reason", string(why), "count", n, "last", client}
	if err != nil {
		args = append(args, "error", err)
	}
	level := slog.LevelWarn
	if why == longIdle { // harmless: clients connect again
		level = slog.LevelInfo
	}
	r.log.Log(context.Background(), level, "connections were refused; their number is logged once a minute", args...)
}

func (r *refusals) counts() map[string]uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := make(map[string]uint64, len(r.kinds))
	for why, k := range r.kinds {
		counts[string(why)] = k.count
	}
	return counts
}
