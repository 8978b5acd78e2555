package audit

import (
	"crypto/sha256"
	"encoding/hex"
	"time"
)

// FormatVersion is the version of the record format; Verify refuses newer ones.
const FormatVersion = 1

// Phases of an operation in the log.
const (
	PhaseDecision = "decision" // a read or a refusal, which has only one record
	PhaseIntent   = "intent"   // recorded before a change is proposed
	PhaseOutcome  = "outcome"  // result of the change, with its Raft index
	// PhaseOutcomePending says that the caller was told "unknown". The outcome follows when the peer knows it.
	PhaseOutcomePending = "pending"
	// PhaseDenialSeriesStart marks a refusal that opens a series. The caller's next refusals get no records. One
	// record of PhaseDenialSeriesEnd ends the series, with the same RequestID and the Count of all. If it is
	// missing, the series is still open, or a crash lost the count.
	PhaseDenialSeriesStart = "series"
	PhaseDenialSeriesEnd   = "counted"
)

// Decisions about a request.
const (
	DecisionAllow  = "allow"
	DecisionDeny   = "deny"   // this caller may not do it
	DecisionRefuse = "refuse" // not for lack of rights: the peer is sealed or not ready, or the request is invalid
	// DecisionOutcomeUnknown means that the change may have been made. Refuse is never recorded for such a change.
	DecisionOutcomeUnknown = "unknown"
)

// Operations of the log itself.
const (
	OpFileStart  = "audit.file"  // first record of each file
	OpChainBreak = "audit.break" // a new chain begins here; see Detail
	// OpDenialSeriesEnd ends a series of refusals; see PhaseDenialSeriesStart.
	OpDenialSeriesEnd = "audit.counted"
)

// Record is one line of the log. The Log sets Seq, Time, Peer and PrevHash.
type Record struct {
	Seq       uint64    `json:"seq"` // from 1, without gaps
	Time      time.Time `json:"time"`
	Peer      string    `json:"peer"`
	RequestID string    `json:"request,omitempty"` // id that the caller gets in the answer
	Caller    string    `json:"caller,omitempty"`  // SPIFFE id
	Login     string    `json:"login,omitempty"`   // of a session: its rule, and the person or CI run
	Op        string    `json:"op"`                // "secret.get", "policy.put", …
	Phase     string    `json:"phase,omitempty"`
	// "hmac:…", or clear if configured; absent while sealed.
	Path string `json:"path,omitempty"`
	// EncryptedPath is the encrypted path of a secret, beside a hashed Path. A search decrypts it.
	EncryptedPath string `json:"name,omitempty"`
	Tenant        string `json:"tenant,omitempty"`       // at an S3 gateway: tenant of the caller
	BucketTenant  string `json:"bucketTenant,omitempty"` // at an S3 gateway: tenant of the bucket
	Decision      string `json:"decision,omitempty"`
	GrantedBy     string `json:"by,omitempty"`      // role or hashed policy that allowed it
	Result        string `json:"result,omitempty"`  // outcome: "ok" or an error code
	Version       uint64 `json:"version,omitempty"` // outcome of a write: the new version
	// Raft index of the view used for the decision, or of the change.
	RaftIndex         uint64 `json:"index,omitempty"`
	Detail            string `json:"detail,omitempty"` // more about the operation
	SeriesDenialCount uint64 `json:"count,omitempty"`  // refusals in a series, the opening one included
	// The write id of a change; only its first intent has it. Package outcomes finds the outcome by it.
	WriteID       string `json:"write,omitempty"`
	FormatVersion int    `json:"format,omitempty"` // only in the first record of a file
	PrevHash      string `json:"prev"`             // hex SHA-256 of the previous line, without its newline
}

// IsDenialSeries reports whether r opens or ends a series.
func (r *Record) IsDenialSeries() bool {
	return r.Phase == PhaseDenialSeriesStart || r.Phase == PhaseDenialSeriesEnd
}

// ChainAnchor is a point of a chain: the number of records, and the hash of the last one.
type ChainAnchor struct {
	RecordCount uint64
	HeadHash    [sha256.Size]byte
}

// String returns "count:head", the form that commands read and print.
func (a ChainAnchor) String() string {
	return formatUint(a.RecordCount) + ":" + hex.EncodeToString(a.HeadHash[:])
}

// MarshalText implements encoding.TextMarshaler, with the form of String.
func (a ChainAnchor) MarshalText() ([]byte, error) { return []byte(a.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (a *ChainAnchor) UnmarshalText(text []byte) (err error) {
	*a, err = ParseAnchor(string(text))
	return err
}
