package s3api

import (
	"context"
	"encoding/json"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// maxCORSConfigBytes is the greatest size of a bucket's CORS rules, as in S3. Each request reads them.
const maxCORSConfigBytes = 64 << 10

// bucketSettings returns the settings of a bucket, if the caller may do an action.
func (o *handler) bucketSettings(
	ctx context.Context, action authz.Action, name string,
) (s catalog.BucketSettings, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, action, name)
	if err != nil {
		return s, err
	}
	return c.bucket.BucketSettings, nil
}

// updateBucketSettings changes the settings of a bucket, if the caller may do an action.
func (o *handler) updateBucketSettings(
	ctx context.Context, action authz.Action, name string, edit func(*catalog.Bucket) error,
) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, action, name)
	if err != nil {
		return err
	}
	return o.Catalog.UpdateBucketSettings(o.ctx, c.bucket.ID, edit)
}

// failIf returns err, or else the given error of S3 if the condition holds.
func failIf(err error, condition bool, code s3err.ErrorCode) error {
	if err == nil && condition {
		return s3err.GetAPIError(code)
	}
	return err
}

// GetBucketAcl says that the owner has all rights. The library calls it before every operation.
func (o *handler) GetBucketAcl(ctx context.Context, in *s3.GetBucketAclInput) (_ []byte, err error) {
	defer o.translateError(&err)
	b, err := o.lookupBucket(ctx, *in.Bucket)
	if err == nil && isSubresourceGet(ctx, "acl") {
		_, err = o.authorizeBucket(ctx, "GetBucketAcl", *in.Bucket)
	}
	if err != nil {
		return nil, err
	}
	owner := auth.Grantee{Access: b.Tenant, Permission: auth.PermissionFullControl, Type: types.TypeCanonicalUser}
	return json.Marshal(auth.ACL{Owner: b.Tenant, Grantees: []auth.Grantee{owner}})
}

func (o *handler) GetBucketVersioning(
	ctx context.Context, name string,
) (r s3response.GetBucketVersioningOutput, err error) {
	if !isSubresourceGet(ctx, "versioning") {
		return r, nil
	}
	s, err := o.bucketSettings(ctx, "GetBucketVersioning", name)
	r.Status = nilIfZero(types.BucketVersioningStatus(s.Versioning))
	return r, err
}

func (o *handler) PutBucketVersioning(ctx context.Context, name string, status types.BucketVersioningStatus) error {
	return o.updateBucketSettings(ctx, "PutBucketVersioning", name, func(b *catalog.Bucket) error {
		if b.Versioning = string(status); b.ObjectLock != nil && status != catalog.VersioningEnabled {
			return s3err.GetAPIError(s3err.ErrSuspendedVersioningNotAllowed)
		}
		return nil
	})
}

// GetBucketPolicy is also what the library asks first for an unsigned request, which thereby ends.
func (o *handler) GetBucketPolicy(ctx context.Context, name string) ([]byte, error) {
	s, err := o.bucketSettings(ctx, "GetBucketPolicy", name)
	return []byte(s.Policy), failIf(err, s.Policy == "", s3err.ErrNoSuchBucketPolicy)
}

func (o *handler) DeleteBucketPolicy(ctx context.Context, name string) error {
	return o.updateBucketSettings(ctx, "DeleteBucketPolicy", name, func(b *catalog.Bucket) error {
		b.Policy = ""
		return nil
	})
}

func (o *handler) GetBucketTagging(ctx context.Context, name string) (_ map[string]string, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "GetBucketTagging", name)
	if err != nil {
		return nil, err
	}
	tags := bucketTagsWithPlacement(c.bucket.Bucket)
	return tags, failIf(nil, len(tags) == 0, s3err.ErrBucketTaggingNotFound)
}

func (o *handler) PutBucketTagging(ctx context.Context, name string, tags map[string]string) error {
	return o.updateBucketSettings(ctx, "PutBucketTagging", name, func(b *catalog.Bucket) error {
		return replaceBucketTags(b, tags)
	})
}

func (o *handler) DeleteBucketTagging(ctx context.Context, name string) error {
	return o.PutBucketTagging(ctx, name, nil)
}

// GetBucketCors is also called for the questions of browsers, which are never signed.
func (o *handler) GetBucketCors(ctx context.Context, name string) (_ []byte, err error) {
	defer o.translateError(&err)
	b, err := o.lookupBucket(ctx, name)
	if err == nil && isSubresourceGet(ctx, "cors") {
		_, err = o.authorizeBucket(ctx, "GetBucketCORS", name)
	}
	if err != nil {
		return nil, err
	}
	return []byte(b.CORS), failIf(nil, b.CORS == "", s3err.ErrNoSuchCORSConfiguration)
}

func (o *handler) PutBucketCors(ctx context.Context, name string, rules []byte) error {
	return o.updateBucketSettings(ctx, "PutBucketCORS", name, func(b *catalog.Bucket) error {
		if len(rules) > maxCORSConfigBytes {
			return s3err.GetMaxMessageLengthExceeded(maxCORSConfigBytes)
		}
		b.CORS = string(rules)
		return nil
	})
}

func (o *handler) DeleteBucketCors(ctx context.Context, name string) error {
	return o.PutBucketCors(ctx, name, nil)
}

// GetBucketOwnershipControls returns a setting without effect: every object belongs to its bucket's owner.
func (o *handler) GetBucketOwnershipControls(ctx context.Context, name string) (types.ObjectOwnership, error) {
	s, err := o.bucketSettings(ctx, "GetBucketOwnershipControls", name)
	return types.ObjectOwnership(s.Ownership), failIf(err, s.Ownership == "", s3err.ErrOwnershipControlsNotFound)
}

func (o *handler) PutBucketOwnershipControls(ctx context.Context, name string, ownership types.ObjectOwnership) error {
	return o.updateBucketSettings(ctx, "PutBucketOwnershipControls", name, func(b *catalog.Bucket) error {
		b.Ownership = string(ownership)
		return nil
	})
}

func (o *handler) DeleteBucketOwnershipControls(ctx context.Context, name string) error {
	return o.PutBucketOwnershipControls(ctx, name, "")
}

// GetBucketWebsite says that no bucket is a website.
func (o *handler) GetBucketWebsite(ctx context.Context, name string) ([]byte, error) {
	_, err := o.bucketSettings(ctx, "GetBucketWebsite", name)
	return nil, failIf(err, true, s3err.ErrNoSuchWebsiteConfiguration)
}

func (o *handler) DeleteBucketWebsite(ctx context.Context, name string) error {
	_, err := o.bucketSettings(ctx, "DeleteBucketWebsite", name)
	return err
}

// getReplication says that no bucket is replicated to another one.
func (o *handler) getReplication(ctx fiber.Ctx) (*controllers.Response, error) {
	if _, err := o.authorizeRoute(ctx, "GetReplicationConfiguration"); err != nil {
		return nil, err
	}
	return nil, notFound("ReplicationConfigurationNotFoundError", "The bucket has no replication rules.")
}

// nilIfZero returns nil for a zero value, which then is not in the response.
func nilIfZero[T comparable](value T) *T {
	if value == *new(T) {
		return nil
	}
	return &value
}
