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

var readable = strings.NewReplacer("%2F", "/", "+", "%20")

// escape returns a key in a form that XML can carry, whatever its bytes are.
func escape(key string) string { return readable.Replace(url.QueryEscape(key)) }

// encoding returns how the client wants the keys in a list.
func (c *call) encoding() types.EncodingType {
	if string(c.request.QueryArgs().Peek("encoding-type")) == "url" {
		return types.EncodingTypeUrl
	}
	return ""
}

func (c *call) encode(key string) string {
	if c.encoding() != "" {
		return escape(key)
	}
	return key
}

func (c *call) commonPrefixes(prefixes []string) (list []types.CommonPrefix) {
	for _, prefix := range prefixes {
		list = append(list, types.CommonPrefix{Prefix: new(c.encode(prefix))})
	}
	return list
}

func (c *call) entry(o catalog.Object) s3response.Object {
	return s3response.Object{Key: new(c.encode(o.Key)), ETag: quoted(o.ETag), Size: &o.Size, LastModified: new(o.Modified.UTC()),
		StorageClass: types.ObjectStorageClass(o.Meta.Class), Owner: &types.Owner{ID: &c.bucket.Tenant, DisplayName: &c.bucket.Tenant},
		ChecksumAlgorithm: []types.ChecksumAlgorithm{types.ChecksumAlgorithm(o.Meta.Checksum.Algorithm)}, ChecksumType: types.ChecksumType(o.Meta.Checksum.Type)}
}

// ListObjectsV2 lists objects by page.
func (o *operations) ListObjectsV2(ctx context.Context, in *s3.ListObjectsV2Input) (r s3response.ListObjectsV2Result, err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, "ListBucket", *in.Bucket)
	if err != nil {
		return r, err
	}
	after, err := url.PathUnescape(*in.ContinuationToken)
	if err != nil {
		return r, badRequest("InvalidArgument", "The continuation token is not one of this gateway.")
	}
	page, err := o.Catalogue.List(o.ctx, c.bucket.ID, catalog.Query{Prefix: *in.Prefix, Delimiter: *in.Delimiter, Limit: int(*in.MaxKeys),
		After: catalog.Marker{Key: max(after, *in.StartAfter)}})
	r = s3response.ListObjectsV2Result{Name: in.Bucket, MaxKeys: in.MaxKeys, EncodingType: c.encoding(),
		Prefix: given(c.encode(*in.Prefix)), Delimiter: given(c.encode(*in.Delimiter)), StartAfter: given(c.encode(*in.StartAfter)),
		ContinuationToken: given(*in.ContinuationToken), NextContinuationToken: given(escape(page.Next.Key)), IsTruncated: new(page.Next.Key != ""),
		KeyCount: new(int32(len(page.Entries) + len(page.Prefixes))), CommonPrefixes: c.commonPrefixes(page.Prefixes)}
	for _, object := range page.Entries {
		entry := c.entry(object)
		if !aws.ToBool(in.FetchOwner) {
			entry.Owner = nil
		}
		r.Contents = append(r.Contents, entry)
	}
	return r, err
}

// ListObjects is the older form of ListObjectsV2, which some clients still use.
func (o *operations) ListObjects(ctx context.Context, in *s3.ListObjectsInput) (r s3response.ListObjectsResult, err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, "ListBucket", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalogue.List(o.ctx, c.bucket.ID, catalog.Query{Prefix: *in.Prefix, Delimiter: *in.Delimiter, Limit: int(*in.MaxKeys),
		After: catalog.Marker{Key: *in.Marker}})
	r = s3response.ListObjectsResult{Name: in.Bucket, MaxKeys: in.MaxKeys, EncodingType: c.encoding(),
		Prefix: given(*in.Prefix), Delimiter: given(c.encode(*in.Delimiter)), Marker: given(c.encode(*in.Marker)),
		NextMarker: given(c.encode(page.Next.Key)), IsTruncated: new(page.Next.Key != ""), CommonPrefixes: c.commonPrefixes(page.Prefixes)}
	for _, object := range page.Entries {
		r.Contents = append(r.Contents, c.entry(object))
	}
	return r, err
}

// ListObjectVersions lists versions and delete markers by page.
func (o *operations) ListObjectVersions(ctx context.Context, in *s3.ListObjectVersionsInput) (r s3response.ListVersionsResult, err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, "ListBucketVersions", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalogue.Versions(o.ctx, c.bucket.ID, catalog.Query{Prefix: *in.Prefix, Delimiter: *in.Delimiter, Limit: int(*in.MaxKeys),
		After: catalog.Marker{Key: *in.KeyMarker, ID: *in.VersionIdMarker}})
	r = s3response.ListVersionsResult{Name: in.Bucket, MaxKeys: in.MaxKeys, EncodingType: c.encoding(),
		Prefix: new(c.encode(*in.Prefix)), Delimiter: given(c.encode(*in.Delimiter)), KeyMarker: new(c.encode(*in.KeyMarker)), VersionIdMarker: in.VersionIdMarker,
		NextKeyMarker: given(c.encode(page.Next.Key)), NextVersionIdMarker: given(page.Next.ID), IsTruncated: new(page.Next.Key != ""),
		CommonPrefixes: c.commonPrefixes(page.Prefixes)}
	for _, v := range page.Entries {
		e := c.entry(v)
		if v.Marker {
			r.DeleteMarkers = append(r.DeleteMarkers, types.DeleteMarkerEntry{Key: e.Key, VersionId: &v.Version, IsLatest: &v.Latest, LastModified: e.LastModified, Owner: e.Owner})
			continue
		}
		r.Versions = append(r.Versions, s3response.ObjectVersion{Key: e.Key, VersionId: &v.Version, IsLatest: &v.Latest, LastModified: e.LastModified, Owner: e.Owner,
			ETag: e.ETag, Size: e.Size, StorageClass: types.ObjectVersionStorageClass(e.StorageClass), ChecksumAlgorithm: e.ChecksumAlgorithm, ChecksumType: e.ChecksumType})
	}
	return r, err
}

// ListMultipartUploads lists the uploads of a bucket by page.
func (o *operations) ListMultipartUploads(ctx context.Context, in *s3.ListMultipartUploadsInput) (r s3response.ListMultipartUploadsResult, err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, "ListBucketMultipartUploads", *in.Bucket)
	if err != nil {
		return r, err
	}
	page, err := o.Catalogue.Uploads(o.ctx, c.bucket.ID, catalog.Query{Prefix: *in.Prefix, Delimiter: *in.Delimiter, Limit: int(*in.MaxUploads),
		After: catalog.Marker{Key: *in.KeyMarker, ID: *in.UploadIdMarker}})
	r = s3response.ListMultipartUploadsResult{Bucket: *in.Bucket, MaxUploads: int(*in.MaxUploads), EncodingType: string(c.encoding()),
		Prefix: c.encode(*in.Prefix), Delimiter: c.encode(*in.Delimiter), KeyMarker: c.encode(*in.KeyMarker), UploadIDMarker: *in.UploadIdMarker,
		NextKeyMarker: c.encode(page.Next.Key), NextUploadIDMarker: page.Next.ID, IsTruncated: page.Next.Key != ""}
	for _, prefix := range page.Prefixes {
		r.CommonPrefixes = append(r.CommonPrefixes, s3response.CommonPrefix{Prefix: c.encode(prefix)})
	}
	for _, u := range page.Entries {
		r.Uploads = append(r.Uploads, s3response.Upload{Key: c.encode(u.Key), UploadID: u.ID, Initiated: u.Created,
			Owner: c.owner(), Initiator: s3response.Initiator(c.owner()), StorageClass: types.StorageClass(u.Meta.Class),
			ChecksumAlgorithm: types.ChecksumAlgorithm(u.Meta.Checksum.Algorithm), ChecksumType: types.ChecksumType(u.Meta.Checksum.Type)})
	}
	return r, err
}
