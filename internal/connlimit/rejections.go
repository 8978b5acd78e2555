package connlimit

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// rejectReason is the kind of a refusal. It is a label of a metric.
type rejectReason string

const (
	reasonAcceptFailed      rejectReason = "accept"    // the system could not accept it
	reasonTooManyHandshakes rejectReason = "crowded"   // dropped: too many pending handshakes
	reasonClientClosed      rejectReason = "left"      // the client ended it and had sent nothing, like a health check
	reasonHandshakeFailed   rejectReason = "handshake" // the handshake failed
	reasonIdentityDenied    rejectReason = "identity"  // the identity is proven, and not admitted
	reasonNoSlot            rejectReason = "full"      // no slot is left
	reasonIdleEvicted       rejectReason = "idle"      // closed to make room for a new connection
	reasonCertUntrusted     rejectReason = "trust"     // closed because its certificate is no longer trusted
)

// RejectReasons lists all reasons for refusals.
var RejectReasons = []string{
	string(reasonAcceptFailed), string(reasonTooManyHandshakes), string(reasonClientClosed),
	string(reasonHandshakeFailed), string(reasonIdentityDenied), string(reasonNoSlot), string(reasonIdleEvicted),
	string(reasonCertUntrusted),
}

// minLogIntervalPerReason is the shortest time between two lines with the same reason.
const minLogIntervalPerReason = time.Minute

// rejectionLog counts and logs refused connections. Clients can cause any number of them, so only the
// first one is logged at once. Later lines have the number since the last line.
type rejectionLog struct {
	log           *slog.Logger
	listenAddress string

	mu       sync.Mutex // guards kinds
	byReason map[rejectReason]*rejectionCount
}

type rejectionCount struct {
	total, totalAtLastLog uint64 // in all, and up to the last line
	loggedAt              time.Time
}

// add counts a refusal. client is an address or an identity, and err the cause, if there is one.
func (r *rejectionLog) add(reason rejectReason, client string, err error) {
	r.mu.Lock()
	if r.byReason == nil {
		r.byReason = map[rejectReason]*rejectionCount{}
	}
	k := r.byReason[reason]
	if k == nil {
		k = &rejectionCount{}
		r.byReason[reason] = k
	}
	k.total++
	n, due := k.total-k.totalAtLastLog, k.loggedAt.IsZero() || time.Since(k.loggedAt) >= minLogIntervalPerReason
	if due {
		k.totalAtLastLog, k.loggedAt = k.total, time.Now()
	}
	r.mu.Unlock()
	if !due || reason == reasonClientClosed {
		return
	}
	args := []any{"port", r.listenAddress, "reason", string(reason), "count", n, "last", client}
	if err != nil {
		args = append(args, "error", err)
	}
	level := slog.LevelWarn
	if reason == reasonIdleEvicted { // harmless: clients connect again
		level = slog.LevelInfo
	}
	r.log.Log(context.Background(), level, "connections were rejected or closed; the count is logged once a minute",
		args...)
}

func (r *rejectionLog) counts() map[string]uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := make(map[string]uint64, len(r.byReason))
	for why, k := range r.byReason {
		counts[string(why)] = k.total
	}
	return counts
}
