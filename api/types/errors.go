package types

import "github.com/spike-ha/spike-ha/secret"

// ErrorResponse is the body of the response to a native request that failed.
type ErrorResponse struct {
	Code           secret.Code    `json:"code"`
	Message        string         `json:"message"`
	Reason         string         `json:"reason,omitempty"`
	CurrentVersion secret.Version `json:"currentVersion,omitempty"` // newest version, for a conflict
	// ReadableVersions lists the versions that can still be read by number, if the newest one is deleted.
	ReadableVersions []secret.Version `json:"readableVersions,omitempty"`
	// FailedOperation is the number of the operation that made a transaction fail, from 1.
	FailedOperation int `json:"operation,omitempty"`
	// NeverTakesEffect is set in responses to attempts with WriteIDRetrySuffix. It means that no attempt of the
	// change ever takes effect, not even one still in flight.
	NeverTakesEffect bool   `json:"settled,omitempty"`
	RequestID        string `json:"requestId,omitempty"`
}

// ReasonSVIDExpired means that the SVID with which the connection was made has ended. The peer has
// decided nothing, and responds on a connection with a newer SVID.
const ReasonSVIDExpired = "svid_ended"
