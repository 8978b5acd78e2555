package types

import "time"

// RouteAuditSearch searches the audit logs of all peers.
const RouteAuditSearch = "/v1/sys/audit/search"

// AuditSearchRequest selects audit records. Path and Identity may be empty, but not both.
type AuditSearchRequest struct {
	Path     string    `json:"path,omitempty"`     // of a secret, or of a folder above secrets
	Identity string    `json:"identity,omitempty"` // SPIFFE id of the caller
	Since    time.Time `json:"since"`
	Until    time.Time `json:"until,omitzero"` // missing: now
	// Next is the field of this name in the previous response. It continues that search.
	Next string `json:"next,omitempty"`
}

// AuditSearchResponse is one page of the result. The pages of a search are in the order of time, as far
// as the clocks of the peers agree.
type AuditSearchResponse struct {
	Records []AuditRecord `json:"records"`
	// Next is an opaque cursor that continues the search. It is missing on the last page. A page before
	// the last may have no records.
	Next string `json:"next,omitempty"`
	// NamesHidden reports whether the caller may not know the names of secrets: see AuditRecord.Name.
	NamesHidden bool `json:"namesHidden,omitempty"`
	// Gaps are the parts of the logs that were not searched.
	Gaps []AuditGap `json:"gaps,omitempty"`
}

// AuditRecord is a record in the audit log of a peer. Path and the names of policies are keyed
// hashes, unless the peers write them in the clear. Name is the path of a secret, for callers that may
// list all secrets.
type AuditRecord struct {
	Seq          uint64    `json:"seq"`
	Time         time.Time `json:"time"`
	Peer         string    `json:"peer"`
	Request      string    `json:"request,omitempty"` // id of the request
	Caller       string    `json:"caller,omitempty"`  // SPIFFE id
	Login        string    `json:"login,omitempty"`   // of a session: its rule, and the person or CI run
	Op           string    `json:"op"`
	Phase        string    `json:"phase,omitempty"`
	Path         string    `json:"path,omitempty"`
	Name         string    `json:"name,omitempty"`
	Tenant       string    `json:"tenant,omitempty"`       // at an S3 gateway: tenant of the caller
	BucketTenant string    `json:"bucketTenant,omitempty"` // at an S3 gateway: tenant of the bucket
	Decision     string    `json:"decision,omitempty"`
	AllowedBy    string    `json:"by,omitempty"` // role or policy that allowed it
	Result       string    `json:"result,omitempty"`
	Version      uint64    `json:"version,omitempty"`
	Index        uint64    `json:"index,omitempty"`
	Detail       string    `json:"detail,omitempty"`
	DenialCount  uint64    `json:"count,omitempty"`   // refused requests of a series, which have no record each
	IsSuspect    bool      `json:"suspect,omitempty"` // at an S3 gateway: this part of the log was tampered with
}

// AuditGap is a part of a peer's log that a search could not read.
type AuditGap struct {
	Peer   string `json:"peer"`   // empty if the gap is in the logs of all peers
	Reason string `json:"reason"` // one of the constants below
	// First and Last are the numbers of the records, if they are known.
	First uint64 `json:"first,omitempty"`
	Last  uint64 `json:"last,omitempty"`
	// From and Until bound the times of the records, if they are known.
	From  time.Time `json:"from,omitzero"`
	Until time.Time `json:"until,omitzero"`
}

// Reasons of an AuditGap. The first four also mean that the archive lacks the records.
const (
	GapPeerUnreachable   = "silent"      // the peer did not answer
	GapPeerRemoved       = "removed"     // the peer is not a member any more
	GapFilesMoved        = "moved"       // the files are not in the peer's directory any more
	GapLost              = "lost"        // the peer found its log cut or absent when it started
	GapDamaged           = "damaged"     // a file in the peer's directory is damaged
	GapArchiveUnreadable = "archive"     // the archive, or an object in it, could not be read
	GapAnchorUnconfirmed = "unconfirmed" // the peer has not compared its log with the anchor yet
	GapBeforeRestore     = "restored"    // the logs from before a restore are known only from the archive
	GapNameUndecryptable = "name"        // the name in a record could not be decrypted
	GapUnarchived        = "unarchived"  // only an S3 gateway that was not asked has these records
	GapNoGateway         = "no-gateway"  // no S3 gateway has answered
)
