package s3api

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// CreateBucket creates a bucket of the caller's tenant.
func (o *handler) CreateBucket(ctx context.Context, in *s3.CreateBucketInput, _ []byte) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeTenant(ctx, "CreateBucket", *in.Bucket)
	if err != nil {
		return err
	}
	b, err := c.newBucket(in)
	if err != nil {
		return err
	}
	if !authz.IsUnqualifiedBucketName(b.Name) {
		return badRequest("InvalidBucketName",
			"A name with "+authz.BucketTenantSeparator+" means the bucket of another tenant; choose a name without it.")
	}
	if err = o.Catalog.CreateBucket(o.ctx, b); errors.Is(err, catalog.ErrBucketExists) {
		return s3err.GetBucketErr(s3err.ErrBucketAlreadyOwnedByYou, b.Name)
	}
	return err
}

func (c *authorizedRequest) newBucket(in *s3.CreateBucketInput) (b catalog.Bucket, err error) {
	b = c.bucket.Bucket
	b.Created, b.Ownership = time.Now(), string(in.ObjectOwnership)
	if aws.ToBool(in.ObjectLockEnabledForBucket) {
		b.Versioning, b.ObjectLock = catalog.VersioningEnabled, &catalog.ObjectLockConfig{}
	}
	if b.Tags, err = backend.ParseCreateBucketTags(in.CreateBucketConfiguration.Tags); err != nil {
		return b, err
	}
	if owner := c.header("x-amz-expected-bucket-owner"); owner != "" && owner != b.Tenant {
		return b, errDenied
	}
	countries, class, err := extractPlacementTags(b.Tags)
	if err != nil {
		return b, err
	}
	switch b.PlacementRule, err = c.caller.NewPlacementRule(countries, class, c.Blobs.ActiveLocations()); {
	case errors.Is(err, authz.ErrInvalidRegionLock):
		return b, badRequest("InvalidTag", err.Error())
	case errors.Is(err, authz.ErrUnsatisfiablePlacement):
		return b, badRequest("InvalidStorageClass", err.Error())
	}
	return b, err
}

// ListBuckets returns the buckets of the caller's tenant.
func (o *handler) ListBuckets(
	ctx context.Context, in s3response.ListBucketsInput,
) (r s3response.ListAllMyBucketsResult, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeTenant(ctx, "ListAllMyBuckets", "")
	if err != nil {
		return r, err
	}
	buckets, err := o.Catalog.ListBuckets(o.ctx, c.caller.Tenant)
	r.Owner, r.Prefix = s3response.CanonicalUser(c.owner()), in.Prefix
	if region := queryParam(ctx, "bucket-region"); region != "" && region != ctx.Value(string(utils.ContextKeyRegion)) {
		return r, err
	}
	for _, b := range buckets {
		if !strings.HasPrefix(b.Name, in.Prefix) || b.Name <= in.ContinuationToken {
			continue
		}
		if n := len(r.Buckets.Bucket); n > 0 && n == int(in.MaxBuckets) {
			r.ContinuationToken = r.Buckets.Bucket[n-1].Name
			break
		}
		r.Buckets.Bucket = append(r.Buckets.Bucket,
			s3response.ListAllMyBucketsEntry{Name: b.Name, CreationDate: b.Created})
	}
	return r, err
}

func (c *authorizedRequest) owner() s3response.Owner {
	return s3response.Owner{ID: c.bucket.Tenant, DisplayName: c.bucket.Tenant}
}

// HeadBucket reports whether a bucket exists. The library also calls it for the bucket's location.
func (o *handler) HeadBucket(ctx context.Context, in *s3.HeadBucketInput) (_ *s3.HeadBucketOutput, err error) {
	defer o.translateError(&err)
	action := authz.Action("ListBucket")
	if isSubresourceGet(ctx, "location") {
		action = "GetBucketLocation"
	}
	c, err := o.authorizeBucket(ctx, action, *in.Bucket)
	if err != nil {
		return nil, err
	}
	c.setPlacementHeaders()
	return &s3.HeadBucketOutput{}, nil
}

// DeleteBucket deletes an empty bucket, and its key.
func (o *handler) DeleteBucket(ctx context.Context, name string) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "DeleteBucket", name)
	if err != nil {
		return err
	}
	err = o.Catalog.DeleteBucket(o.ctx, c.bucket.ID)
	if errors.Is(err, catalog.ErrBucketNotEmpty) && c.bucket.Versioning != "" {
		return s3err.GetBucketErr(s3err.ErrVersionedBucketNotEmpty, name)
	}
	return err
}
