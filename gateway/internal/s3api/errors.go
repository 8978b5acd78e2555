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
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/secret"
)

var (
	errDenied           = s3err.GetAPIError(s3err.ErrAccessDenied)
	errInternal         = s3err.GetAPIError(s3err.ErrInternalError)
	errMalformedXML     = s3err.GetAPIError(s3err.ErrMalformedXML)
	errNexusUnavailable = slowDown("The gateway cannot use its Nexus cluster.")
	errRequestTimeout   = badRequest("RequestTimeout",
		"The request arrived too slowly. Send at least 1 KiB a second, with no pause of 30 seconds. "+
			"Nothing was changed.")
)

func badRequest(code, message string) s3err.APIError {
	return s3err.APIError{Code: code, Description: message, HTTPStatusCode: http.StatusBadRequest}
}

func notFound(code, message string) s3err.APIError {
	return s3err.APIError{Code: code, Description: message, HTTPStatusCode: http.StatusNotFound}
}

func accessDenied(message string) s3err.APIError {
	return s3err.APIError{Code: "AccessDenied", Description: message, HTTPStatusCode: http.StatusForbidden}
}

// slowDown is the response after which all clients retry.
func slowDown(message string) s3err.APIError {
	return s3err.APIError{
		Code:           "SlowDown",
		Description:    message + " Nothing was changed.",
		HTTPStatusCode: http.StatusServiceUnavailable,
	}
}

// s3ErrorTable is the only table of errors. The first row that fits decides.
var s3ErrorTable = []struct {
	cause    error
	response s3err.S3Error
}{
	{catalog.ErrOutcomeUnknown, errInternal},
	{catalog.ErrUnavailable, slowDown("The gateway's catalog database is not responding.")},
	{catalog.ErrNoBucket, s3err.GetAPIError(s3err.ErrNoSuchBucket)},
	{catalog.ErrBucketNotEmpty, s3err.GetAPIError(s3err.ErrBucketNotEmpty)},
	{catalog.ErrTooManyBuckets, badRequest("TooManyBuckets", "A tenant can have 10,000 buckets; delete one first.")},
	{catalog.ErrNoObject, s3err.GetAPIError(s3err.ErrNoSuchKey)},
	{catalog.ErrNoVersion, s3err.GetAPIError(s3err.ErrNoSuchVersion)},
	{catalog.ErrInvalidVersionID, s3err.GetInvalidArgumentErr(s3err.InvalidArgVersionId, "")},
	{catalog.ErrObjectLocked, s3err.GetAPIError(s3err.ErrObjectLocked)},
	{catalog.ErrNoUpload, s3err.GetAPIError(s3err.ErrNoSuchUpload)},
	{catalog.ErrBlobChanged, slowDown("The object was changed concurrently.")},
	{catalog.ErrTooFewCopies, slowDown("The backend stores changed during the upload, or the upload took too long.")},
	{
		catalog.ErrTooFewBackends,
		slowDown("Too few backend stores match the storage class and the region lock; an operator has to add one."),
	},
	{spool.ErrFull, slowDown("Too many uploads of this tenant are in progress.")},
	{blob.ErrTooFewCopies, slowDown("Too few backend stores accepted a copy of the object.")},
	{blob.ErrLost, s3err.APIError{
		Code: "ObjectLost",
		Description: "Every copy of a part of the object is missing or altered. " +
			"Upload the object again, or delete it.",
		HTTPStatusCode: http.StatusGone,
	}},
	{blob.ErrNoGoodCopy, slowDown("No backend store returned an intact copy of the object.")},
	{blob.ErrBodyTooLong, s3err.GetAPIError(s3err.ErrContentLengthMismatch)},
	{io.ErrUnexpectedEOF, s3err.GetAPIError(s3err.ErrIncompleteBody)},
	{
		placement.ErrUnknownClass,
		badRequest("InvalidStorageClass", "The storage classes here are STANDARD, STANDARD_IA and ONEZONE_IA."),
	},
	{authz.ErrUnknownAccessKey, errDenied},
	{authz.ErrInvalidSessionToken, s3err.GetAPIError(s3err.ErrInvalidToken)},
	{authz.ErrSessionExpired, badRequest("ExpiredToken", "The session has expired; get new credentials.")},
	{nexuscache.ErrStale, errNexusUnavailable},
}

func toS3Error(err error) s3err.S3Error {
	for _, row := range s3ErrorTable {
		if errors.Is(err, row.cause) {
			return row.response
		}
	}
	if response, ok := errors.AsType[s3err.S3Error](err); ok {
		return response
	}
	if _, ok := errors.AsType[*secret.Error](err); ok {
		return errNexusUnavailable
	}
	return errInternal
}

// translateError turns the error of an operation into one of S3. Each operation defers it.
func (o *handler) translateError(err *error) {
	if *err == nil {
		return
	}
	response := toS3Error(*err)
	if base := response.BaseError(); base == errInternal || base == errNexusUnavailable {
		o.Log.Error("the gateway failed to serve a client's S3 request", "error", *err)
	}
	*err = response
}
