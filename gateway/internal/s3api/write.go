package s3api

import (
	"cmp"
	"context"
	"crypto/md5"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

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

// Limits, as in S3.
const (
	maxObjectKeyLength = 1024
	maxTagsPerObject   = 10
	maxKeysPerDelete   = 1000
)

// parseObjectMeta reads what a request says about a new object. Tags and object locks need rights of their own.
func (c *authorizedRequest) parseObjectMeta(user map[string]string, tagging *string) (m catalog.ObjectMeta, err error) {
	isTransport := func(encoding string) bool { return strings.TrimSpace(encoding) == "aws-chunked" }
	encodings := slices.DeleteFunc(strings.Split(c.header("content-encoding"), ","), isTransport)
	m.Headers = catalog.Headers{
		UserMetadata:       user,
		ContentType:        cmp.Or(c.header("content-type"), "binary/octet-stream"),
		ContentEncoding:    strings.TrimSpace(strings.Join(encodings, ",")),
		ContentDisposition: c.header("content-disposition"),
		ContentLanguage:    c.header("content-language"),
		CacheControl:       c.header("cache-control"),
		Expires:            c.header("expires"),
		WebsiteRedirect:    c.header("x-amz-website-redirect-location"),
	}
	if h := m.Headers; len(h.ContentType+h.ContentEncoding+h.ContentDisposition+h.ContentLanguage+h.CacheControl+
		h.Expires+h.WebsiteRedirect) > 8<<10 { // only a form can be so long
		return m, s3err.GetRequestHeaderSectionTooLargeErr(8 << 10)
	}
	if m.StorageClass, err = c.chooseStorageClass(); err != nil {
		return m, err
	}
	if m.Tags, err = backend.ParseObjectTags(aws.ToString(tagging)); len(m.Tags) > 0 {
		err = failIf(c.authorize("PutObjectTagging"), len(m.Tags) > maxTagsPerObject, s3err.ErrObjectTaggingLimited)
	}
	if err == nil {
		err = c.parseObjectLockHeaders(&m)
	}
	return m, err
}

func (c *authorizedRequest) parseObjectLockHeaders(m *catalog.ObjectMeta) error {
	mode, hold := c.header("x-amz-object-lock-mode"), c.header("x-amz-object-lock-legal-hold")
	if (mode != "" || hold == "ON") && c.bucket.ObjectLock == nil {
		return s3err.GetAPIError(s3err.ErrMissingObjectLockConfigurationNoSpaces)
	}
	if hold != "" && hold != "ON" && hold != "OFF" { // the library checks headers, but not the fields of a form
		return s3err.GetInvalidArgumentErr(s3err.InvalidArgLegalHoldStatus, hold)
	}
	if date := c.header("x-amz-object-lock-retain-until-date"); mode != "" || date != "" {
		until, err := time.Parse(time.RFC3339, date)
		if err != nil || until.Before(time.Now()) || mode != "GOVERNANCE" && mode != "COMPLIANCE" {
			return s3err.GetInvalidArgumentErr(s3err.InvalidArgObjectLockMode, mode)
		}
		if err := c.authorize("PutObjectRetention"); err != nil {
			return err
		}
		m.Retention = newRetention(mode, until)
	}
	if hold != "ON" {
		return nil
	}
	m.LegalHold = new(true)
	return c.authorize("PutObjectLegalHold")
}

// writePrecondition returns what If-Match and If-None-Match ask of the object that a write replaces.
func (c *authorizedRequest) writePrecondition() catalog.Precondition {
	match, noneMatch := nilIfZero(unquoteETag(c.header("if-match"))), nilIfZero(unquoteETag(c.header("if-none-match")))
	return func(current *catalog.Object) error {
		if current == nil {
			return backend.EvaluateObjectPutPreconditions("", match, noneMatch, false)
		}
		return backend.EvaluateObjectPutPreconditions(current.ETag, resolveETagList(match, current), noneMatch,
			true)
	}
}

// resolveETagList returns the object's ETag if a condition names it, in a list or by "*". Otherwise it returns the
// condition. The library compares only single ETags.
func resolveETagList(condition *string, o *catalog.Object) *string {
	for etag := range strings.SplitSeq(aws.ToString(condition), ",") {
		if etag = strings.TrimSpace(etag); etag == "*" || etag != "" && unquoteETag(etag) == o.ETag {
			return &o.ETag
		}
	}
	return condition
}

func quoteETag(etag string) *string  { return new(`"` + etag + `"`) }
func unquoteETag(etag string) string { return strings.Trim(etag, `"`) }

// uncommittedBody is a body whose blobs are in the stores, and not yet in the catalog.
type uncommittedBody struct {
	blob.WriteResult
	size     int64
	etag     string
	checksum catalog.Checksum
}

// writeBodyToBackends sends a body to the stores, under the region lock of the call's bucket. The caller must then
// commit it, and pass the result to discardIfFailed.
func (c *authorizedRequest) writeBodyToBackends(
	body io.Reader, size int64, class string, want catalog.Checksum,
) (s uncommittedBody, err error) {
	if size < 0 || size > maxPutOrPartBytes {
		return s, s3err.GetEntityTooLargeErr(size, maxPutOrPartBytes)
	}
	to := blob.WriteTarget{Folder: blob.ObjectsFolder, PlacementRule: c.bucket.PlacementRule, Tenant: c.bucket.Tenant}
	if to.PlacementRule.Class, err = placement.ClassByName(class); err != nil {
		return s, err
	}
	to.WrappingKey, to.PlacementSeed = c.bucket.BlobWrappingKey, c.placementSeed
	want.Algorithm = cmp.Or(want.Algorithm, defaultChecksumAlgorithm)
	checked, err := newChecksumReader(body, want)
	if err != nil {
		return s, err
	}
	etag := md5.New()
	s.WriteResult, err = c.Blobs.Write(c.ctx, to, io.TeeReader(checked, etag), size)
	s.size, s.etag = size, hex.EncodeToString(etag.Sum(nil))
	s.checksum = catalog.Checksum{Algorithm: want.Algorithm, Type: checksumTypeFullObject, Value: checked.Sum()}
	return s, err
}

// discardIfFailed deletes the blobs of a commit that has surely failed. It returns the commit's error.
func (c *authorizedRequest) discardIfFailed(s uncommittedBody, err error) error {
	if err != nil && !errors.Is(err, catalog.ErrOutcomeUnknown) {
		c.Blobs.DeleteAsync(blob.ObjectsFolder, s.Blobs)
	}
	return err
}

// commitObject makes a body the latest version of the call's object.
func (c *authorizedRequest) commitObject(s uncommittedBody, meta catalog.ObjectMeta) (catalog.Object, error) {
	if err := c.checkNotRevoked(maxPolicyAgeAtCommit); err != nil {
		return catalog.Object{}, c.discardIfFailed(s, err)
	}
	meta.Checksum = s.checksum
	o := catalog.Object{Key: c.objectKey, Size: s.size, ETag: s.etag, Meta: meta, Segments: s.Segments}
	o, err := c.Catalog.PutObject(c.ctx, c.bucket.ID, o, s.Blobs, c.writePrecondition())
	if err == nil {
		c.setStorageAndExpiryHeaders(o)
	}
	return o, c.discardIfFailed(s, err)
}

// responseVersionID returns the id of a version for a response. A bucket that never had versions names none.
func (c *authorizedRequest) responseVersionID(o catalog.Object) string {
	if c.bucket.Versioning == "" && o.Version == catalog.NullVersionID {
		return ""
	}
	return o.Version
}

// PutObject creates or replaces an object.
func (o *handler) PutObject(
	ctx context.Context, in s3response.PutObjectInput,
) (r s3response.PutObjectOutput, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "PutObject", *in.Bucket, *in.Key, "")
	if err != nil {
		return r, err
	}
	meta, err := c.parseObjectMeta(in.Metadata, in.Tagging)
	if err != nil {
		return r, err
	}
	if named := postFormFieldsOf(c.httpCtx)["bucket"]; named != "" && named != *in.Bucket {
		return r, badRequest("InvalidArgument", "The form field bucket names another bucket than the URL.")
	}
	checksum, err := c.checksumOfPut(requestedChecksum(&in, in.ChecksumAlgorithm))
	if err != nil {
		return r, err
	}
	body, size, err := c.uploadBody(in.Body, *in.ContentLength)
	if err != nil {
		return r, err
	}
	s, err := c.writeBodyToBackends(body, size, meta.StorageClass, checksum)
	if err != nil {
		return r, err
	}
	object, err := c.commitObject(s, meta)
	if err != nil {
		return r, err
	}
	r = s3response.PutObjectOutput{ETag: *quoteETag(object.ETag), Size: &object.Size}
	if object.Version != catalog.NullVersionID {
		r.VersionID = object.Version
	}
	setChecksum(&r, s.checksum)
	return r, nil
}

// DeleteObject deletes an object or a version. As in S3, it succeeds if there is none.
func (o *handler) DeleteObject(ctx context.Context, in *s3.DeleteObjectInput) (_ *s3.DeleteObjectOutput, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "DeleteObject", *in.Bucket, aws.ToString(in.Key), aws.ToString(in.VersionId))
	if err != nil {
		return nil, err
	}
	if c.objectKey == "" {
		return nil, s3err.GetKeyTooLongErr(int64(len(c.objectKey)), maxObjectKeyLength)
	}
	when := func(current *catalog.Object) error {
		if current == nil {
			return nil
		}
		return backend.EvaluateObjectDeletePreconditions(current.ETag, current.Modified,
			current.Size, backend.ObjectDeletePreconditions{
				IfMatch:            resolveETagList(backend.TrimEtag(in.IfMatch), current),
				IfMatchLastModTime: in.IfMatchLastModifiedTime,
				IfMatchSize:        in.IfMatchSize,
			})
	}
	deleted, err := o.Catalog.DeleteObject(o.ctx, c.bucket.ID, catalog.DeleteRequest{
		Key:              c.objectKey,
		Version:          c.versionID,
		BypassGovernance: c.canBypassGovernance(),
		Precondition:     when,
	})
	return &s3.DeleteObjectOutput{
		DeleteMarker: &deleted.IsDeleteMarker,
		VersionId:    nilIfZero(cmp.Or(c.versionID, c.responseVersionID(deleted))),
	}, err
}

// DeleteObjects deletes several objects, and says for each whether it succeeded.
func (o *handler) DeleteObjects(ctx context.Context, in *s3.DeleteObjectsInput) (r s3response.DeleteResult, err error) {
	if len(in.Delete.Objects) > maxKeysPerDelete {
		return r, errMalformedXML
	}
	request := ctx.(*fasthttp.RequestCtx)
	if err := checkRequestAllowList(request); err != nil { // so that it fails as a whole
		return r, err
	}
	var options struct{ Quiet bool } // the library drops it
	if xml.Unmarshal(request.Request.Body(), &options) != nil {
		return r, errMalformedXML
	}
	for _, one := range in.Delete.Objects {
		out, err := o.DeleteObject(ctx, &s3.DeleteObjectInput{
			Bucket:                  in.Bucket,
			Key:                     one.Key,
			VersionId:               one.VersionId,
			IfMatch:                 one.ETag,
			IfMatchLastModifiedTime: one.LastModifiedTime,
			IfMatchSize:             one.Size,
		})
		if err != nil {
			failure := toS3Error(err).BaseError()
			r.Error = append(r.Error, types.Error{
				Key:       one.Key,
				VersionId: one.VersionId,
				Code:      &failure.Code,
				Message:   &failure.Description,
			})
			continue
		}
		deleted := types.DeletedObject{Key: one.Key, VersionId: one.VersionId, DeleteMarker: out.DeleteMarker}
		if *out.DeleteMarker {
			deleted.DeleteMarkerVersionId = out.VersionId
		}
		if !options.Quiet {
			r.Deleted = append(r.Deleted, deleted)
		}
	}
	return r, nil
}
