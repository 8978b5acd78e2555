package types

import "time"

// Routes for the state of a peer and of the cluster.
const (
	RouteHealth = "/v1/sys/health" // GET
	RouteStatus = "/v1/sys/status" // GET
)

// Health is the state that a peer reports to every trusted identity.
type Health struct {
	Peer        string `json:"peer"`
	Formed      bool   `json:"formed"`      // the cluster exists
	Synced      bool   `json:"current"`     // this peer has learned the state from a majority since its start
	Initialized bool   `json:"initialised"` // the cluster has a root key; valid only if Current is set
	Sealed      bool   `json:"sealed"`      // this peer has no keys
	Leader      bool   `json:"leader"`
	LeaderKnown bool   `json:"leaderKnown"`       // a leader exists, this peer or another
	Removed     bool   `json:"removed,omitempty"` // this peer is no longer a member
	Draining    bool   `json:"draining,omitempty"`
	Rehearsal   bool   `json:"rehearsal,omitempty"` // the cluster only rehearses a restore
	Version     string `json:"version"`
}

// Status describes the whole cluster as one peer sees it.
type Status struct {
	RespondingPeer string `json:"askedPeer"`
	// Stale is set if no majority answered the responding peer. Its data may then lack acknowledged
	// changes.
	Stale       bool   `json:"outdated,omitempty"`
	ClusterID   string `json:"clusterId"`
	Incarnation uint64 `json:"incarnation"`
	Leader      string `json:"leader"`
	Term        uint64 `json:"term"`
	// FormatLevel is the format level in use: the lowest that any member supported when the level last
	// rose.
	FormatLevel uint32 `json:"level"`
	Initialized bool   `json:"initialised"`
	Sealed      bool   `json:"sealedByOperator"`
	Threshold   int    `json:"threshold"`
	Shares      int    `json:"shares"`
	// FailureTolerance is the number of voters that may still fail, whichever they are. The others must be
	// a majority, and one of them must have keys.
	FailureTolerance int    `json:"failureTolerance"`
	Secrets          int    `json:"secrets"`
	Policies         int    `json:"policies"`
	StateBytes       uint64 `json:"stateBytes"`
	StateLimitBytes  uint64 `json:"stateLimitBytes"`
	// Quotas is the number of quotas, and FullestQuotaFraction the highest used part of a limit (1: full).
	Quotas               int            `json:"quotas"`
	FullestQuotaFraction float64        `json:"fullestQuota"`
	Peers                []PeerStatus   `json:"peers"`
	Keepers              []KeeperStatus `json:"keepers"`
	// alarms of the whole cluster; PeerStatus has the others
	Alarms []Alarm `json:"alarms,omitempty"`
	// LastDrill is the last drill, and LastSuccessfulDrill the last successful one. They are missing if there was
	// none.
	LastDrill           *DrillResponse `json:"drill,omitempty"`
	LastSuccessfulDrill *DrillResponse `json:"verified,omitempty"`
}

// PeerStatus describes one peer. If Reachable is false, it has only what the responding peer knows.
type PeerStatus struct {
	ID           string `json:"id"`
	Address      string `json:"address"` // address of its peer port
	Reachable    bool   `json:"reachable"`
	State        string `json:"state"` // leader, follower, candidate, forming, …
	Voter        bool   `json:"voter"`
	Sealed       bool   `json:"sealed"`
	Draining     bool   `json:"draining,omitempty"` // in maintenance: votes, but does not serve or lead
	Reason       string `json:"reason,omitempty"`   // reason why it does not serve
	Term         uint64 `json:"term"`
	CommitIndex  uint64 `json:"commitIndex"`
	AppliedIndex uint64 `json:"appliedIndex"`
	Lag          uint64 `json:"lag"` // committed entries that it has not applied
	// time since it heard the leader; 0 on the leader, -1: never
	SecondsSinceLeaderContact float64 `json:"lastContactSeconds"`
	LastTerm                  uint64  `json:"lastTerm"`  // term of the newest entry, committed or not
	LastIndex                 uint64  `json:"lastIndex"` // index of that entry
	DataHash                  string  `json:"dataHash"`  // hash of secrets and policies at AppliedIndex
	StateHash                 string  `json:"stateHash"` // hash of the whole state at AppliedIndex
	AuditRecordCount          uint64  `json:"auditRecords"`
	AuditAnchor               string  `json:"auditAnchor"` // count:head, as stored in the cluster's state
	AuditFault                string  `json:"auditFault,omitempty"`
	// it cannot write its audit log, and so answers nothing
	AuditWriteFailed bool      `json:"auditFailed,omitempty"`
	SVIDExpiry       time.Time `json:"svidExpiry"`
	Version          string    `json:"version"`
	FormatLevel      uint32    `json:"level"` // newest format level that it supports
	DamagedRecords   int       `json:"damagedRecords,omitempty"`
	Alarms           []Alarm   `json:"alarms,omitempty"` // active alarms
	// id of the set whose root key it uses; missing while it has none
	ShareSet string   `json:"shareSet,omitempty"`
	Keepers  []string `json:"keepers,omitempty"` // configured Keepers, with or without a share
	// Archive describes the shipping at the peer that ships to the archive. At other peers, it only
	// says that an archive is configured.
	Archive *ArchiveStatus `json:"archive,omitempty"`
}

// Alarm is a lasting problem that an operator should solve. It ends when its cause ends.
type Alarm struct {
	// snapshot-loop, disk-stalls, memory-not-locked, development-authority, …; of the cluster: keepers-few,
	// recovery-missing, archive-drill-failed
	Kind   string    `json:"kind"`
	Detail string    `json:"detail"`
	Since  time.Time `json:"since,omitzero"` // start of the problem; missing if unknown
}
