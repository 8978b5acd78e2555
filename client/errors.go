package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// ReasonNoSuchHost means that no peer was asked, because its name does not resolve.
const ReasonNoSuchHost = "no_such_host"

// errNotSent marks attempts that ended before anything was sent.
var errNotSent = errors.New("no connection")

// responseError returns the error of a response. The end of a connection's SVID is no denial for the caller,
// whose SVID has usually been renewed since: the next attempt makes a new connection.
func (c *Client) responseError(status int, body []byte) *secret.Error {
	e := decodeError(status, body)
	if e.Reason == types.ReasonSVIDExpired {
		c.http.CloseIdleConnections() // they may have been made with the same SVID
		e.Code = secret.CodeUnavailable
	}
	return e
}

// decodeError returns the error that the body of a response describes.
func decodeError(status int, body []byte) *secret.Error {
	var native types.ErrorResponse
	if json.Unmarshal(body, &native) == nil && native.Code != "" {
		return &secret.Error{
			Code:                  native.Code,
			Message:               native.Message,
			Reason:                native.Reason,
			Current:               native.CurrentVersion,
			ReadableVersions:      native.ReadableVersions,
			FailedOperationNumber: native.FailedOperation,
			IsFinalRefusal:        native.NeverTakesEffect,
		}
	}
	var spikeError struct{ Err, Reason string }
	if json.Unmarshal(body, &spikeError) == nil {
		if code, ok := spikeErrorCodes[spikeError.Err]; ok {
			return &secret.Error{
				Code:    code,
				Message: "the peer responded with the error " + spikeError.Err,
				Reason:  spikeError.Reason,
			}
		}
	}
	return &secret.Error{
		Code:    secret.CodeInternal,
		Message: fmt.Sprintf("the peer responded with HTTP status %d", status),
	}
}

// transportError returns the error for an attempt that got no response.
func transportError(peer string, err error) error {
	var name *net.DNSError
	if errors.As(err, &name) { // orchestrators may register the name later
		return &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "the name of the peer " + peer + " does not resolve",
			Reason:  ReasonNoSuchHost,
			Cause:   err,
		}
	}
	return &secret.Error{Code: secret.CodeUnavailable, Message: "the peer " + peer + " does not respond", Cause: err}
}

// unavailableError returns the error for a call that no peer answered. If err already has a code, it is
// returned unchanged.
func unavailableError(err error) error {
	var e *secret.Error
	if errors.As(err, &e) {
		return err
	}
	return &secret.Error{Code: secret.CodeUnavailable, Message: "no peer of the cluster responded", Cause: err}
}

func outcomeUnknownError(cause error) error {
	return &secret.Error{
		Code:    secret.CodeOutcomeUnknown,
		Message: "the outcome is unknown: the change may or may not have been made; read before writing again",
		Cause:   cause,
	}
}

// isDefiniteRejection reports whether a refusal holds for all attempts of a change.
func isDefiniteRejection(err error) bool {
	var e *secret.Error
	return errors.As(err, &e) && e.IsFinalRefusal
}

// isWriteIDExpired reports whether the cluster has forgotten the write id. Then no retry can find out
// whether the change was made.
func isWriteIDExpired(err error) bool {
	var e *secret.Error
	return errors.As(err, &e) && e.Reason == secret.ReasonWriteIDExpired
}

func undecodableResponseError() error {
	return secret.Errorf(secret.CodeInternal,
		"cannot decode the peer's response; check that client and peers run compatible versions")
}
