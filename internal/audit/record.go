package audit

import (
	"crypto/sha256"
	"encoding/hex"
	"time"
)

// Format is the version of the record format; Verify refuses newer ones.
const Format = 1

// Phases of an operation in the log.
const (
	PhaseDecision = "decision" // a read or a refusal, which has only one record
	PhaseIntent   = "intent"   // recorded before a change is proposed
	PhaseOutcome  = "outcome"  // result of the change, with its Raft index
	// PhasePending says that the caller was told "unknown". The outcome follows when the peer knows it.
	PhasePending = "pending"
	// PhaseSeries marks a refusal that opens a series. The caller's next refusals get no records. One
	// record of PhaseCounted ends the series, with the same Request and the Count of all. If it is
	// missing, the series is still open, or a crash lost the count.
	PhaseSeries  = "series"
	PhaseCounted = "counted"
)

// Decisions about a request.
const (
	Allow  = "allow"
	Deny   = "deny"   // this caller may not do it
	Refuse = "refuse" // not for lack of rights: the peer is sealed or not ready, or the request is invalid
	// Unknown means that the change may have been made. Refuse is never recorded for such a change.
	Unknown = "unknown"
)

// Operations of the log itself.
const (
	OpFile  = "audit.file"  // first record of each file
	OpBreak = "audit.break" // a new chain begins here; see Detail
	// OpCounted ends a series of refusals; see PhaseSeries.
	OpCounted = "audit.counted"
)

// Record is one line of the log. The Log sets Seq, Time, Peer and Prev.
type Record struct {
	Seq     uint64    `json:"seq"` // from 1, without gaps
	Time    time.Time `json:"time"`
	Peer    string    `json:"peer"`
	Request string    `json:"request,omitempty"` // id that the caller gets in the answer
	Caller  string    `json:"caller,omitempty"`  // SPIFFE id
	Op      string    `json:"op"`                // "secret.get", "policy.put", …
	Phase   string    `json:"phase,omitempty"`
	// "hmac:…", or clear if configured; absent while sealed.
	Path string `json:"path,omitempty"`
	// Name is the encrypted path of a secret, beside a hashed Path. A search decrypts it.
	Name     string `json:"name,omitempty"`
	Decision string `json:"decision,omitempty"`
	By       string `json:"by,omitempty"`      // role or hashed policy that allowed it
	Result   string `json:"result,omitempty"`  // outcome: "ok" or an error code
	Version  uint64 `json:"version,omitempty"` // outcome of a write: the new version
	// Raft index of the view used for the decision, or of the change.
	Index  uint64 `json:"index,omitempty"`
	Detail string `json:"detail,omitempty"` // more about the operation
	Count  uint64 `json:"count,omitempty"`  // refusals in a series, the opening one included
	// The write id of a change; only its first intent has it. Package outcomes finds the outcome by it.
	Write  string `json:"write,omitempty"`
	Format int    `json:"format,omitempty"` // only in the first record of a file
	Prev   string `json:"prev"`             // hex SHA-256 of the previous line, without its newline
}

// IsSeries reports whether r opens or ends a series.
func (r *Record) IsSeries() bool { return r.Phase == PhaseSeries || r.Phase == PhaseCounted }

// Anchor is a point of a chain: the number of records, and the hash of the last one.
type Anchor struct {
	Count uint64
	Head  [sha256.Size]byte
}

// String returns "count:head", the form that commands read and print.
func (a Anchor) String() string { return uitoa(a.Count) + ":" + hex.EncodeToString(a.Head[:]) }
