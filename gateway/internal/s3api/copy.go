package s3api

import (
	"cmp"
	"context"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// original is the object that a copy reads.
type original struct {
	catalog.Object
	from *call
}

// original finds the source of a copy. The caller needs the right to read it.
func (c *call) original(source *string, when backend.PreConditions) (o original, err error) {
	name, key, version, err := backend.ParseCopySource(aws.ToString(source))
	if err != nil {
		return o, err
	}
	if o.from, err = c.enterObject(c.request, "GetObject", name, key, version); err != nil {
		return o, err
	}
	if owner := c.header("x-amz-source-expected-bucket-owner"); owner != "" && owner != o.from.bucket.Tenant {
		return o, errDenied
	}
	if both, err := placement.Common(o.from.bucket.Rule.Lock, c.bucket.Rule.Lock); err != nil || both != c.bucket.Rule.Lock {
		return o, denied("The target bucket allows countries that the region lock of the source does not.")
	}
	if o.Object, err = o.from.object(when); err != nil && toS3(err).StatusCode() == http.StatusNotModified {
		err = s3err.GetAPIError(s3err.ErrPreconditionFailed)
	}
	return o, err
}

// storeAgain stores some bytes of an original in the call's bucket.
func (c *call) storeAgain(o original, offset, length int64, class, algorithm string) (stored, error) {
	body, err := o.from.open(o.Object, offset, length)
	if err != nil {
		return stored{}, err
	}
	defer body.Close()
	return c.store(body, length, class, catalog.Checksum{Algorithm: algorithm})
}

// share returns the blobs of an original as a body of the call's bucket. No byte moves.
func (c *call) share(o original) (s stored, err error) {
	from, err := o.from.bucketKey()
	if err != nil {
		return s, err
	}
	to, err := c.bucketKey()
	if err != nil {
		return s, err
	}
	s = stored{size: o.Size, etag: o.ETag, checksum: o.Meta.Checksum}
	s.Segments, err = from.Rewrap(o.Segments, to)
	return s, err
}

// CopyObject copies an object. It moves bytes only for another region lock, class or checksum.
func (o *operations) CopyObject(ctx context.Context, in s3response.CopyObjectInput) (r s3response.CopyObjectOutput, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "PutObject", *in.Bucket, *in.Key, "")
	if err != nil {
		return r, err
	}
	source, err := c.original(in.CopySource, backend.PreConditions{IfMatch: in.CopySourceIfMatch, IfNoneMatch: in.CopySourceIfNoneMatch,
		IfModSince: in.CopySourceIfModifiedSince, IfUnmodeSince: in.CopySourceIfUnmodifiedSince})
	if err != nil {
		return r, err
	}
	meta, err := c.metaOfCopy(in, source)
	if err != nil {
		return r, err
	}
	var s stored
	algorithm := cmp.Or(string(in.ChecksumAlgorithm), source.Meta.Checksum.Algorithm)
	if source.from.bucket.Rule.Lock == c.bucket.Rule.Lock && source.Meta.Class == meta.Class && source.Meta.Checksum.Algorithm == algorithm {
		meta.Parts = source.Meta.Parts
		s, err = c.share(source)
	} else {
		s, err = c.storeAgain(source, 0, source.Size, meta.Class, algorithm)
	}
	if err != nil {
		return r, err
	}
	object, err := c.commit(s, meta)
	if err != nil {
		return r, err
	}
	r.VersionId, r.CopySourceVersionId = new(c.versionOf(object)), new(source.from.versionOf(source.Object))
	r.CopyObjectResult = &s3response.CopyObjectResult{ETag: quoted(object.ETag), LastModified: &object.Modified}
	setChecksum(r.CopyObjectResult, s.checksum)
	return r, nil
}

// metaOfCopy takes from the original what the request does not replace, except object locks.
func (c *call) metaOfCopy(in s3response.CopyObjectInput, source original) (catalog.Meta, error) {
	meta, err := c.newMeta(in.Metadata, in.Tagging)
	if err != nil {
		return meta, err
	}
	if in.MetadataDirective != types.MetadataDirectiveReplace {
		if source.from.bucket.ID == c.bucket.ID && source.Key == c.key && source.from.version == "" && source.Meta.Class == meta.Class {
			return meta, s3err.GetAPIError(s3err.ErrInvalidCopyDest)
		}
		source.Meta.Redirect = meta.Redirect
		meta.Headers = source.Meta.Headers
	}
	if in.TaggingDirective != types.TaggingDirectiveReplace {
		if meta.Tags = source.Meta.Tags; len(meta.Tags) > 0 {
			err = cmp.Or(source.from.authorise("GetObjectTagging"), c.authorise("PutObjectTagging"))
		}
	}
	return meta, err
}

// UploadPartCopy stores a part that is a range of an object.
func (o *operations) UploadPartCopy(ctx context.Context, in *s3.UploadPartCopyInput) (r s3response.CopyPartResult, err error) {
	defer o.translate(&err)
	c, u, err := o.enterUpload(ctx, "PutObject", *in.Bucket, *in.Key, *in.UploadId)
	if err != nil {
		return r, err
	}
	source, err := c.original(in.CopySource, backend.PreConditions{IfMatch: in.CopySourceIfMatch, IfNoneMatch: in.CopySourceIfNoneMatch,
		IfModSince: in.CopySourceIfModifiedSince, IfUnmodeSince: in.CopySourceIfUnmodifiedSince})
	if err != nil {
		return r, err
	}
	offset, length, err := backend.ParseCopySourceRange(source.Size, aws.ToString(in.CopySourceRange))
	if err != nil {
		return r, err
	}
	s, err := c.storeAgain(source, offset, min(length, source.Size-offset), u.Meta.Class, u.Meta.Checksum.Algorithm)
	if err != nil {
		return r, err
	}
	part, err := c.commitPart(u, *in.PartNumber, s)
	r = s3response.CopyPartResult{ETag: quoted(part.ETag), LastModified: part.Modified, CopySourceVersionId: source.from.versionOf(source.Object)}
	setChecksum(&r, checksumOfPart(u, part))
	return r, err
}
