package s3api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// CompleteMultipartUpload makes an object of the parts, in one transaction.
func (o *handler) CompleteMultipartUpload(
	ctx context.Context, in *s3.CompleteMultipartUploadInput,
) (r s3response.CompleteMultipartUploadResult, version string, err error) {
	defer o.translateError(&err)
	c, u, err := o.authorizeUpload(ctx, "PutObject", *in.Bucket, *in.Key)
	var object catalog.Object
	if err == nil {
		object, err = o.Catalog.CompleteUpload(o.ctx, c.bucket.ID,
			u, func(parts []catalog.UploadedPart) (catalog.Object, error) {
				return assembleObject(in, u, parts)
			}, c.writePrecondition())
	}
	if errors.Is(err, catalog.ErrNoUpload) {
		object, err = c.findCompletedUpload(in)
	}
	if err != nil {
		return r, "", err
	}
	c.setStorageAndExpiryHeaders(object)
	r = s3response.CompleteMultipartUploadResult{
		Bucket:       in.Bucket,
		Key:          in.Key,
		ETag:         quoteETag(object.ETag),
		ChecksumType: new(types.ChecksumType(object.Meta.Checksum.Type)),
	}
	setChecksum(&r, object.Meta.Checksum)
	return r, c.responseVersionID(object), nil
}

// findCompletedUpload returns the object that an earlier attempt of the same request has made.
func (c *authorizedRequest) findCompletedUpload(in *s3.CompleteMultipartUploadInput) (catalog.Object, error) {
	etag, _ := backend.ComputeMultipartETagFromPartETags(in.MultipartUpload.Parts) // no upload has made an empty one
	o, err := c.Catalog.Object(c.ctx, c.bucket.ID, c.objectKey, "")
	if errors.Is(err, catalog.ErrNoObject) ||
		err == nil && (o.Meta.UploadID != *in.UploadId || *quoteETag(o.ETag) != etag) {
		err = catalog.ErrNoUpload
	}
	return o, err
}

// assembleObject makes an object of the parts that a request names.
func assembleObject(
	in *s3.CompleteMultipartUploadInput, u catalog.Upload, uploaded []catalog.UploadedPart,
) (o catalog.Object, err error) {
	etag, err := backend.ComputeMultipartETagFromPartETags(in.MultipartUpload.Parts) // also refuses missing fields
	if err != nil {
		return o, err
	}
	if kind := u.Meta.Checksum.Type; in.ChecksumType != "" && string(in.ChecksumType) != kind {
		return o, s3err.GetChecksumTypeMismatchOnMpErr(types.ChecksumType(cmp.Or(kind, "null")))
	}
	parts, err := selectRequestedParts(in.MultipartUpload.Parts, u, uploaded)
	if err != nil {
		return o, err
	}
	o = catalog.Object{Key: u.Key, ETag: unquoteETag(etag), Meta: u.Meta}
	o.Meta.UploadID, o.Meta.PartCount, o.Meta.UploadHeaders = u.ID, len(parts), nil
	if u.Meta.Checksum.Algorithm != "" {
		o.Meta.PartChecksums = packPartChecksums(parts)
	}
	for i, p := range parts {
		o.Size += p.Size
		for _, s := range p.Segments {
			s.PartPosition = uint16(i + 1)
			o.Segments = append(o.Segments, s)
		}
	}
	if in.MpuObjectSize != nil && *in.MpuObjectSize != o.Size {
		return o, s3err.GetIncorrectMpObjectSizeErr(o.Size, *in.MpuObjectSize)
	}
	sum := cmp.Or(u.Meta.Checksum, catalog.Checksum{Algorithm: defaultChecksumAlgorithm, Type: checksumTypeFullObject})
	if sum.Value, err = combinePartChecksums(sum, parts); err != nil {
		return o, err
	}
	// As in S3, the request's checksum counts only if the upload named an algorithm.
	withoutCount, _, _ := strings.Cut(sum.Value, "-")
	if sent := requestedChecksum(in, ""); u.Meta.Checksum.Algorithm != "" &&
		!slices.Contains([]string{"", sum.Value, withoutCount}, sent.Value) {
		return o, s3err.GetChecksumBadDigestErr(types.ChecksumAlgorithm(sent.Algorithm))
	}
	o.Meta.Checksum = sum
	return o, nil
}

// selectRequestedParts returns the uploaded parts that a request names.
func selectRequestedParts(
	requested []types.CompletedPart, u catalog.Upload, uploaded []catalog.UploadedPart,
) (parts []catalog.UploadedPart, err error) {
	for i, want := range requested {
		number := *want.PartNumber
		at, found := slices.BinarySearchFunc(uploaded, int(number),
			func(p catalog.UploadedPart, n int) int { return p.Number - n })
		switch {
		case number < 1:
			return nil, s3err.GetInvalidArgumentErr(s3err.InvalidArgCompleteMpPartNumber, fmt.Sprint(number))
		case i > 0 && number <= *requested[i-1].PartNumber:
			return nil, s3err.GetAPIError(s3err.ErrInvalidPartOrder)
		case !found || uploaded[at].ETag != unquoteETag(*want.ETag):
			return nil, s3err.GetInvalidPartErr(u.ID, number, *want.ETag)
		case i < len(requested)-1 && uploaded[at].Size < backend.MinPartSize:
			return nil, s3err.GetEntityTooSmallErr(uploaded[at].Size, backend.MinPartSize)
		}
		if err := checkPartChecksum(checksumsOf(&want), u, uploaded[at]); err != nil {
			return nil, err
		}
		parts = append(parts, uploaded[at])
	}
	return parts, nil
}

// checkPartChecksum compares the checksums that a request names for a part with the one that the part has.
func checkPartChecksum(sent []catalog.Checksum, u catalog.Upload, p catalog.UploadedPart) error {
	switch has := checksumOfPart(u, p); {
	case len(sent) == 0 && u.Meta.Checksum.Type == checksumTypeComposite:
		return badRequest("InvalidRequest",
			fmt.Sprintf("Part %d needs its %s checksum, because the upload began with that algorithm.",
				p.Number, has.Algorithm))
	case len(sent) == 0:
		return nil
	case len(sent) > 1 || !utils.IsValidChecksum(sent[0].Value, types.ChecksumAlgorithm(sent[0].Algorithm)):
		return s3err.GetInvalidArgumentErr(s3err.InvalidArgChecksumPart, sent[0].Value)
	case has.Algorithm == "": // it was checked when the part arrived, and not kept
		return nil
	case sent[0].Algorithm != has.Algorithm:
		return s3err.GetChecksumBadDigestErr(types.ChecksumAlgorithm(sent[0].Algorithm))
	case sent[0].Value != has.Value:
		return s3err.GetInvalidPartErr(u.ID, int32(p.Number), p.ETag)
	}
	return nil
}
