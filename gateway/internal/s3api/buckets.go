package s3api

import (
	"context"
	"errors"
	"maps"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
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
	// The transaction checks this again. Checking first avoids an unused key in the Nexus cluster.
	switch was, err := o.Catalog.Bucket(o.ctx, b.Name); {
	case err == nil && was.Tenant == b.Tenant:
		return s3err.GetBucketErr(s3err.ErrBucketAlreadyOwnedByYou, b.Name)
	case err == nil:
		return catalog.ErrBucketExists
	case !errors.Is(err, catalog.ErrNoBucket):
		return err
	case !o.Blobs.CanSatisfy(b.Rule):
		return catalog.ErrTooFewBackends
	}
	if b.ID, err = o.Secrets.CreateBucketKey(o.ctx, b.Name); err != nil {
		return err
	}
	if err = o.Catalog.CreateBucket(o.ctx, b); err != nil && !errors.Is(err, catalog.ErrOutcomeUnknown) {
		o.deleteBucketKey(b)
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
	if b.Rule, err = applyPlacementTags(c.caller.PlacementRule, b.Tags); err != nil {
		return b, err
	}
	if b.Rule.Lock != c.caller.PlacementRule.Lock && !c.canUseRegionLock(b.Rule.Lock) {
		return b, badRequest("InvalidTag",
			"Each country of region_lock must have a store, and be one that the caller may use.")
	}
	if b.Rule.Lock != "" { // so that the owner can see it
		tags := map[string]string{"region_lock": strings.ReplaceAll(string(b.Rule.Lock), ",", "+")}
		maps.Copy(tags, b.Tags)
		b.Tags = tags
	}
	return b, c.rejectUnsupportedHeaders()
}

// applyPlacementTags applies the tags region_lock and storage_class to a rule. A tag cannot have a comma, so
// "+" separates the countries.
func applyPlacementTags(rule placement.Rule, tags map[string]string) (_ placement.Rule, err error) {
	if countries, ok := tags["region_lock"]; ok {
		if rule.Lock, err = placement.ParseRegionLock(strings.ReplaceAll(countries, "+", ",")); err != nil {
			return rule, badRequest("InvalidTag", "The tag region_lock takes codes of countries, such as DE+CH.")
		}
	}
	if class, ok := tags["storage_class"]; ok {
		rule.Class, err = placement.ClassByName(class)
	}
	return rule, err
}

// canUseRegionLock reports whether each country of a lock has a store that the caller may use.
func (c *authorizedRequest) canUseRegionLock(lock placement.RegionLock) bool {
	usable := map[string]bool{}
	for _, m := range c.Blobs.Backends() {
		usable[m.Country] = c.caller.PlacementRule.AllowsLocation(m.Client.Location)
	}
	for country := range strings.SplitSeq(string(lock), ",") {
		if !usable[country] {
			return false
		}
	}
	return true
}

// deleteBucketKey deletes the key of a bucket that does not exist, once a restore would not bring it back.
func (o *handler) deleteBucketKey(b catalog.Bucket) {
	ctx, cancel := context.WithTimeout(o.ctx, 10*time.Second)
	defer cancel()
	err := o.FlushCatalogBackup(ctx)
	if err == nil {
		err = o.Secrets.DeleteBucketKey(ctx, b.Name, b.ID)
	}
	if err != nil {
		o.Log.Warn("failed to delete an unused bucket key from the Nexus cluster", "error", err)
	}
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
	_, err = o.authorizeBucket(ctx, action, *in.Bucket)
	return &s3.HeadBucketOutput{}, err
}

// DeleteBucket deletes an empty bucket, and its key.
func (o *handler) DeleteBucket(ctx context.Context, name string) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "DeleteBucket", name)
	if err != nil {
		return err
	}
	switch err = o.Catalog.DeleteBucket(o.ctx, c.bucket.ID); {
	case err == nil:
		o.deleteBucketKey(c.bucket.Bucket)
	case errors.Is(err, catalog.ErrBucketNotEmpty) && c.bucket.Versioning != "":
		return s3err.GetBucketErr(s3err.ErrVersionedBucketNotEmpty, name)
	}
	return err
}
