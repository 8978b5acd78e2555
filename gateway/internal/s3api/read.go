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

// object returns the version that the call is about, if it meets the conditions of a read.
func (c *call) object(when backend.PreConditions) (catalog.Object, error) {
	o, err := c.Catalogue.Object(c.ctx, c.bucket.ID, c.key, c.version)
	if err != nil {
		return o, err
	}
	headers := &c.request.Response.Header
	if o.Marker {
		headers.Set("x-amz-delete-marker", "true")
		if c.version == "" {
			return o, catalog.ErrNoObject
		}
		headers.SetLastModified(o.Modified)
		return o, s3err.GetAPIError(s3err.ErrMethodNotAllowed)
	}
	// Clients know the time in whole seconds, and an equal time means "not modified".
	if when.IfUnmodeSince != nil {
		when.IfUnmodeSince = new(when.IfUnmodeSince.Add(time.Nanosecond))
	}
	err = backend.EvaluatePreconditions(o.ETag, o.Modified.Truncate(time.Second), when)
	if err != nil && toS3(err).StatusCode() == http.StatusNotModified {
		headers.Set("ETag", *quoted(o.ETag))
	}
	return o, err
}

// open returns some bytes of an object of the call's bucket.
func (c *call) open(o catalog.Object, offset, length int64) (io.ReadCloser, error) {
	key, err := c.bucketKey()
	if err != nil {
		return nil, err
	}
	return c.Stores.Read(c.ctx, blob.Source{Folder: blob.Objects, Index: c.Catalogue, Key: key, Segments: o.Segments}, offset, length)
}

// selected returns the bytes that a request asks for.
func selected(o catalog.Object, bytes string, part *int32) (offset, length int64, partial bool, err error) {
	if part == nil {
		return backend.ParseObjectRange(o.Size, bytes)
	}
	if count := int32(max(o.Meta.Parts, 1)); *part > count {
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
func (o *operations) GetObject(ctx context.Context, in *s3.GetObjectInput) (_ *s3.GetObjectOutput, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "GetObject", *in.Bucket, *in.Key, aws.ToString(in.VersionId))
	if err != nil {
		return nil, err
	}
	object, err := c.object(backend.PreConditions{IfMatch: in.IfMatch, IfNoneMatch: in.IfNoneMatch, IfModSince: in.IfModifiedSince, IfUnmodeSince: in.IfUnmodifiedSince})
	if err != nil {
		return nil, err
	}
	offset, length, partial, err := selected(object, aws.ToString(in.Range), in.PartNumber)
	if err != nil {
		return nil, err
	}
	out := c.describe(object)
	if out.ContentLength = &length; partial {
		out.ContentRange = new(fmt.Sprintf("bytes %d-%d/%d", offset, offset+length-1, object.Size))
	}
	if in.PartNumber != nil {
		out.PartsCount = given(int32(object.Meta.Parts))
	}
	if in.ChecksumMode == types.ChecksumModeEnabled && length == object.Size {
		setChecksum(out, object.Meta.Checksum)
	}
	if !c.request.IsHead() {
		if out.Body, err = c.open(object, offset, length); err != nil {
			return nil, err
		}
	}
	return out, nil
}

func (c *call) describe(o catalog.Object) *s3.GetObjectOutput {
	m := o.Meta
	out := &s3.GetObjectOutput{AcceptRanges: new("bytes"), ETag: quoted(o.ETag), LastModified: &o.Modified, VersionId: new(c.versionOf(o)),
		ContentType: &m.Type, ContentEncoding: &m.Encoding, ContentDisposition: &m.Disposition, ContentLanguage: &m.Language,
		CacheControl: &m.Cache, ExpiresString: &m.Expires, WebsiteRedirectLocation: &m.Redirect, Metadata: m.User,
		StorageClass: types.StorageClass(m.Class), TagCount: given(int32(len(m.Tags))),
		ObjectLockMode: types.ObjectLockMode(m.Retention.Mode), ObjectLockRetainUntilDate: given(m.Retention.Until)}
	if m.Hold != nil {
		out.ObjectLockLegalHoldStatus = map[bool]types.ObjectLockLegalHoldStatus{true: "ON", false: "OFF"}[*m.Hold]
	}
	return out
}

// HeadObject is GetObject in the types of a HEAD.
func (o *operations) HeadObject(ctx context.Context, in *s3.HeadObjectInput) (*s3.HeadObjectOutput, error) {
	g, err := o.GetObject(ctx, &s3.GetObjectInput{Bucket: in.Bucket, Key: in.Key, VersionId: in.VersionId,
		Range: in.Range, PartNumber: in.PartNumber, ChecksumMode: in.ChecksumMode,
		IfMatch: in.IfMatch, IfNoneMatch: in.IfNoneMatch, IfModifiedSince: in.IfModifiedSince, IfUnmodifiedSince: in.IfUnmodifiedSince})
	if err != nil {
		return nil, err
	}
	out := &s3.HeadObjectOutput{AcceptRanges: g.AcceptRanges, ETag: g.ETag, LastModified: g.LastModified, VersionId: g.VersionId,
		ContentType: g.ContentType, ContentEncoding: g.ContentEncoding, ContentDisposition: g.ContentDisposition, ContentLanguage: g.ContentLanguage,
		CacheControl: g.CacheControl, ExpiresString: g.ExpiresString, WebsiteRedirectLocation: g.WebsiteRedirectLocation, Metadata: g.Metadata,
		StorageClass: g.StorageClass, TagCount: g.TagCount, ContentLength: g.ContentLength, ContentRange: g.ContentRange, PartsCount: g.PartsCount,
		ObjectLockMode: g.ObjectLockMode, ObjectLockRetainUntilDate: g.ObjectLockRetainUntilDate, ObjectLockLegalHoldStatus: g.ObjectLockLegalHoldStatus}
	setChecksum(out, announced(g, ""))
	out.ChecksumType = g.ChecksumType
	return out, nil
}

// GetObjectAttributes describes an object.
func (o *operations) GetObjectAttributes(ctx context.Context, in *s3.GetObjectAttributesInput) (r s3response.GetObjectAttributesResponse, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "GetObjectAttributes", *in.Bucket, *in.Key, aws.ToString(in.VersionId))
	if err != nil {
		return r, err
	}
	object, err := c.object(backend.PreConditions{})
	if err != nil {
		return r, err
	}
	r = s3response.GetObjectAttributesResponse{ETag: &object.ETag, ObjectSize: &object.Size, LastModified: &object.Modified,
		StorageClass: types.StorageClass(object.Meta.Class), VersionId: given(c.versionOf(object)), Checksum: &types.Checksum{}}
	setChecksum(r.Checksum, object.Meta.Checksum)
	return r, nil
}
