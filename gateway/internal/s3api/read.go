package s3api

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// existingObject returns the version that the call is about, unless that is a delete marker.
func (c *authorizedRequest) existingObject() (catalog.Object, error) {
	o, err := c.loadObjectOnce()
	if err != nil {
		return o, err
	}
	headers := &c.httpCtx.Response.Header
	if o.IsDeleteMarker {
		headers.Set("x-amz-delete-marker", "true")
		if c.versionID == "" {
			return o, catalog.ErrNoObject
		}
		headers.SetLastModified(o.Modified)
		return o, s3err.GetAPIError(s3err.ErrMethodNotAllowed)
	}
	return o, nil
}

// objectIfPreconditionsMet is existingObject for a version that must meet the conditions of a read.
func (c *authorizedRequest) objectIfPreconditionsMet(preconditions backend.PreConditions) (catalog.Object, error) {
	o, err := c.existingObject()
	if err != nil {
		return o, err
	}
	preconditions.IfMatch = resolveETagList(preconditions.IfMatch, &o)
	preconditions.IfNoneMatch = resolveETagList(preconditions.IfNoneMatch, &o)
	// Clients know the time in whole seconds, and an equal time means "not modified".
	if preconditions.IfUnmodeSince != nil {
		preconditions.IfUnmodeSince = new(preconditions.IfUnmodeSince.Add(time.Nanosecond))
	}
	err = backend.EvaluatePreconditions(o.ETag, o.Modified.Truncate(time.Second), preconditions)
	if err != nil && toS3Error(err).StatusCode() == http.StatusNotModified {
		c.httpCtx.Response.Header.Set("ETag", *quoteETag(o.ETag))
	}
	return o, err
}

// openObject returns some bytes of an object of the call's bucket.
func (c *authorizedRequest) openObject(o catalog.Object, offset, length int64) (io.ReadCloser, error) {
	content, err := c.Blobs.Read(c.ctx, blob.StoredBody{
		Folder:       blob.ObjectsFolder,
		BlobMetadata: c.Catalog,
		WrappingKey:  c.bucket.BlobWrappingKey,
		Segments:     o.Segments,
	}, offset, length)
	if err != nil {
		return nil, err
	}
	return revocableReader{content, c}, nil
}

// requestedRange returns the bytes that a request asks for.
func requestedRange(o catalog.Object, rangeHeader string, part *int32) (offset, length int64, partial bool, err error) {
	if part == nil {
		return backend.ParseObjectRange(o.Size, rangeHeader)
	}
	if count := int32(max(o.Meta.PartCount, 1)); *part > count {
		return 0, 0, false, s3err.GetInvalidPartNumberRangeErr(count, *part)
	}
	for _, s := range o.Segments {
		if number := int32(max(s.PartPosition, 1)); number < *part {
			offset += int64(s.Size)
		} else if number == *part {
			length += int64(s.Size)
		}
	}
	return offset, length, length > 0, nil
}

// GetObject returns an object, or a range of it. For a HEAD it returns no body.
func (o *handler) GetObject(ctx context.Context, in *s3.GetObjectInput) (_ *s3.GetObjectOutput, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "GetObject", *in.Bucket, *in.Key, aws.ToString(in.VersionId))
	if err != nil {
		return nil, err
	}
	object, err := c.objectIfPreconditionsMet(backend.PreConditions{
		IfMatch:       in.IfMatch,
		IfNoneMatch:   in.IfNoneMatch,
		IfModSince:    in.IfModifiedSince,
		IfUnmodeSince: in.IfUnmodifiedSince,
	})
	if err != nil {
		return nil, err
	}
	byteRange := aws.ToString(in.Range)
	if seen := c.header("if-range"); seen != "" && seen != *quoteETag(object.ETag) &&
		seen != object.Modified.UTC().Format(http.TimeFormat) {
		byteRange = "" // the client has the beginning of another object, so it needs all of this one
	}
	offset, length, partial, err := requestedRange(object, byteRange, in.PartNumber)
	if err != nil {
		return nil, err
	}
	out := c.newGetObjectOutput(object)
	if out.ContentLength = &length; partial {
		out.ContentRange = new(fmt.Sprintf("bytes %d-%d/%d", offset, offset+length-1, object.Size))
	}
	if in.PartNumber != nil {
		out.PartsCount = nilIfZero(int32(object.Meta.PartCount))
	}
	switch {
	case in.ChecksumMode != types.ChecksumModeEnabled:
	case in.PartNumber != nil && len(object.Meta.PartChecksums) > 0:
		setChecksum(out, partChecksum(object.Meta, int(*in.PartNumber)))
	case length == object.Size:
		setChecksum(out, object.Meta.Checksum)
	}
	if !c.httpCtx.IsHead() {
		if out.Body, err = c.openObject(object, offset, length); err != nil {
			return nil, err
		}
	}
	c.setStorageAndExpiryHeaders(object)
	return out, nil
}

func (c *authorizedRequest) newGetObjectOutput(o catalog.Object) *s3.GetObjectOutput {
	m := o.Meta
	out := &s3.GetObjectOutput{
		AcceptRanges:              new("bytes"),
		ETag:                      quoteETag(o.ETag),
		LastModified:              &o.Modified,
		VersionId:                 new(c.responseVersionID(o)),
		ContentType:               &m.ContentType,
		ContentEncoding:           &m.ContentEncoding,
		ContentDisposition:        &m.ContentDisposition,
		ContentLanguage:           &m.ContentLanguage,
		CacheControl:              &m.CacheControl,
		ExpiresString:             &m.Expires,
		WebsiteRedirectLocation:   &m.WebsiteRedirect,
		Metadata:                  m.UserMetadata,
		TagCount:                  nilIfZero(int32(len(m.Tags))),
		ObjectLockMode:            types.ObjectLockMode(m.Retention.Mode),
		ObjectLockRetainUntilDate: nilIfZero(m.Retention.Until),
	}
	if m.LegalHold != nil {
		out.ObjectLockLegalHoldStatus = map[bool]types.ObjectLockLegalHoldStatus{true: "ON", false: "OFF"}[*m.LegalHold]
	}
	return out
}

// HeadObject is GetObject in the types of a HEAD.
func (o *handler) HeadObject(ctx context.Context, in *s3.HeadObjectInput) (*s3.HeadObjectOutput, error) {
	g, err := o.GetObject(ctx, &s3.GetObjectInput{
		Bucket:            in.Bucket,
		Key:               in.Key,
		VersionId:         in.VersionId,
		Range:             in.Range,
		PartNumber:        in.PartNumber,
		ChecksumMode:      in.ChecksumMode,
		IfMatch:           in.IfMatch,
		IfNoneMatch:       in.IfNoneMatch,
		IfModifiedSince:   in.IfModifiedSince,
		IfUnmodifiedSince: in.IfUnmodifiedSince,
	})
	if err != nil {
		return nil, err
	}
	out := &s3.HeadObjectOutput{
		AcceptRanges:              g.AcceptRanges,
		ETag:                      g.ETag,
		LastModified:              g.LastModified,
		VersionId:                 g.VersionId,
		ContentType:               g.ContentType,
		ContentEncoding:           g.ContentEncoding,
		ContentDisposition:        g.ContentDisposition,
		ContentLanguage:           g.ContentLanguage,
		CacheControl:              g.CacheControl,
		ExpiresString:             g.ExpiresString,
		WebsiteRedirectLocation:   g.WebsiteRedirectLocation,
		Metadata:                  g.Metadata,
		TagCount:                  g.TagCount,
		ContentLength:             g.ContentLength,
		ContentRange:              g.ContentRange,
		PartsCount:                g.PartsCount,
		ObjectLockMode:            g.ObjectLockMode,
		ObjectLockRetainUntilDate: g.ObjectLockRetainUntilDate,
		ObjectLockLegalHoldStatus: g.ObjectLockLegalHoldStatus,
	}
	setChecksum(out, requestedChecksum(g, ""))
	out.ChecksumType = g.ChecksumType
	return out, nil
}
