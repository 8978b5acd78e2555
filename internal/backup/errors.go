package backup

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// translateArchiveError returns the error that callers get for a fault of an archive, or of reading it.
func translateArchiveError(err error) error {
	var known *secret.Error
	var gap *snapshot.LogGapError
	conflict := func(reason, message string) error {
		return &secret.Error{
			Code:    secret.CodeConflict,
			Subject: "archive",
			Message: message + "; nothing was changed",
			Reason:  reason,
			Cause:   err,
		}
	}
	switch {
	case err == nil, errors.As(err, &known):
		return err
	case errors.Is(err, snapshot.ErrNoSnapshot), errors.Is(err, snapshot.ErrNoKeyring):
		return conflict("archive_nothing", err.Error())
	case errors.Is(err, snapshot.ErrUnreliableTimes):
		return conflict("archive_times", err.Error())
	case errors.As(err, new(*snapshot.IncarnationForkError)):
		return conflict("archive_fork", err.Error()+"; choose one with --incarnation")
	case errors.As(err, &gap):
		return conflict("archive_gap", err.Error())
	case errors.Is(err, errUndecryptableRecord):
		return conflict("archive_keys",
			"a record in the archived state is encrypted with a key that this cluster no longer has")
	case errors.Is(err, snapshot.ErrHeaderMismatch):
		return conflict("archive_foreign", err.Error())
	case errors.Is(err, snapshot.ErrCorrupt), errors.Is(err, snapshot.ErrFormat), errors.Is(err, snapshot.ErrNotFound),
		errors.Is(err, fsm.ErrCorruptSnapshot), errors.As(err, new(*fsm.UnknownLevelError)):
		return conflict("archive_damaged", err.Error())
	case errors.Is(err, seal.ErrSealed):
		return replica.TranslateSealError(err)
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return restoreAbortedError(err)
	}
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Subject: "archive",
		Message: "the archive cannot be read now; nothing was changed",
		Reason:  "archive_unreadable",
		Cause:   err,
	}
}
