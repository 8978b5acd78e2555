package types

import "time"

// RouteSnapshotRestore plans a restore of the archive into the running cluster. With the code
// of a plan, it carries that plan out. The response consists of lines of JSON, each a
// RestoreProgress.
const RouteSnapshotRestore = "/v1/sys/snapshots/restore"

// RestoreArchiveRequest selects the state of the archive to restore.
type RestoreArchiveRequest struct {
	Incarnation uint64    `json:"incarnation,omitempty"` // 0: the cluster's own
	Index       uint64    `json:"index,omitempty"`       // 0: the latest in the archive
	Time        time.Time `json:"time,omitzero"`         // alternative to an index
	// Confirm is the code of the plan to carry out. If it is empty, the peer only makes a plan. The
	// code identifies the state to restore; Only must be that of the plan.
	Confirm string `json:"confirm,omitempty"`
	// Only, if set, restores just these secrets, as new versions. Everything else stays as it is.
	Only *SecretSelection `json:"only,omitempty"`
}

// SecretSelection selects secrets. Exactly one of its fields is set.
type SecretSelection struct {
	Path   string `json:"path,omitempty"`   // path of one secret
	Prefix string `json:"prefix,omitempty"` // text that the paths begin with
}

// RestoreProgress is one line of the response. The last line holds a plan or a failure. Without that
// line, the response is incomplete.
type RestoreProgress struct {
	Step  string `json:"step,omitempty"` // "reading" the archive, "staging" its records, or "writing" secrets
	Done  uint64 `json:"done,omitempty"` // number of objects or records
	Total uint64 `json:"total,omitempty"`

	Plan  *RestorePlan   `json:"plan,omitempty"`
	Error *ErrorResponse `json:"failure,omitempty"`
}

// RestorePlan describes the effect of a restore, before or after it.
type RestorePlan struct {
	Code             string        `json:"code"` // confirms this plan only
	Incarnation      uint64        `json:"incarnation"`
	Index            uint64        `json:"index"`
	ArchivedAt       *time.Time    `json:"stored,omitempty"`   // time when the last part reached the archive
	Snapshot         string        `json:"snapshot,omitempty"` // snapshot object that the restore starts from
	SnapshotIndex    uint64        `json:"snapshotIndex,omitempty"`
	Entries          int           `json:"entries"` // log entries after the snapshot
	Secrets          int           `json:"secrets"`
	Versions         int           `json:"versions"`
	Policies         int           `json:"policies"`
	DataHash         string        `json:"dataHash,omitempty"`
	LiveIndex        uint64        `json:"liveIndex"`              // index of the live state
	NewestLiveChange *time.Time    `json:"newestChange,omitempty"` // time of the latest change in the live state
	LiveSecrets      int           `json:"liveSecrets"`
	LivePolicies     int           `json:"livePolicies"`
	SecretChanges    RecordChanges `json:"secretChanges"`
	PolicyChanges    RecordChanges `json:"policyChanges"`
	SecretNames      RecordNames   `json:"secretNames,omitzero"`
	PolicyNames      RecordNames   `json:"policyNames,omitzero"`
	// Only is the selection of the request. Of the selected secrets, UnchangedSecrets have their archived value
	// already, and Deleted had a deleted newest version in the archive. Neither kind is written.
	Only             *SecretSelection `json:"only,omitempty"`
	UnchangedSecrets int              `json:"unchanged,omitempty"`
	Deleted          int              `json:"deleted,omitempty"`
	// RestoredAtIndex is the Raft index of the restore. It is 0 if this is only a plan.
	RestoredAtIndex uint64 `json:"restoredAt,omitempty"`
}

// RecordChanges counts the records that a restore adds, removes and changes.
type RecordChanges struct {
	Added   uint64 `json:"appear"`
	Removed uint64 `json:"vanish"`
	Changed uint64 `json:"change"`
}

// RecordNames has the names of the records that RecordChanges counts. Each list is sorted, and ends
// after MaxRestorePlanNames names.
type RecordNames struct {
	Added   []string `json:"appear,omitempty"`
	Removed []string `json:"vanish,omitempty"`
	Changed []string `json:"change,omitempty"`
}

// MaxRestorePlanNames is the greatest length of a list in RecordNames.
const MaxRestorePlanNames = 1000
