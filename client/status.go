package client

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// Routes for the state of a peer and of the cluster.
const (
	RouteHealth = "/v1/sys/health" // GET
	RouteStatus = "/v1/sys/status" // GET
)

// Health is the state that a peer reports to every trusted identity.
type Health struct {
	Peer        string `json:"peer"`
	Formed      bool   `json:"formed"`      // the cluster exists
	Current     bool   `json:"current"`     // this peer has learnt the state from a majority since its start
	Initialised bool   `json:"initialised"` // the cluster has a root key; valid only if Current is set
	Sealed      bool   `json:"sealed"`      // this peer has no keys
	Leader      bool   `json:"leader"`
	LeaderKnown bool   `json:"leaderKnown"`       // a leader exists, this peer or another
	Removed     bool   `json:"removed,omitempty"` // this peer is no longer a member
	Draining    bool   `json:"draining,omitempty"`
	Version     string `json:"version"`
}

// Status describes the whole cluster as one peer sees it.
type Status struct {
	AskedPeer string `json:"askedPeer"`
	// Outdated is set if no majority answered the asked peer. Its data may then lack acknowledged
	// changes.
	Outdated    bool   `json:"outdated,omitempty"`
	ClusterID   string `json:"clusterId"`
	Incarnation uint64 `json:"incarnation"`
	Leader      string `json:"leader"`
	Term        uint64 `json:"term"`
	// Level is the format level in use: the lowest that any member supported when the level last
	// rose.
	Level       uint32 `json:"level"`
	Initialised bool   `json:"initialised"`
	Sealed      bool   `json:"sealedByOperator"`
	Threshold   int    `json:"threshold"`
	Shares      int    `json:"shares"`
	// Tolerance is the number of voters that may still fail, whichever they are. The others must be
	// a majority, and one of them must have keys.
	Tolerance  int    `json:"failureTolerance"`
	Secrets    int    `json:"secrets"`
	Policies   int    `json:"policies"`
	StateBytes uint64 `json:"stateBytes"`
	StateLimit uint64 `json:"stateLimitBytes"`
	// Quotas is the number of quotas, and FullestQuota the highest used part of a limit (1: full).
	Quotas       int            `json:"quotas"`
	FullestQuota float64        `json:"fullestQuota"`
	Peers        []PeerStatus   `json:"peers"`
	Keepers      []KeeperStatus `json:"keepers"`
	Alarms       []Alarm        `json:"alarms,omitempty"` // alarms of the whole cluster; PeerStatus has the others
	// Drill is the last drill, and Verified the last successful one. They are missing if there was
	// none.
	Drill    *DrillAnswer `json:"drill,omitempty"`
	Verified *DrillAnswer `json:"verified,omitempty"`
}

// PeerStatus describes one peer. If Reachable is false, it has only what the asked peer knows.
type PeerStatus struct {
	ID           string    `json:"id"`
	Address      string    `json:"address"` // address of its peer port
	Reachable    bool      `json:"reachable"`
	State        string    `json:"state"` // leader, follower, candidate, forming, …
	Voter        bool      `json:"voter"`
	Sealed       bool      `json:"sealed"`
	Draining     bool      `json:"draining,omitempty"` // in maintenance: votes, but does not serve or lead
	Reason       string    `json:"reason,omitempty"`   // reason why it does not serve
	Term         uint64    `json:"term"`
	CommitIndex  uint64    `json:"commitIndex"`
	AppliedIndex uint64    `json:"appliedIndex"`
	Lag          uint64    `json:"lag"`                // committed entries that it has not applied
	LastContact  float64   `json:"lastContactSeconds"` // time since it heard the leader; 0 on the leader, -1: never
	LastTerm     uint64    `json:"lastTerm"`           // term of the newest entry, committed or not
	LastIndex    uint64    `json:"lastIndex"`          // index of that entry
	DataHash     string    `json:"dataHash"`           // hash of secrets and policies at AppliedIndex
	StateHash    string    `json:"stateHash"`          // hash of the whole state at AppliedIndex
	AuditCount   uint64    `json:"auditRecords"`
	AuditAnchor  string    `json:"auditAnchor"` // count:head, as stored in the cluster's state
	AuditFault   string    `json:"auditFault,omitempty"`
	AuditFailed  bool      `json:"auditFailed,omitempty"` // it cannot write its audit log, and so answers nothing
	SVIDExpiry   time.Time `json:"svidExpiry"`
	Version      string    `json:"version"`
	Level        uint32    `json:"level"` // newest format level that it supports
	Damaged      int       `json:"damagedRecords,omitempty"`
	Alarms       []Alarm   `json:"alarms,omitempty"`   // active alarms
	ShareSet     string    `json:"shareSet,omitempty"` // id of the set whose root key it uses; missing while it has none
	Keepers      []string  `json:"keepers,omitempty"`  // configured Keepers, with or without a share
	// Archive describes the shipping at the peer that ships to the archive. At other peers, it only
	// says that an archive is configured.
	Archive *ArchiveStatus `json:"archive,omitempty"`
}

// Alarm is a lasting problem that an operator should solve. It ends when its cause ends.
type Alarm struct {
	Kind   string    `json:"kind"` // snapshot-loop, disk-stalls, memory-not-locked, development-authority, …; of the cluster: keepers-few, recovery-missing, archive-drill-failed
	Detail string    `json:"detail"`
	Since  time.Time `json:"since,omitzero"` // start of the problem; missing if unknown
}

// Status returns the state of the cluster. It prefers a peer that knows a leader. The answer of
// a peer without a leader may be stale, and a removed peer still reports the previous members.
func (c *Client) Status(ctx context.Context) (Status, error) {
	var status Status
	if err := c.call(ctx, http.MethodGet, RouteStatus, nil, &status, ""); err != nil || status.Leader != "" {
		return status, err
	}
	ctx, cancel := c.patient(ctx)
	defer cancel()
	answers := make(chan int, len(c.peers)) // indexes of peers that know a leader, or -1
	all := make([]Status, len(c.peers))
	for i := range c.peers {
		go func() {
			var err error
			if all[i], err = c.StatusOf(ctx, i); err != nil || all[i].Leader == "" {
				i = -1
			}
			answers <- i
		}()
	}
	for range c.peers {
		if i := <-answers; i >= 0 {
			c.prefer.Store(uint32(i))
			return all[i], nil
		}
	}
	return status, nil
}

// StatusOf returns the status that one peer reports. peer is its index in Peers.
func (c *Client) StatusOf(ctx context.Context, peer int) (status Status, err error) {
	code, body, err := c.attempt(ctx, c.peers[peer], http.MethodGet, RouteStatus, nil, "")
	switch {
	case err != nil:
		return status, err
	case code != http.StatusOK:
		return status, c.refusal(code, body)
	case json.Unmarshal(body, &status) != nil:
		return status, secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
	}
	return status, nil
}

// Health returns the health of one peer. peer is its index in Peers.
func (c *Client) Health(ctx context.Context, peer int) (Health, error) {
	var health Health
	code, body, err := c.attempt(ctx, c.peers[peer], http.MethodGet, RouteHealth, nil, "")
	switch {
	case err != nil:
		return health, err
	case code == http.StatusForbidden: // other statuses describe the health
		return health, c.refusal(code, body)
	case json.Unmarshal(body, &health) != nil:
		return health, secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
	}
	return health, nil
}
