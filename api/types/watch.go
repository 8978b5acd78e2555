package types

import (
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// RouteSecretWatch waits for changes of secrets.
const RouteSecretWatch = "/v1/secrets/watch"

// WatchRequest selects changes of the secret at Path, or of all secrets whose paths begin with
// Prefix. If both are empty, it selects all changes.
type WatchRequest struct {
	Path   string `json:"path,omitempty"`
	Prefix string `json:"prefix,omitempty"`
	// After is the index of any earlier response of the cluster. The response has the changes after it.
	// 0 means "from now on".
	After uint64 `json:"after,omitempty"`
	// Incarnation is that of the WatchResponse with the index After. If it is 0, it is not checked.
	Incarnation uint64 `json:"incarnation,omitempty"`
	// WaitSeconds is the longest wait for a change. Values above 20 mean 20.
	WaitSeconds uint32 `json:"waitSeconds,omitempty"`
}

// WatchResponse holds all changes after the requested index up to Index, possibly none. It never
// splits an entry of the log, and keeps the order of the log. The next request continues after
// Index, at any peer.
type WatchResponse struct {
	Events      []WatchEvent `json:"events"`
	Index       uint64       `json:"index"`
	Incarnation uint64       `json:"incarnation"`
}

// WatchEvent is one change of a secret, without its values. Events with the same index took effect
// together, in the order listed.
type WatchEvent struct {
	Index    uint64           `json:"index"`
	Time     time.Time        `json:"time"` // by the clock of the peer that received the change
	Kind     string           `json:"kind"` // "put", "deleted", "undeleted", "destroyed", "purged", "metadata"
	Path     string           `json:"path"`
	Versions []secret.Version `json:"versions,omitempty"` // changed versions; missing for a purge
}
