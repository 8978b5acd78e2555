package s3api

import (
	"errors"
	"io"
	"net/http"

	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/nexuscache"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

var (
	errDenied   = s3err.GetAPIError(s3err.ErrAccessDenied)
	errInternal = s3err.GetAPIError(s3err.ErrInternalError)
	errNexus    = slowDown("The gateway cannot use its Nexus cluster.")
)

func badRequest(code, message string) s3err.APIError {
	return s3err.APIError{Code: code, Description: message, HTTPStatusCode: http.StatusBadRequest}
}

func denied(why string) s3err.APIError {
	return s3err.APIError{Code: "AccessDenied", Description: why, HTTPStatusCode: http.StatusForbidden}
}

// slowDown is the answer after which all clients retry.
func slowDown(why string) s3err.APIError {
	return s3err.APIError{Code: "SlowDown", Description: why + " Nothing was changed.", HTTPStatusCode: http.StatusServiceUnavailable}
}

// answers is the only table of errors. The first row that fits decides.
var answers = []struct {
	cause  error
	answer s3err.S3Error
}{
	{catalog.ErrUnknown, errInternal},
	{catalog.ErrUnavailable, slowDown("The catalogue's database does not answer.")},
	{catalog.ErrNoBucket, s3err.GetAPIError(s3err.ErrNoSuchBucket)},
	{catalog.ErrNotEmpty, s3err.GetAPIError(s3err.ErrBucketNotEmpty)},
	{catalog.ErrBucketExists, s3err.GetAPIError(s3err.ErrBucketAlreadyExists)},
	{catalog.ErrNoObject, s3err.GetAPIError(s3err.ErrNoSuchKey)},
	{catalog.ErrNoVersion, s3err.GetAPIError(s3err.ErrNoSuchVersion)},
	{catalog.ErrVersionID, s3err.GetInvalidArgumentErr(s3err.InvalidArgVersionId, "")},
	{catalog.ErrLocked, s3err.GetAPIError(s3err.ErrObjectLocked)},
	{catalog.ErrNoUpload, s3err.GetAPIError(s3err.ErrNoSuchUpload)},
	{catalog.ErrNoBlob, slowDown("The object has changed meanwhile.")},
	{catalog.ErrCopies, slowDown("The stores have changed meanwhile, or the upload took too long.")},
	{catalog.ErrNoPlace, slowDown("Too few stores fit the storage class and the region lock; an operator has to add one.")},
	{blob.ErrBusy, slowDown("Too many uploads are under way.")},
	{blob.ErrTooFew, slowDown("Too few stores took a copy.")},
	{blob.ErrNoCopy, slowDown("No store returned a good copy.")},
	{blob.ErrTooLong, s3err.GetAPIError(s3err.ErrContentLengthMismatch)},
	{io.ErrUnexpectedEOF, s3err.GetAPIError(s3err.ErrIncompleteBody)},
	{placement.ErrClass, badRequest("InvalidStorageClass", "The storage classes here are STANDARD, STANDARD_IA and ONEZONE_IA.")},
	{authz.ErrNoKey, errDenied},
	{authz.ErrToken, s3err.GetAPIError(s3err.ErrInvalidToken)},
	{authz.ErrExpired, badRequest("ExpiredToken", "The session has ended; get new credentials.")},
	{nexuscache.ErrStale, errNexus},
	{nexuscache.ErrRevoked, denied("The key of this bucket was deleted or replaced in the Nexus cluster.")},
}

func toS3(err error) s3err.S3Error {
	for _, row := range answers {
		if errors.Is(err, row.cause) {
			return row.answer
		}
	}
	if answer, ok := errors.AsType[s3err.S3Error](err); ok {
		return answer
	}
	if _, ok := errors.AsType[*secret.Error](err); ok {
		return errNexus
	}
	return errInternal
}

// translate turns the error of an operation into one of S3. Each operation defers it.
func (o *operations) translate(err *error) {
	if *err == nil {
		return
	}
	answer := toS3(*err)
	if base := answer.BaseError(); base == errInternal || base == errNexus {
		o.Log.Error("a request failed", "error", *err)
	}
	*err = answer
}
