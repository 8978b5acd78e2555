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
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// objectIfPreconditionsMet returns the version that the call is about, if it meets the conditions of a read.
func (c *authorizedRequest) objectIfPreconditionsMet(preconditions backend.PreConditions) (catalog.Object, error) {
	o, err := c.Catalog.Object(c.ctx, c.bucket.ID, c.objectKey, c.versionID)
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
	// Clients know the time in whole seconds, and an equal time means "not modified".
	if preconditions.IfUnmodeSince != nil {
		preconditions.IfUnmodeSince = new(preconditions.IfUnmodeSince.Add(time.Nanosecond))
	}
	err = backend.EvaluatePreconditions(o.ETag, o.Modified.Truncate(time.Second), preconditions)
	if err != nil && toS3Error(err).StatusCode() == http.StatusNotModified {
		headers.Set("ETag", *quoteETag(o.ETag))
	}
	return o, err
}

// openObject returns some bytes of an object of the call's bucket.
func (c *authorizedRequest) openObject(o catalog.Object, offset, length int64) (io.ReadCloser, error) {
	key, err := c.bucketKey()
	if err != nil {
		return nil, err
	}
	content, err := c.Blobs.Read(c.ctx, blob.ReadSource{
		Folder:   blob.ObjectsFolder,
		Index:    c.Catalog,
		Key:      key,
		Segments: o.Segments,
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
		if number := int32(max(s.Part, 1)); number < *part {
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
	offset, length, partial, err := requestedRange(object, aws.ToString(in.Range), in.PartNumber)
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
	if in.ChecksumMode == types.ChecksumModeEnabled && length == object.Size {
		setChecksum(out, object.Meta.Checksum)
	}
	if !c.httpCtx.IsHead() {
		if out.Body, err = c.openObject(object, offset, length); err != nil {
			return nil, err
		}
	}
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
		StorageClass:              types.StorageClass(m.StorageClass),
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
		StorageClass:              g.StorageClass,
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

// GetObjectAttributes describes an object.
func (o *handler) GetObjectAttributes(
	ctx context.Context, in *s3.GetObjectAttributesInput,
) (r s3response.GetObjectAttributesResponse, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "GetObjectAttributes", *in.Bucket, *in.Key, aws.ToString(in.VersionId))
	if err != nil {
		return r, err
	}
	object, err := c.objectIfPreconditionsMet(backend.PreConditions{})
	if err != nil {
		return r, err
	}
	r = s3response.GetObjectAttributesResponse{
		ETag:         &object.ETag,
		ObjectSize:   &object.Size,
		LastModified: &object.Modified,
		StorageClass: types.StorageClass(object.Meta.StorageClass),
		VersionId:    nilIfZero(c.responseVersionID(object)),
		Checksum:     &types.Checksum{},
	}
	setChecksum(r.Checksum, object.Meta.Checksum)
	return r, nil
}
