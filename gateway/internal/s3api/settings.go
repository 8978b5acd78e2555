package s3api

import (
	"context"
	"encoding/json"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// maxCORS is the greatest size of a bucket's CORS rules, as in S3. Each request reads them.
const maxCORS = 64 << 10

// settings returns the settings of a bucket, if the caller may do an action.
func (o *operations) settings(ctx context.Context, action authz.Action, name string) (s catalog.Settings, err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, action, name)
	if err != nil {
		return s, err
	}
	return c.bucket.Settings, nil
}

// configure changes the settings of a bucket, if the caller may do an action.
func (o *operations) configure(ctx context.Context, action authz.Action, name string, edit func(*catalog.Bucket) error) (err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, action, name)
	if err != nil {
		return err
	}
	return o.Catalogue.Configure(o.ctx, c.bucket.ID, edit)
}

// failIf returns err, or else the given error of S3 if the condition holds.
func failIf(err error, condition bool, code s3err.ErrorCode) error {
	if err == nil && condition {
		return s3err.GetAPIError(code)
	}
	return err
}

// GetBucketAcl says that the owner has all rights. The library calls it before every operation.
func (o *operations) GetBucketAcl(ctx context.Context, in *s3.GetBucketAclInput) (_ []byte, err error) {
	defer o.translate(&err)
	b, err := o.lookUp(ctx, *in.Bucket)
	if err == nil && isAskedFor(ctx, "acl") {
		_, err = o.enter(ctx, "GetBucketAcl", *in.Bucket)
	}
	if err != nil {
		return nil, err
	}
	owner := auth.Grantee{Access: b.Tenant, Permission: auth.PermissionFullControl, Type: types.TypeCanonicalUser}
	return json.Marshal(auth.ACL{Owner: b.Tenant, Grantees: []auth.Grantee{owner}})
}

func (o *operations) GetBucketVersioning(ctx context.Context, name string) (r s3response.GetBucketVersioningOutput, err error) {
	if !isAskedFor(ctx, "versioning") {
		return r, nil
	}
	s, err := o.settings(ctx, "GetBucketVersioning", name)
	r.Status = given(types.BucketVersioningStatus(s.Versioning))
	return r, err
}

func (o *operations) PutBucketVersioning(ctx context.Context, name string, status types.BucketVersioningStatus) error {
	return o.configure(ctx, "PutBucketVersioning", name, func(b *catalog.Bucket) error {
		if b.Versioning = string(status); b.Locking != nil && status != catalog.Enabled {
			return s3err.GetAPIError(s3err.ErrSuspendedVersioningNotAllowed)
		}
		return nil
	})
}

// GetBucketPolicy is also what the library asks first for an unsigned request, which thereby ends.
func (o *operations) GetBucketPolicy(ctx context.Context, name string) ([]byte, error) {
	s, err := o.settings(ctx, "GetBucketPolicy", name)
	return []byte(s.Policy), failIf(err, s.Policy == "", s3err.ErrNoSuchBucketPolicy)
}

func (o *operations) PutBucketPolicy(ctx context.Context, name string, policy []byte) error {
	return o.configure(ctx, "PutBucketPolicy", name, func(b *catalog.Bucket) error {
		if _, err := s3policy.Parse(policy); err != nil {
			return badRequest("MalformedPolicy", err.Error())
		}
		b.Policy = string(policy)
		return nil
	})
}

func (o *operations) DeleteBucketPolicy(ctx context.Context, name string) error {
	return o.configure(ctx, "DeleteBucketPolicy", name, func(b *catalog.Bucket) error { b.Policy = ""; return nil })
}

func (o *operations) GetBucketTagging(ctx context.Context, name string) (map[string]string, error) {
	s, err := o.settings(ctx, "GetBucketTagging", name)
	return s.Tags, failIf(err, len(s.Tags) == 0, s3err.ErrBucketTaggingNotFound)
}

func (o *operations) PutBucketTagging(ctx context.Context, name string, tags map[string]string) error {
	return o.configure(ctx, "PutBucketTagging", name, func(b *catalog.Bucket) error {
		if rule, err := ruleOfTags(b.Rule, tags); err != nil || rule != b.Rule {
			return badRequest("InvalidTag", "The tags region_lock and storage_class are fixed when a bucket is created. This one has "+b.Rule.String()+".")
		}
		b.Tags = tags
		return nil
	})
}

func (o *operations) DeleteBucketTagging(ctx context.Context, name string) error {
	return o.PutBucketTagging(ctx, name, nil)
}

// GetBucketCors is also called for the questions of browsers, which are never signed.
func (o *operations) GetBucketCors(ctx context.Context, name string) (_ []byte, err error) {
	defer o.translate(&err)
	b, err := o.lookUp(ctx, name)
	if err == nil && isAskedFor(ctx, "cors") {
		_, err = o.enter(ctx, "GetBucketCORS", name)
	}
	if err != nil {
		return nil, err
	}
	return []byte(b.CORS), failIf(nil, b.CORS == "", s3err.ErrNoSuchCORSConfiguration)
}

func (o *operations) PutBucketCors(ctx context.Context, name string, rules []byte) error {
	return o.configure(ctx, "PutBucketCORS", name, func(b *catalog.Bucket) error {
		if len(rules) > maxCORS {
			return s3err.GetMaxMessageLengthExceeded(maxCORS)
		}
		b.CORS = string(rules)
		return nil
	})
}

func (o *operations) DeleteBucketCors(ctx context.Context, name string) error {
	return o.PutBucketCors(ctx, name, nil)
}

// GetBucketOwnershipControls returns a setting without effect: every object belongs to its bucket's owner.
func (o *operations) GetBucketOwnershipControls(ctx context.Context, name string) (types.ObjectOwnership, error) {
	s, err := o.settings(ctx, "GetBucketOwnershipControls", name)
	return types.ObjectOwnership(s.Ownership), failIf(err, s.Ownership == "", s3err.ErrOwnershipControlsNotFound)
}

func (o *operations) PutBucketOwnershipControls(ctx context.Context, name string, ownership types.ObjectOwnership) error {
	return o.configure(ctx, "PutBucketOwnershipControls", name, func(b *catalog.Bucket) error { b.Ownership = string(ownership); return nil })
}

func (o *operations) DeleteBucketOwnershipControls(ctx context.Context, name string) error {
	return o.PutBucketOwnershipControls(ctx, name, "")
}

// given returns nil for a zero value, which then is not in the answer.
func given[T comparable](value T) *T {
	if value == *new(T) {
		return nil
	}
	return &value
}
