package types

import "github.com/spike-ha/spike-ha/secret"

// Failure is the body of the answer to a native request that failed.
type Failure struct {
	Code    secret.Code    `json:"code"`
	Message string         `json:"message"`
	Reason  string         `json:"reason,omitempty"`
	Current secret.Version `json:"currentVersion,omitempty"` // newest version, for a conflict
	// Readable lists the versions that can still be read by number, if the newest one is deleted.
	Readable []secret.Version `json:"readableVersions,omitempty"`
	// Operation is the number of the operation that made a transaction fail, from 1.
	Operation int `json:"operation,omitempty"`
	// Settled is set in answers to attempts with WriteIDRetry. It means that no attempt of the
	// change ever takes effect, not even one still in flight.
	Settled bool   `json:"settled,omitempty"`
	Request string `json:"requestId,omitempty"`
}

// ReasonSVIDEnded means that the SVID with which the connection was made has ended. The peer has
// decided nothing, and answers on a connection with a newer SVID.
const ReasonSVIDEnded = "svid_ended"
