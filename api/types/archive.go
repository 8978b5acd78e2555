package types

import "time"

// Routes for the archive.
const (
	RouteSnapshots      = "/v1/sys/snapshots" // GET
	RouteSnapshotSave   = "/v1/sys/snapshots/save"
	RouteSnapshotExport = "/v1/sys/snapshots/export"
	RouteSnapshotDrill  = "/v1/sys/snapshots/drill"
)

// JobRequest starts work that may take longer than a request. The work continues after the
// answer. The client asks for it again with the same id.
type JobRequest struct {
	ID string `json:"id"` // 16 random bytes in hex
}

// SnapshotResponse describes a snapshot in the archive.
type SnapshotResponse struct {
	Done  bool   `json:"done"` // false: the work continues
	Name  string `json:"name"`
	Index uint64 `json:"index"`
	Size  int64  `json:"size"`
}

// DrillResponse is the result of a drill: a restore that only tests the archive.
type DrillResponse struct {
	Done            bool      `json:"done"` // false: the drill continues, and the other fields are empty
	ID              string    `json:"id"`
	OK              bool      `json:"ok"`
	Reason          string    `json:"reason,omitempty"` // cause of a failure
	Peer            string    `json:"peer"`             // peer that ran the drill
	Object          string    `json:"object"`           // name of the snapshot that the drill started from
	Incarnation     uint64    `json:"incarnation"`
	SnapshotIndex   uint64    `json:"snapshot"` // index of the snapshot
	Index           uint64    `json:"index"`    // index of the restored state
	DataHash        string    `json:"dataHash,omitempty"`
	Secrets         uint64    `json:"secrets"`
	Versions        uint64    `json:"versions"`
	Policies        uint64    `json:"policies"`
	ReplayedEntries uint64    `json:"entries"` // log entries after the snapshot
	DurationSeconds float64   `json:"seconds"`
	Time            time.Time `json:"time"`
}

// Retention is the number of snapshots to keep of each kind. If all are 0, every snapshot is
// kept.
type Retention struct {
	Hourly  uint32 `json:"hourly"`
	Daily   uint32 `json:"daily"`
	Weekly  uint32 `json:"weekly"`
	Monthly uint32 `json:"monthly"`
	Minimum uint32 `json:"minimum"` // number of the newest snapshots to keep, whatever their age
}

// PruneResult is the result of the last run of the retention.
type PruneResult struct {
	Time            time.Time `json:"time"`
	Kept            int       `json:"kept"` // number of objects
	Deleted         int       `json:"deleted"`
	RetentionLocked int       `json:"retained"`        // objects kept by the bucket's own retention
	DeleteForbidden bool      `json:"forbidden"`       // the bucket does not let peers delete objects
	Error           string    `json:"error,omitempty"` // cause, if the run did not finish
}

// SnapshotsResponse describes the archive, its schedule and its last drills.
type SnapshotsResponse struct {
	Archive                 string          `json:"archive"` // empty: the responding peer has none
	ShippingPeer            string          `json:"shipper"` // peer that ships to the archive; empty: none at present
	SnapshotIntervalSeconds float64         `json:"snapshotSeconds"`
	SnapshotIntervalSetting float64         `json:"snapshotSetting"` // 0: as configured at each peer
	DrillIntervalSeconds    float64         `json:"drillSeconds"`    // 0: no drills
	Retention               Retention       `json:"retention"`
	SnapshotIndex           uint64          `json:"snapshotIndex"` // index of the newest snapshot; 0: none is known
	LastSnapshot            *time.Time      `json:"lastSnapshot"`
	NextSnapshot            *time.Time      `json:"nextSnapshot"` // only if the state changes until then
	NextDrill               *time.Time      `json:"nextDrill"`
	Drills                  []DrillResponse `json:"drills"` // recorded drills, newest first
	LastPrune               *PruneResult    `json:"pruned"`
}

// ArchiveStatus describes the shipping of the log to the archive.
type ArchiveStatus struct {
	IsShipping    bool      `json:"active"`        // this peer ships to the archive
	Location      string    `json:"location"`      // address without options and credentials
	ShippedIndex  uint64    `json:"shipped"`       // the archive is complete up to this index
	LagSeconds    float64   `json:"behindSeconds"` // age of the oldest change that is not in the archive
	SnapshotIndex uint64    `json:"snapshot"`      // index of the newest snapshot; 0: none is known
	SnapshotTime  time.Time `json:"snapshotTime"`
	Error         string    `json:"error,omitempty"` // error of the last attempt; empty after a success
	LastSuccess   time.Time `json:"since"`           // time of the last successful attempt

	// IgnoredObjects describes the objects that the cluster did not store, and IndexBeforeTruncation the index up to
	// which the archive was complete before its end was deleted. Both are from the last look at the archive.
	IgnoredObjects        string    `json:"ignored,omitempty"`
	IndexBeforeTruncation uint64    `json:"cut,omitempty"`
	AnomalyFirstSeen      time.Time `json:"found,omitzero"` // when one of the two was first seen

	// SupersededByIncarnation is a higher incarnation of the cluster that has written to the archive, or 0.
	SupersededByIncarnation uint64 `json:"supersededBy,omitempty"`
	// Rehearsal reports whether this peer belongs to a rehearsal, which only reads the archive.
	Rehearsal bool `json:"rehearsal,omitempty"`

	Backends []ArchiveBackend `json:"stores,omitempty"` // stores of the archive, if there are several

	SnapshotIntervalSeconds float64      `json:"snapshotSeconds"`  // time between two snapshots
	LastPrune               *PruneResult `json:"pruned,omitempty"` // last run of the retention, while this peer leads

	Audit *AuditArchiveStatus `json:"audit,omitempty"` // this peer's own audit log; nil until the first unseal
}

// ArchiveBackend describes one of several stores of an archive. A store lags if it lacks objects that
// others have, or fails.
type ArchiveBackend struct {
	Name           string    `json:"name"`              // address without options
	LaggingSince   time.Time `json:"since,omitzero"`    // time since which it lags; zero if it does not
	MissingObjects int       `json:"objects,omitempty"` // number of missing objects at the last comparison
	MissingBytes   int64     `json:"bytes,omitempty"`   // their size
	Error          string    `json:"error,omitempty"`   // last error, if there was one since then
}

// AuditArchiveStatus describes the copies of a peer's audit log in the archive.
type AuditArchiveStatus struct {
	PendingFiles int       `json:"waiting"`         // number of closed files that are not in the archive yet
	Error        string    `json:"error,omitempty"` // error of the last attempt; empty after a success
	LastSuccess  time.Time `json:"since"`           // time of the last successful attempt
}
