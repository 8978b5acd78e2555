package s3api

import (
	"cmp"
	"context"
	"strconv"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// CreateMultipartUpload begins an upload.
func (o *handler) CreateMultipartUpload(
	ctx context.Context, in s3response.CreateMultipartUploadInput,
) (r s3response.InitiateMultipartUploadResult, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "PutObject", *in.Bucket, *in.Key, "")
	if err != nil {
		return r, err
	}
	meta, err := c.parseObjectMeta(in.Metadata, in.Tagging)
	if err != nil {
		return r, err
	}
	meta.Checksum = catalog.Checksum{Algorithm: string(in.ChecksumAlgorithm), Type: string(in.ChecksumType)}
	meta.UploadHeaders = map[string]string{}
	for _, name := range inheritedUploadHeaders {
		if value := c.header(name); value != "" {
			meta.UploadHeaders[name] = value
		}
	}
	c.setStorageAndAbortHeaders(meta, time.Now())
	r.Bucket, r.Key = *in.Bucket, *in.Key
	r.UploadId, err = o.Catalog.CreateUpload(o.ctx, c.bucket.ID, c.objectKey, meta)
	return r, err
}

// authorizeUpload is authorizeObject for an operation on an upload.
func (o *handler) authorizeUpload(
	ctx context.Context, action authz.Action, name, key string,
) (c *authorizedRequest, u catalog.Upload, err error) {
	if c, err = o.authorizeObject(ctx, action, name, key, ""); err != nil {
		return nil, u, err
	}
	if u, err = c.loadUploadOnce(); err == nil {
		c.setStorageHeaders(u.Meta)
	}
	c.placementSeed = u.PlacementSeed()
	return c, u, err
}

// commitPart makes a body a part of an upload.
func (c *authorizedRequest) commitPart(
	u catalog.Upload, number int32, s uncommittedBody,
) (catalog.UploadedPart, error) {
	if err := c.checkNotRevoked(maxPolicyAgeAtCommit); err != nil {
		return catalog.UploadedPart{}, c.discardIfFailed(s, err)
	}
	p := catalog.UploadedPart{
		Number:   int(number),
		Size:     s.size,
		ETag:     s.etag,
		Checksum: s.checksum.Value,
		Modified: time.Now(),
		Segments: s.Segments,
	}
	return p, c.discardIfFailed(s, c.Catalog.PutPart(c.ctx, c.bucket.ID, u, p, s.Blobs))
}

// checksumOfPart returns what answers show of a part's checksum: nothing, unless the upload named one.
func checksumOfPart(u catalog.Upload, p catalog.UploadedPart) catalog.Checksum {
	return catalog.Checksum{Algorithm: u.Meta.Checksum.Algorithm, Value: p.Checksum}
}

// UploadPart stores a part.
func (o *handler) UploadPart(ctx context.Context, in *s3.UploadPartInput) (_ *s3.UploadPartOutput, err error) {
	defer o.translateError(&err)
	c, u, err := o.authorizeUpload(ctx, "PutObject", *in.Bucket, *in.Key)
	if err != nil {
		return nil, err
	}
	sent, kept := requestedChecksum(in, in.ChecksumAlgorithm), u.Meta.Checksum
	body, size, err := c.uploadBody(in.Body, *in.ContentLength)
	if err != nil {
		return nil, err
	}
	var own *utils.HashReader // for a checksum that only this part has
	switch {
	case sent.Algorithm == kept.Algorithm || sent.Algorithm == "" && kept.Type != checksumTypeComposite:
		kept.Value = sent.Value
	case kept.Algorithm != "":
		return nil, s3err.GetChecksumTypeMismatchErr(types.ChecksumAlgorithm(kept.Algorithm),
			types.ChecksumAlgorithm(cmp.Or(sent.Algorithm, "null")))
	default:
		if own, err = newChecksumReader(body, sent); err != nil {
			return nil, err
		}
		body = own
	}
	s, err := c.writeBodyToBackends(body, size, u.Meta.StorageClass, kept)
	if err != nil {
		return nil, err
	}
	part, err := c.commitPart(u, *in.PartNumber, s)
	out := &s3.UploadPartOutput{ETag: quoteETag(part.ETag)}
	if setChecksum(out, checksumOfPart(u, part)); own != nil {
		setChecksum(out, catalog.Checksum{Algorithm: sent.Algorithm, Value: own.Sum()})
	}
	return out, err
}

// AbortMultipartUpload ends an upload without an object.
func (o *handler) AbortMultipartUpload(ctx context.Context, in *s3.AbortMultipartUploadInput) (err error) {
	defer o.translateError(&err)
	c, u, err := o.authorizeUpload(ctx, "AbortMultipartUpload", *in.Bucket, *in.Key)
	if err != nil {
		return err
	}
	if in.IfMatchInitiatedTime != nil && in.IfMatchInitiatedTime.Unix() != u.Created.Unix() {
		return s3err.GetAPIError(s3err.ErrPreconditionFailed)
	}
	return o.Catalog.AbortUpload(o.ctx, c.bucket.ID, u)
}

// ListParts lists the parts of an upload by page.
func (o *handler) ListParts(ctx context.Context, in *s3.ListPartsInput) (r s3response.ListPartsResult, err error) {
	defer o.translateError(&err)
	c, u, err := o.authorizeUpload(ctx, "ListMultipartUploadParts", *in.Bucket, *in.Key)
	if err != nil {
		return r, err
	}
	c.setStorageAndAbortHeaders(u.Meta, u.Created)
	after, _ := strconv.Atoi(aws.ToString(in.PartNumberMarker)) // the library has checked it
	limit, kind := int(*in.MaxParts), u.Meta.Checksum
	parts, err := o.Catalog.ListParts(o.ctx, u, after, limit+1)
	r = s3response.ListPartsResult{
		Bucket:            *in.Bucket,
		Key:               u.Key,
		UploadID:          u.ID,
		Owner:             c.owner(),
		Initiator:         s3response.Initiator(c.owner()),
		PartNumberMarker:  after,
		MaxParts:          limit,
		IsTruncated:       len(parts) > limit,
		StorageClass:      types.StorageClass(u.Meta.StorageClass),
		ChecksumAlgorithm: types.ChecksumAlgorithm(cmp.Or(kind.Algorithm, "null")),
		ChecksumType:      types.ChecksumType(cmp.Or(kind.Type, "null")),
	}
	for _, p := range parts[:min(len(parts), limit)] {
		one := s3response.Part{PartNumber: p.Number, Size: p.Size, ETag: *quoteETag(p.ETag), LastModified: p.Modified}
		setChecksum(&one, checksumOfPart(u, p))
		r.Parts, r.NextPartNumberMarker = append(r.Parts, one), p.Number
	}
	return r, err
}
