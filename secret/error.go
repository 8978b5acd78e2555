package secret

import (
	"errors"
	"fmt"
	"log/slog"
)

// Code classifies an error. The API maps each code to an HTTP status.
type Code string

// The codes. CodeUnavailable means "certainly not done: retry, or ask another peer".
// CodeOutcomeUnknown means "may or may not have been done".
const (
	CodeInvalid        Code = "invalid"       // the request can never succeed in this form
	CodeTooLarge       Code = "too_large"     // a size limit was exceeded
	CodeDenied         Code = "denied"        // the caller may not do this
	CodeNotFound       Code = "not_found"     // no such secret, version or policy
	CodeConflict       Code = "conflict"      // compare-and-set failed: the version has changed
	CodeSealed         Code = "sealed"        // this peer has no keys
	CodeUnavailable    Code = "unavailable"   // no leader, no quorum, not ready
	CodeOverloaded     Code = "overloaded"    // refused early because of load; retry later
	CodeOutcomeUnknown Code = "unknown"       // outcome unknown: read before writing again
	CodeWriteIDExpired Code = "expired"       // write id too old: this attempt did nothing; earlier ones may have
	CodeStateFull      Code = "full"          // the cluster's state has reached its limit
	CodeDecryptFailed  Code = "not_decrypted" // the caller's ciphertext could not be decrypted
	// CodeIdempotencyIndexRequired: an idempotency key was sent without the index that makes retries with it safe.
	CodeIdempotencyIndexRequired Code = "index_required"
	// CodeForeignIndexToken: the index token was not made by this cluster in its current form.
	CodeForeignIndexToken Code = "foreign_token"
	// CodeWatchIndexCompacted: the cluster no longer keeps the changes after the index of a watch.
	CodeWatchIndexCompacted Code = "forgotten"
	CodeInternal            Code = "internal" // a defect or damaged data
)

// ReasonWriteIDExpired is the reason of a CodeOutcomeUnknown that no retry resolves: the cluster has
// forgotten the write id.
const ReasonWriteIDExpired = "write_id_expired"

// ReasonDeleted is the reason of a CodeNotFound if the newest version of the secret is deleted.
const ReasonDeleted = "deleted"

// ReasonVersionRequired is the reason of a CodeInvalid for a put that does not name the version that
// it follows, to a secret that requires it.
const ReasonVersionRequired = "version_required"

// Error is a failure with its code. Its text is shown to callers. It never contains a value, a
// key, or a name that belongs to another caller.
type Error struct {
	Code    Code
	Subject string // argument or object that the error is about: "path", "policy", …
	Message string
	// Reason is a fixed word for programs. It distinguishes several causes of one code.
	Reason string
	// Current is the newest version of the secret. It is set for CodeConflict.
	Current Version
	// ReadableVersions lists the versions that can still be read by number. It is set with ReasonDeleted.
	ReadableVersions []Version
	// FailedOperationNumber is the number of the operation that made a transaction fail, from 1. It is 0 if no
	// single operation did.
	FailedOperationNumber int
	// IsFinalRefusal reports whether the refusal holds for every attempt of the change, including attempts
	// still in flight.
	IsFinalRefusal bool
	Cause          error
}

func (e *Error) Error() string {
	if e.Subject == "" {
		return e.Message
	}
	return e.Subject + ": " + e.Message
}

func (e *Error) Unwrap() error { return e.Cause }

// LogValue returns the text for logs. It includes the cause, which callers never see.
func (e *Error) LogValue() slog.Value {
	if e.Cause == nil {
		return slog.StringValue(e.Error())
	}
	return slog.StringValue(e.Error() + ": " + e.Cause.Error())
}

// InternalCause returns the cause of err if it has one, and otherwise err. Callers never see the
// cause; operators of this peer may.
func InternalCause(err error) error {
	var e *Error
	if errors.As(err, &e) && e.Cause != nil {
		return e.Cause
	}
	return err
}

// Errorf returns an Error without a subject.
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// Invalid returns a CodeInvalid error about the argument named subject.
func Invalid(subject, message string) *Error {
	return &Error{Code: CodeInvalid, Subject: subject, Message: message}
}

// CodeOf returns the code of err: CodeInternal if err has no code, "" if err is nil.
func CodeOf(err error) Code {
	if err == nil {
		return ""
	}
	var e *Error
	if errors.As(err, &e) {
		return e.Code
	}
	return CodeInternal
}
