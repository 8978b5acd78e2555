package s3api

import (
	"context"
	"net/url"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

var objectKeyEscaper = strings.NewReplacer("%2F", "/", "+", "%20")

// escapeObjectKey returns a key in a form that XML can carry, whatever its bytes are.
func escapeObjectKey(key string) string { return objectKeyEscaper.Replace(url.QueryEscape(key)) }

// listEncoding returns how the client wants the keys in a list.
func (c *authorizedRequest) listEncoding() types.EncodingType {
	if strings.EqualFold(queryParam(c.httpCtx, "encoding-type"), "url") {
		return types.EncodingTypeUrl
	}
	return ""
}

func (c *authorizedRequest) encodeObjectKey(key string) string {
	if c.listEncoding() != "" {
		return escapeObjectKey(key)
	}
	return key
}

func (c *authorizedRequest) commonPrefixes(prefixes []string) (list []types.CommonPrefix) {
	for _, prefix := range prefixes {
		list = append(list, types.CommonPrefix{Prefix: new(c.encodeObjectKey(prefix))})
	}
	return list
}

func (c *authorizedRequest) listEntry(o catalog.Object) s3response.Object {
	return s3response.Object{
		Key:               new(c.encodeObjectKey(o.Key)),
		ETag:              quoteETag(o.ETag),
		Size:              &o.Size,
		LastModified:      new(o.Modified.UTC()),
		StorageClass:      types.ObjectStorageClass(o.Meta.StorageClass),
		Owner:             &types.Owner{ID: &c.bucket.Tenant, DisplayName: &c.bucket.Tenant},
		ChecksumAlgorithm: []types.ChecksumAlgorithm{types.ChecksumAlgorithm(o.Meta.Checksum.Algorithm)},
		ChecksumType:      types.ChecksumType(o.Meta.Checksum.Type),
	}
}

// ListObjectsV2 lists objects by page.
func (o *handler) ListObjectsV2(
	ctx context.Context, in *s3.ListObjectsV2Input,
) (r s3response.ListObjectsV2Result, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "ListBucket", *in.Bucket)
	if err != nil {
		return r, err
	}
	after, err := url.PathUnescape(*in.ContinuationToken)
	if err != nil {
		return r, badRequest("InvalidArgument", "The continuation token is not valid.")
	}
	page, err := o.Catalog.ListObjects(o.ctx, c.bucket.ID, catalog.ListQuery{
		Prefix:    *in.Prefix,
		Delimiter: *in.Delimiter,
		Limit:     int(*in.MaxKeys),
		After:     catalog.ListPosition{Key: max(after, *in.StartAfter)},
	})
	r = s3response.ListObjectsV2Result{
		Name:                  in.Bucket,
		MaxKeys:               in.MaxKeys,
		EncodingType:          c.listEncoding(),
		Prefix:                nilIfZero(c.encodeObjectKey(*in.Prefix)),
		Delimiter:             nilIfZero(c.encodeObjectKey(*in.Delimiter)),
		StartAfter:            nilIfZero(c.encodeObjectKey(*in.StartAfter)),
		ContinuationToken:     nilIfZero(*in.ContinuationToken),
		NextContinuationToken: nilIfZero(escapeObjectKey(page.Next.Key)),
		IsTruncated:           new(page.Next.Key != ""),
		KeyCount:              new(int32(len(page.Entries) + len(page.CommonPrefixes))),
		CommonPrefixes:        c.commonPrefixes(page.CommonPrefixes),
	}
	for _, object := range page.Entries {
		entry := c.listEntry(object)
		if !aws.ToBool(in.FetchOwner) {
			entry.Owner = nil
		}
		r.Contents = append(r.Contents, entry)
	}
	return r, err
}

// ListObjects is the older form of ListObjectsV2, which some clients still use.
func (o *handler) ListObjects(
	ctx context.Context, in *s3.ListObjectsInput,
) (r s3response.ListObjectsResult, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "ListBucket", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalog.ListObjects(o.ctx, c.bucket.ID, catalog.ListQuery{
		Prefix:    *in.Prefix,
		Delimiter: *in.Delimiter,
		Limit:     int(*in.MaxKeys),
		After:     catalog.ListPosition{Key: *in.Marker},
	})
	r = s3response.ListObjectsResult{
		Name:           in.Bucket,
		MaxKeys:        in.MaxKeys,
		EncodingType:   c.listEncoding(),
		Prefix:         nilIfZero(*in.Prefix),
		Delimiter:      nilIfZero(c.encodeObjectKey(*in.Delimiter)),
		Marker:         nilIfZero(c.encodeObjectKey(*in.Marker)),
		NextMarker:     nilIfZero(c.encodeObjectKey(page.Next.Key)),
		IsTruncated:    new(page.Next.Key != ""),
		CommonPrefixes: c.commonPrefixes(page.CommonPrefixes),
	}
	for _, object := range page.Entries {
		r.Contents = append(r.Contents, c.listEntry(object))
	}
	return r, err
}

// ListObjectVersions lists versions and delete markers by page.
func (o *handler) ListObjectVersions(
	ctx context.Context, in *s3.ListObjectVersionsInput,
) (r s3response.ListVersionsResult, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "ListBucketVersions", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalog.ListVersions(o.ctx, c.bucket.ID, catalog.ListQuery{
		Prefix:    *in.Prefix,
		Delimiter: *in.Delimiter,
		Limit:     int(*in.MaxKeys),
		After:     catalog.ListPosition{Key: *in.KeyMarker, ID: *in.VersionIdMarker},
	})
	r = s3response.ListVersionsResult{
		Name:                in.Bucket,
		MaxKeys:             in.MaxKeys,
		EncodingType:        c.listEncoding(),
		Prefix:              new(c.encodeObjectKey(*in.Prefix)),
		Delimiter:           nilIfZero(c.encodeObjectKey(*in.Delimiter)),
		KeyMarker:           new(c.encodeObjectKey(*in.KeyMarker)),
		VersionIdMarker:     in.VersionIdMarker,
		NextKeyMarker:       nilIfZero(c.encodeObjectKey(page.Next.Key)),
		NextVersionIdMarker: nilIfZero(page.Next.ID),
		IsTruncated:         new(page.Next.Key != ""),
		CommonPrefixes:      c.commonPrefixes(page.CommonPrefixes),
	}
	for _, v := range page.Entries {
		e := c.listEntry(v)
		if v.IsDeleteMarker {
			r.DeleteMarkers = append(r.DeleteMarkers, types.DeleteMarkerEntry{
				Key:          e.Key,
				VersionId:    &v.Version,
				IsLatest:     &v.IsLatest,
				LastModified: e.LastModified,
				Owner:        e.Owner,
			})
			continue
		}
		r.Versions = append(r.Versions, s3response.ObjectVersion{
			Key:               e.Key,
			VersionId:         &v.Version,
			IsLatest:          &v.IsLatest,
			LastModified:      e.LastModified,
			Owner:             e.Owner,
			ETag:              e.ETag,
			Size:              e.Size,
			StorageClass:      types.ObjectVersionStorageClass(e.StorageClass),
			ChecksumAlgorithm: e.ChecksumAlgorithm,
			ChecksumType:      e.ChecksumType,
		})
	}
	return r, err
}

// ListMultipartUploads lists the uploads of a bucket by page.
func (o *handler) ListMultipartUploads(
	ctx context.Context, in *s3.ListMultipartUploadsInput,
) (r s3response.ListMultipartUploadsResult, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "ListBucketMultipartUploads", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalog.ListUploads(o.ctx, c.bucket.ID, catalog.ListQuery{
		Prefix:    *in.Prefix,
		Delimiter: *in.Delimiter,
		Limit:     int(*in.MaxUploads),
		After:     catalog.ListPosition{Key: *in.KeyMarker, ID: *in.UploadIdMarker},
	})
	r = s3response.ListMultipartUploadsResult{
		Bucket:             *in.Bucket,
		MaxUploads:         int(*in.MaxUploads),
		EncodingType:       string(c.listEncoding()),
		Prefix:             c.encodeObjectKey(*in.Prefix),
		Delimiter:          c.encodeObjectKey(*in.Delimiter),
		KeyMarker:          c.encodeObjectKey(*in.KeyMarker),
		UploadIDMarker:     *in.UploadIdMarker,
		NextKeyMarker:      c.encodeObjectKey(page.Next.Key),
		NextUploadIDMarker: page.Next.ID,
		IsTruncated:        page.Next.Key != "",
	}
	for _, prefix := range page.CommonPrefixes {
		r.CommonPrefixes = append(r.CommonPrefixes, s3response.CommonPrefix{Prefix: c.encodeObjectKey(prefix)})
	}
	for _, u := range page.Entries {
		r.Uploads = append(r.Uploads, s3response.Upload{
			Key:               c.encodeObjectKey(u.Key),
			UploadID:          u.ID,
			Initiated:         u.Created,
			Owner:             c.owner(),
			Initiator:         s3response.Initiator(c.owner()),
			StorageClass:      types.StorageClass(u.Meta.StorageClass),
			ChecksumAlgorithm: types.ChecksumAlgorithm(u.Meta.Checksum.Algorithm),
			ChecksumType:      types.ChecksumType(u.Meta.Checksum.Type),
		})
	}
	return r, err
}
