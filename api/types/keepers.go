package types

import "time"

// Routes for the Keepers.
const (
	RouteKeepers       = "/v1/sys/keepers" // GET
	RouteKeepersVerify = "/v1/sys/keepers/verify"
)

// KeepersResponse describes the Keepers as the responding peer found them.
type KeepersResponse struct {
	ShareSet        string       `json:"shareSet"`             // id of the committed set
	PendingShareSet string       `json:"pendingSet,omitempty"` // id of a set that is begun but not committed
	Shares          int          `json:"shares"`
	Threshold       int          `json:"threshold"`
	VerifiedKeepers int          `json:"good"` // Keepers that have proven that they hold their share
	Keepers         []KeeperInfo `json:"keepers"`
}

// KeeperInfo describes one Keeper. If the Keeper does not answer, its own statements are
// missing (see UnreachableReason).
type KeeperInfo struct {
	KeeperStatus
	UnreachableReason string         `json:"silence,omitempty"` // reason why the Keeper's own statements are missing
	Version           string         `json:"version,omitempty"`
	Started           *time.Time     `json:"started,omitempty"`
	Shares            []KeeperShare  `json:"holds"`
	Callers           []KeeperCaller `json:"askers"` // identities that sent it requests recently, latest first
}

// KeeperStatus describes one Keeper as the responding peer found it.
type KeeperStatus struct {
	Name   string `json:"name"`
	Index  int    `json:"shareIndex"`
	Health string `json:"health"` // good, held, empty, wrong, stale, foreign, refusing, unreachable, unknown
	Detail string `json:"detail,omitempty"`
	// ShareSet is the id of the set of its share. It is empty if the Keeper has no share.
	ShareSet string `json:"shareSet,omitempty"`
	// LastContact is the time of the last response to the responding peer. It is nil if there was none.
	LastContact *time.Time `json:"lastContact,omitempty"`
}

// KeeperShare is a share that a Keeper claims to hold.
type KeeperShare struct {
	Set     string `json:"set"`
	Index   int    `json:"index"`
	Current bool   `json:"current"` // false: the set is begun but not committed
}

// KeeperCaller is an identity that sent requests to a Keeper.
type KeeperCaller struct {
	Peer    string    `json:"peer"` // SPIFFE id
	Op      string    `json:"op"`   // fetch, place, prove, …
	Count   uint64    `json:"count"`
	Refused uint64    `json:"refused,omitempty"` // requests refused because there were too many
	Last    time.Time `json:"last"`
}
