package s3api

import (
	"cmp"
	"context"
	"crypto/md5"
	"encoding/hex"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// Limits, as in S3.
const (
	maxKey       = 1024
	maxTags      = 10
	maxDeletions = 1000
)

// newMeta reads what a request says about a new object. Tags and object locks need rights of their own.
func (c *call) newMeta(user map[string]string, tagging *string) (m catalog.Meta, err error) {
	if len(c.key) > maxKey {
		return m, s3err.GetKeyTooLongErr(int64(len(c.key)), maxKey)
	}
	if err := c.checkHeaders(); err != nil {
		return m, err
	}
	isTransport := func(encoding string) bool { return strings.TrimSpace(encoding) == "aws-chunked" }
	encodings := slices.DeleteFunc(strings.Split(c.header("content-encoding"), ","), isTransport)
	m.Headers = catalog.Headers{User: user, Type: cmp.Or(c.header("content-type"), "binary/octet-stream"),
		Encoding: strings.TrimSpace(strings.Join(encodings, ",")), Disposition: c.header("content-disposition"), Language: c.header("content-language"),
		Cache: c.header("cache-control"), Expires: c.header("expires"), Redirect: c.header("x-amz-website-redirect-location")}
	if h := m.Headers; len(h.Type+h.Encoding+h.Disposition+h.Language+h.Cache+h.Expires+h.Redirect) > 8<<10 { // only a form can be so long
		return m, s3err.GetRequestHeaderSectionTooLargeErr(8 << 10)
	}
	m.Class = cmp.Or(c.header("x-amz-storage-class"), c.bucket.Rule.Class.Name)
	if _, err := placement.ClassOf(m.Class); err != nil {
		return m, err
	}
	if m.Tags, err = backend.ParseObjectTags(aws.ToString(tagging)); len(m.Tags) > 0 {
		err = failIf(c.authorise("PutObjectTagging"), len(m.Tags) > maxTags, s3err.ErrObjectTaggingLimited)
	}
	if err == nil {
		err = c.readLocks(&m)
	}
	return m, err
}

func (c *call) readLocks(m *catalog.Meta) error {
	mode, hold := c.header("x-amz-object-lock-mode"), c.header("x-amz-object-lock-legal-hold")
	if (mode != "" || hold == "ON") && c.bucket.Locking == nil {
		return s3err.GetAPIError(s3err.ErrMissingObjectLockConfigurationNoSpaces)
	}
	if mode != "" {
		until, err := time.Parse(time.RFC3339, c.header("x-amz-object-lock-retain-until-date"))
		if err != nil || until.Before(time.Now()) || mode != "GOVERNANCE" && mode != "COMPLIANCE" {
			return s3err.GetInvalidArgumentErr(s3err.InvalidArgObjectLockMode, mode)
		}
		if err := c.authorise("PutObjectRetention"); err != nil {
			return err
		}
		m.Retention = retention(mode, until)
	}
	if hold != "ON" {
		return nil
	}
	m.Hold = new(true)
	return c.authorise("PutObjectLegalHold")
}

// condition returns what If-Match and If-None-Match ask of the object that a write replaces.
func (c *call) condition() catalog.Condition {
	match, noneMatch := given(unquoted(c.header("if-match"))), given(unquoted(c.header("if-none-match")))
	return func(current *catalog.Object) error {
		if current == nil {
			return backend.EvaluateObjectPutPreconditions("", match, noneMatch, false)
		}
		return backend.EvaluateObjectPutPreconditions(current.ETag, resolve(match, current), noneMatch, true)
	}
}

// resolve returns the ETag that If-Match asks for, where "*" fits every object.
func resolve(match *string, o *catalog.Object) *string {
	if aws.ToString(match) == "*" {
		return &o.ETag
	}
	return match
}

func quoted(etag string) *string  { return new(`"` + etag + `"`) }
func unquoted(etag string) string { return strings.Trim(etag, `"`) }

// stored is a body whose blobs are in the stores, and not yet in the catalogue.
type stored struct {
	blob.Content
	size     int64
	etag     string
	checksum catalog.Checksum
}

func (c *call) bucketKey() (blob.Key, error) {
	return c.Secrets.BucketKey(c.ctx, c.bucket.Name, c.bucket.ID)
}

// store sends a body to the stores, under the region lock of the call's bucket. The caller must then commit
// it, and pass the result to settle.
func (c *call) store(body io.Reader, size int64, class string, want catalog.Checksum) (s stored, err error) {
	if size < 0 || size > maxObject {
		return s, s3err.GetEntityTooLargeErr(size, maxObject)
	}
	to := blob.Target{Folder: blob.Objects, Rule: c.bucket.Rule, Tenant: c.bucket.Tenant}
	if to.Rule.Class, err = placement.ClassOf(class); err != nil {
		return s, err
	}
	if to.Key, err = c.bucketKey(); err != nil {
		return s, err
	}
	want.Algorithm = cmp.Or(want.Algorithm, defaultAlgorithm)
	checked, err := hashing(body, want)
	if err != nil {
		return s, err
	}
	etag := md5.New()
	s.Content, err = c.Stores.Write(c.ctx, to, io.TeeReader(checked, etag), size)
	s.size, s.etag = size, hex.EncodeToString(etag.Sum(nil))
	s.checksum = catalog.Checksum{Algorithm: want.Algorithm, Type: fullObject, Value: checked.Sum()}
	return s, err
}

// settle deletes the blobs of a commit that has surely failed. It returns the commit's error.
func (c *call) settle(s stored, err error) error {
	if err != nil && !errors.Is(err, catalog.ErrUnknown) {
		c.Stores.Discard(blob.Objects, s.Blobs)
	}
	return err
}

// commit makes a body the latest version of the call's object.
func (c *call) commit(s stored, meta catalog.Meta) (catalog.Object, error) {
	meta.Checksum = s.checksum
	o := catalog.Object{Key: c.key, Size: s.size, ETag: s.etag, Meta: meta, Segments: s.Segments}
	o, err := c.Catalogue.Put(c.ctx, c.bucket.ID, o, s.Blobs, c.condition())
	return o, c.settle(s, err)
}

// versionOf returns the id of a version for an answer. A bucket that never had versions names none.
func (c *call) versionOf(o catalog.Object) string {
	if c.bucket.Versioning == "" && o.Version == catalog.Null {
		return ""
	}
	return o.Version
}

// PutObject creates or replaces an object.
func (o *operations) PutObject(ctx context.Context, in s3response.PutObjectInput) (r s3response.PutObjectOutput, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "PutObject", *in.Bucket, *in.Key, "")
	if err != nil {
		return r, err
	}
	meta, err := c.newMeta(in.Metadata, in.Tagging)
	if err != nil {
		return r, err
	}
	body, size, err := c.content(in.Body, *in.ContentLength)
	if err != nil {
		return r, err
	}
	s, err := c.store(body, size, meta.Class, announced(&in, in.ChecksumAlgorithm))
	if err != nil {
		return r, err
	}
	object, err := c.commit(s, meta)
	if err != nil {
		return r, err
	}
	r = s3response.PutObjectOutput{ETag: *quoted(object.ETag), Size: &object.Size}
	if object.Version != catalog.Null {
		r.VersionID = object.Version
	}
	setChecksum(&r, s.checksum)
	return r, nil
}

// DeleteObject deletes an object or a version. As in S3, it succeeds if there is none.
func (o *operations) DeleteObject(ctx context.Context, in *s3.DeleteObjectInput) (_ *s3.DeleteObjectOutput, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "DeleteObject", *in.Bucket, aws.ToString(in.Key), aws.ToString(in.VersionId))
	if err != nil {
		return nil, err
	}
	if c.key == "" || len(c.key) > maxKey {
		return nil, s3err.GetKeyTooLongErr(int64(len(c.key)), maxKey)
	}
	when := func(current *catalog.Object) error {
		if current == nil {
			return nil
		}
		return backend.EvaluateObjectDeletePreconditions(current.ETag, current.Modified, current.Size, backend.ObjectDeletePreconditions{
			IfMatch: resolve(backend.TrimEtag(in.IfMatch), current), IfMatchLastModTime: in.IfMatchLastModifiedTime, IfMatchSize: in.IfMatchSize})
	}
	deleted, err := o.Catalogue.Delete(o.ctx, c.bucket.ID, catalog.Deletion{Key: c.key, Version: c.version, Bypass: c.canBypass(), When: when})
	return &s3.DeleteObjectOutput{DeleteMarker: &deleted.Marker, VersionId: given(cmp.Or(c.version, c.versionOf(deleted)))}, err
}

// DeleteObjects deletes several objects, and says for each whether it succeeded.
func (o *operations) DeleteObjects(ctx context.Context, in *s3.DeleteObjectsInput) (r s3response.DeleteResult, err error) {
	if len(in.Delete.Objects) > maxDeletions {
		return r, s3err.GetAPIError(s3err.ErrMalformedXML)
	}
	for _, one := range in.Delete.Objects {
		out, err := o.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: in.Bucket, Key: one.Key, VersionId: one.VersionId,
			IfMatch: one.ETag, IfMatchLastModifiedTime: one.LastModifiedTime, IfMatchSize: one.Size})
		if err != nil {
			failure := toS3(err).BaseError()
			r.Error = append(r.Error, types.Error{Key: one.Key, VersionId: one.VersionId, Code: &failure.Code, Message: &failure.Description})
			continue
		}
		deleted := types.DeletedObject{Key: one.Key, VersionId: one.VersionId, DeleteMarker: out.DeleteMarker}
		if *out.DeleteMarker {
			deleted.DeleteMarkerVersionId = out.VersionId
		}
		r.Deleted = append(r.Deleted, deleted)
	}
	return r, nil
}
