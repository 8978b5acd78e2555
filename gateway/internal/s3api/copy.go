package s3api

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// copySource is the object that a copy reads.
type copySource struct {
	catalog.Object
	request *authorizedRequest
}

// normalizeCopySource removes an encoded slash from the beginning of the source. The library removes only a plain one.
func normalizeCopySource(h *fasthttp.RequestHeader) {
	if source := string(h.Peek("X-Amz-Copy-Source")); len(source) > 3 && strings.EqualFold(source[:3], "%2F") {
		h.Set("X-Amz-Copy-Source", source[3:])
	}
}

// parseCopySource returns the source as the caller names it. Policies and operations both use it, because the library
// passes another spelling to the operations.
func (c *authorizedRequest) parseCopySource() (bucket, key, version string, err error) {
	return backend.ParseCopySource(c.header("x-amz-copy-source"))
}

// openCopySource finds the source of a copy. The caller needs the right to read it.
func (c *authorizedRequest) openCopySource(preconditions backend.PreConditions) (o copySource, err error) {
	name, key, version, err := c.parseCopySource()
	if err != nil {
		return o, err
	}
	if o.request, err = c.authorizeObject(c.httpCtx, "GetObject", name, key, version); err != nil {
		return o, err
	}
	if owner := c.header("x-amz-source-expected-bucket-owner"); owner != "" && owner != o.request.bucket.Tenant {
		return o, errDenied
	}
	if both, err := placement.IntersectRegionLocks(o.request.bucket.PlacementRule.RegionLock,
		c.bucket.PlacementRule.RegionLock); err != nil ||
		both != c.bucket.PlacementRule.RegionLock {
		return o, accessDenied("The target bucket allows countries that the region lock of the source does not.")
	}
	if o.Object, err = o.request.objectIfPreconditionsMet(preconditions); err != nil &&
		toS3Error(err).StatusCode() == http.StatusNotModified {
		err = s3err.GetAPIError(s3err.ErrPreconditionFailed)
	}
	return o, err
}

// copySourceRange stores some bytes of an original in the call's bucket.
func (c *authorizedRequest) copySourceRange(
	o copySource, offset, length int64, class, algorithm string,
) (uncommittedBody, error) {
	body, err := o.request.openObject(o.Object, offset, length)
	if err != nil {
		return uncommittedBody{}, err
	}
	defer body.Close()
	return c.writeBodyToBackends(body, length, class, catalog.Checksum{Algorithm: algorithm})
}

// reuseSourceBlobs returns the blobs of an original as a body of the call's bucket. No byte moves.
func (c *authorizedRequest) reuseSourceBlobs(o copySource) (s uncommittedBody, err error) {
	s = uncommittedBody{size: o.Size, etag: o.ETag, checksum: o.Meta.Checksum}
	s.Segments, err = blob.KeyEncryptionKey(o.request.bucket.BlobWrappingKey).Rewrap(o.Segments,
		c.bucket.BlobWrappingKey)
	return s, err
}

// CopyObject copies an object. It moves bytes only for another region lock, class or checksum.
func (o *handler) CopyObject(
	ctx context.Context, in s3response.CopyObjectInput,
) (r s3response.CopyObjectOutput, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "PutObject", *in.Bucket, *in.Key, "")
	if err != nil {
		return r, err
	}
	source, err := c.openCopySource(backend.PreConditions{
		IfMatch:       in.CopySourceIfMatch,
		IfNoneMatch:   in.CopySourceIfNoneMatch,
		IfModSince:    in.CopySourceIfModifiedSince,
		IfUnmodeSince: in.CopySourceIfUnmodifiedSince,
	})
	if err != nil {
		return r, err
	}
	if source.Size > maxPutOrPartBytes {
		return r, badRequest("InvalidRequest", "The source of a copy must not exceed 5 GiB. Copy it in parts.")
	}
	meta, err := c.metaOfCopy(in, source)
	if err != nil {
		return r, err
	}
	var s uncommittedBody
	algorithm := cmp.Or(string(in.ChecksumAlgorithm), source.Meta.Checksum.Algorithm)
	if source.request.bucket.PlacementRule.RegionLock == c.bucket.PlacementRule.RegionLock &&
		source.Meta.StorageClass == meta.StorageClass &&
		source.Meta.Checksum.Algorithm == algorithm {
		meta.PartCount, meta.PartChecksums = source.Meta.PartCount, source.Meta.PartChecksums
		s, err = c.reuseSourceBlobs(source)
	} else {
		s, err = c.copySourceRange(source, 0, source.Size, meta.StorageClass, algorithm)
	}
	if err != nil {
		return r, err
	}
	object, err := c.commitObject(s, meta)
	if err != nil {
		return r, err
	}
	r.VersionId, r.CopySourceVersionId = new(c.responseVersionID(object)),
		new(source.request.responseVersionID(source.Object))
	r.CopyObjectResult = &s3response.CopyObjectResult{ETag: quoteETag(object.ETag), LastModified: &object.Modified}
	setChecksum(r.CopyObjectResult, s.checksum)
	return r, nil
}

// metaOfCopy takes from the original what the request does not replace, except object locks.
func (c *authorizedRequest) metaOfCopy(in s3response.CopyObjectInput, source copySource) (catalog.ObjectMeta, error) {
	meta, err := c.parseObjectMeta(in.Metadata, in.Tagging)
	if err != nil {
		return meta, err
	}
	if in.MetadataDirective != types.MetadataDirectiveReplace {
		if source.request.bucket.ID == c.bucket.ID && source.Key == c.objectKey && source.request.versionID == "" &&
			source.Meta.StorageClass == meta.StorageClass {
			return meta, s3err.GetAPIError(s3err.ErrInvalidCopyDest)
		}
		if changesHeaders(meta.Headers, source.Meta.Headers) {
			return meta, badRequest("InvalidRequest",
				"A copy gets other metadata only with x-amz-metadata-directive: REPLACE.")
		}
		source.Meta.WebsiteRedirect = meta.WebsiteRedirect
		meta.Headers = source.Meta.Headers
	}
	if in.TaggingDirective != types.TaggingDirectiveReplace &&
		(len(meta.Tags) == 0 || c.header("x-amz-tagging-directive") != "") { // tags without a directive replace
		if len(meta.Tags) > 0 && !maps.Equal(meta.Tags, source.Meta.Tags) {
			return meta, badRequest("InvalidRequest",
				"A copy gets other tags only with x-amz-tagging-directive: REPLACE.")
		}
		if meta.Tags = source.Meta.Tags; len(meta.Tags) > 0 {
			c.copySourceTags = meta.Tags // a policy may forbid them
			err = cmp.Or(source.request.authorize("GetObjectTagging"), c.authorize("PutObjectTagging"),
				c.authorize("PutObject"))
		}
	}
	return meta, err
}

// changesHeaders reports whether a copy asks for headers that its source does not have. The content type does not
// count, because HTTP libraries send one unasked.
func changesHeaders(wanted, source catalog.Headers) bool {
	differs := func(wanted, source string) bool { return wanted != "" && wanted != source }
	for name, value := range wanted.UserMetadata {
		if differs(value, source.UserMetadata[name]) {
			return true
		}
	}
	return differs(wanted.ContentEncoding, source.ContentEncoding) ||
		differs(wanted.CacheControl, source.CacheControl) ||
		differs(wanted.ContentDisposition, source.ContentDisposition) || differs(wanted.Expires, source.Expires) ||
		differs(wanted.ContentLanguage, source.ContentLanguage)
}

// UploadPartCopy stores a part that is a range of an object.
func (o *handler) UploadPartCopy(
	ctx context.Context, in *s3.UploadPartCopyInput,
) (r s3response.CopyPartResult, err error) {
	defer o.translateError(&err)
	c, u, err := o.authorizeUpload(ctx, "PutObject", *in.Bucket, *in.Key)
	if err != nil {
		return r, err
	}
	source, err := c.openCopySource(backend.PreConditions{
		IfMatch:       in.CopySourceIfMatch,
		IfNoneMatch:   in.CopySourceIfNoneMatch,
		IfModSince:    in.CopySourceIfModifiedSince,
		IfUnmodeSince: in.CopySourceIfUnmodifiedSince,
	})
	if err != nil {
		return r, err
	}
	offset, length, err := backend.ParseCopySourceRange(source.Size, aws.ToString(in.CopySourceRange))
	if err != nil {
		return r, err
	}
	s, err := c.copySourceRange(source, offset, min(length, source.Size-offset), u.Meta.StorageClass,
		u.Meta.Checksum.Algorithm)
	if err != nil {
		return r, err
	}
	part, err := c.commitPart(u, *in.PartNumber, s)
	r = s3response.CopyPartResult{
		ETag:                quoteETag(part.ETag),
		LastModified:        part.Modified,
		CopySourceVersionId: source.request.responseVersionID(source.Object),
	}
	setChecksum(&r, checksumOfPart(u, part))
	return r, err
}
