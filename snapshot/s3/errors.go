package s3

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"

	"github.com/spike-ha/spike-ha/snapshot"
)

// deniedError is a refusal because of missing rights.
type deniedError struct{ code string }

func (e deniedError) Error() string { return fmt.Sprintf("%v (%s)", snapshot.ErrForbidden, e.code) }
func (e deniedError) Unwrap() error { return snapshot.ErrForbidden }

// isAccessDenied reports whether the backend knows the credentials but does not allow this request.
func isAccessDenied(err error) bool {
	var d deniedError
	return errors.As(err, &d) && (d.code == "AccessDenied" || d.code == "AllAccessDisabled" || d.code == "Forbidden")
}

// isObjectLockError reports whether the backend refused because of an object lock and said so, as AWS does.
func isObjectLockError(err error) bool {
	var api smithy.APIError
	return errors.As(err, &api) && strings.Contains(strings.ToLower(api.ErrorMessage()), "object lock")
}

// isNotImplemented reports whether the backend does not support the request.
func isNotImplemented(err error) bool {
	var api smithy.APIError
	var response *awshttp.ResponseError
	return errors.As(err, &api) && api.ErrorCode() == "NotImplemented" ||
		errors.As(err, &response) && response.HTTPStatusCode() == http.StatusNotImplemented
}

// translateError translates an error of the SDK into one of package snapshot.
func (b *Bucket) translateError(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, context.Cause(ctx))
	}
	var api smithy.APIError
	code := ""
	if errors.As(err, &api) {
		code = api.ErrorCode()
	}
	status := 0
	var response *awshttp.ResponseError
	if errors.As(err, &response) {
		status = response.HTTPStatusCode()
	}
	var missing *types.NoSuchKey
	switch {
	case code == "NoSuchBucket":
		return fmt.Errorf("%w: there is no bucket %s", snapshot.ErrForbidden, b.url)
	case errors.As(err, &missing), code == "NotFound", code == "NoSuchKey", status == http.StatusNotFound:
		return snapshot.ErrNotFound
	case code == "PreconditionFailed", status == http.StatusPreconditionFailed:
		return snapshot.ErrExists
	case code == "RequestTimeTooSkewed":
		return fmt.Errorf("%w: the clock skew between the storage backend and this machine is too large",
			snapshot.ErrForbidden)
	case isNotImplemented(err):
		return fmt.Errorf(
			"%w: the storage backend does not implement this request; try conditional=false in the bucket's address",
			snapshot.ErrForbidden)
	case status == http.StatusForbidden, status == http.StatusUnauthorized,
		strings.Contains(err.Error(), "failed to refresh cached credentials"),
		strings.Contains(err.Error(), "get credentials"):
		if code == "" {
			code = "no credentials"
		}
		return deniedError{code}
	}
	return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, err)
}
