package types

import "time"

// Routes for the keys of the cluster.
const (
	RouteKeys           = "/v1/sys/keys" // GET
	RouteKeyRotate      = "/v1/sys/keys/rotate"
	RouteKeyPrune       = "/v1/sys/keys/prune"
	RouteKeyRekey       = "/v1/sys/keys/rekey"
	RouteKeyRekeyCancel = "/v1/sys/keys/rekey/cancel"
)

// KeysResponse describes the keys of the cluster, without the keys themselves.
type KeysResponse struct {
	Epochs []KeyEpoch `json:"epochs"`
	// RecordsToReencrypt is the number of records under a retired data key. They are being re-encrypted. Records
	// is the number of records under any data key.
	RecordsToReencrypt int `json:"stale"`
	Records            int `json:"records"`
	// ShareSet is the set whose root key opens the keys. Pending is the set of a rekey that was
	// begun but not committed. No key is rotated until that rekey is committed or canceled.
	ShareSet        *ShareSet `json:"shareSet,omitempty"`
	PendingShareSet *ShareSet `json:"pending,omitempty"`
	// HasKeysFromOldRoot reports whether keys are in use that were created under a previous root key. They
	// are rotated automatically once every peer uses the current root key.
	HasKeysFromOldRoot bool `json:"inherited,omitempty"`
}

// KeyEpoch describes one key. Records is missing if the cluster does not store the data under
// this key.
type KeyEpoch struct {
	Purpose string    `json:"purpose"`
	ID      string    `json:"id"`
	Status  string    `json:"status"` // current, retired or archived
	Created time.Time `json:"created"`
	Records *int      `json:"records,omitempty"`
}

// ShareSet describes the shares of a root key, without the shares themselves.
type ShareSet struct {
	ID        string   `json:"id"`
	Shares    int      `json:"shares"`
	Threshold int      `json:"threshold"`
	Keepers   []string `json:"keepers"` // Keepers of share 1, 2, …; empty for a share without a Keeper
}

// RotateRequest asks for new keys. Without purposes, it rotates every key that can be rotated.
type RotateRequest struct {
	Purposes []string `json:"purposes,omitempty"`
}

// PruneKeysRequest deletes the archived keys that left the live peers before a time.
type PruneKeysRequest struct {
	Before time.Time `json:"before"`
}

// PruneKeysResponse holds the number of deleted keys.
type PruneKeysResponse struct {
	Pruned int `json:"pruned"`
}

// RekeyRequest asks for a new root key.
type RekeyRequest struct {
	// ID is 16 random bytes in hex. A repeated request must have the same ID, so that a committed
	// rekey is not done again.
	ID string `json:"id"`
	// Shares and Threshold default to one share per Keeper, and to more than half of the shares.
	Shares    int `json:"shares,omitempty"`
	Threshold int `json:"threshold,omitempty"`
	// Keepers are the names of the Keepers that get a share. An empty list means all that the asked
	// peer knows.
	Keepers          []string `json:"keepers,omitempty"`
	AllowSingleShare bool     `json:"allowSingleShare,omitempty"` // permits a threshold of 1 with more than one share
	Force            bool     `json:"force,omitempty"`            // permits it although some members are silent
}

// CancelRekeyResponse holds the id of the canceled share set, or "" if none was pending.
type CancelRekeyResponse struct {
	ShareSet string `json:"shareSet,omitempty"`
}
