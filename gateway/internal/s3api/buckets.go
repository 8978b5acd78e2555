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
func (o *operations) CreateBucket(ctx context.Context, in *s3.CreateBucketInput, _ []byte) (err error) {
	defer o.translate(&err)
	c, err := o.enterTenant(ctx, "CreateBucket", *in.Bucket)
	if err != nil {
		return err
	}
	b, err := c.newBucket(in)
	if err != nil {
		return err
	}
	// The transaction checks this again. Checking first avoids an unused key in the Nexus cluster.
	switch was, err := o.Catalogue.Bucket(o.ctx, b.Name); {
	case err == nil && was.Tenant == b.Tenant:
		return s3err.GetBucketErr(s3err.ErrBucketAlreadyOwnedByYou, b.Name)
	case err == nil:
		return catalog.ErrBucketExists
	case !errors.Is(err, catalog.ErrNoBucket):
		return err
	case !o.Stores.CanMeet(b.Rule):
		return catalog.ErrNoPlace
	}
	if b.ID, err = o.Secrets.CreateBucketKey(o.ctx, b.Name); err != nil {
		return err
	}
	if err = o.Catalogue.CreateBucket(o.ctx, b); err != nil && !errors.Is(err, catalog.ErrUnknown) {
		o.deleteKey(b)
	}
	return err
}

func (c *call) newBucket(in *s3.CreateBucketInput) (b catalog.Bucket, err error) {
	b = c.bucket.Bucket
	b.Created, b.Ownership = time.Now(), string(in.ObjectOwnership)
	if aws.ToBool(in.ObjectLockEnabledForBucket) {
		b.Versioning, b.Locking = catalog.Enabled, &catalog.Locking{}
	}
	if b.Tags, err = backend.ParseCreateBucketTags(in.CreateBucketConfiguration.Tags); err != nil {
		return b, err
	}
	if b.Rule, err = ruleOfTags(c.caller.Rule, b.Tags); err != nil {
		return b, err
	}
	if b.Rule.Lock != c.caller.Rule.Lock && !c.canNarrowTo(b.Rule.Lock) {
		return b, badRequest("InvalidTag", "Each country of region_lock must have a store, and be one that the caller may use.")
	}
	if b.Rule.Lock != "" { // so that the owner can see it
		tags := map[string]string{"region_lock": strings.ReplaceAll(string(b.Rule.Lock), ",", "+")}
		maps.Copy(tags, b.Tags)
		b.Tags = tags
	}
	return b, c.checkHeaders()
}

// ruleOfTags applies the tags region_lock and storage_class to a rule. A tag cannot have a comma, so
// "+" separates the countries.
func ruleOfTags(rule placement.Rule, tags map[string]string) (_ placement.Rule, err error) {
	if countries, ok := tags["region_lock"]; ok {
		if rule.Lock, err = placement.ParseLock(strings.ReplaceAll(countries, "+", ",")); err != nil {
			return rule, badRequest("InvalidTag", "The tag region_lock takes codes of countries, such as DE+CH.")
		}
	}
	if class, ok := tags["storage_class"]; ok {
		rule.Class, err = placement.ClassOf(class)
	}
	return rule, err
}

// canNarrowTo reports whether each country of a lock has a store that the caller may use.
func (c *call) canNarrowTo(lock placement.Lock) bool {
	usable := map[string]bool{}
	for _, m := range c.Stores.Members() {
		usable[m.Country] = c.caller.Rule.Allows(m.Store.Store)
	}
	for country := range strings.SplitSeq(string(lock), ",") {
		if !usable[country] {
			return false
		}
	}
	return true
}

// deleteKey deletes the key of a bucket that does not exist, once a restore would not bring it back.
func (o *operations) deleteKey(b catalog.Bucket) {
	ctx, cancel := context.WithTimeout(o.ctx, 10*time.Second)
	defer cancel()
	err := o.SaveCatalogue(ctx)
	if err == nil {
		err = o.Secrets.DeleteBucketKey(ctx, b.Name, b.ID)
	}
	if err != nil {
		o.Log.Warn("an unused key stays in the Nexus cluster", "error", err)
	}
}

// ListBuckets returns the buckets of the caller's tenant.
func (o *operations) ListBuckets(ctx context.Context, in s3response.ListBucketsInput) (r s3response.ListAllMyBucketsResult, err error) {
	defer o.translate(&err)
	c, err := o.enterTenant(ctx, "ListAllMyBuckets", "")
	if err != nil {
		return r, err
	}
	buckets, err := o.Catalogue.Buckets(o.ctx, c.caller.Tenant)
	r.Owner, r.Prefix = s3response.CanonicalUser(c.owner()), in.Prefix
	for _, b := range buckets {
		if !strings.HasPrefix(b.Name, in.Prefix) || b.Name <= in.ContinuationToken {
			continue
		}
		if n := len(r.Buckets.Bucket); n > 0 && n == int(in.MaxBuckets) {
			r.ContinuationToken = r.Buckets.Bucket[n-1].Name
			break
		}
		r.Buckets.Bucket = append(r.Buckets.Bucket, s3response.ListAllMyBucketsEntry{Name: b.Name, CreationDate: b.Created})
	}
	return r, err
}

func (c *call) owner() s3response.Owner {
	return s3response.Owner{ID: c.bucket.Tenant, DisplayName: c.bucket.Tenant}
}

// HeadBucket reports whether a bucket exists. The library also calls it for the bucket's location.
func (o *operations) HeadBucket(ctx context.Context, in *s3.HeadBucketInput) (_ *s3.HeadBucketOutput, err error) {
	defer o.translate(&err)
	action := authz.Action("ListBucket")
	if isAskedFor(ctx, "location") {
		action = "GetBucketLocation"
	}
	_, err = o.enter(ctx, action, *in.Bucket)
	return &s3.HeadBucketOutput{}, err
}

// DeleteBucket deletes an empty bucket, and its key.
func (o *operations) DeleteBucket(ctx context.Context, name string) (err error) {
	defer o.translate(&err)
	c, err := o.enter(ctx, "DeleteBucket", name)
	if err != nil {
		return err
	}
	switch err = o.Catalogue.DeleteBucket(o.ctx, c.bucket.ID); {
	case err == nil:
		o.deleteKey(c.bucket.Bucket)
	case errors.Is(err, catalog.ErrNotEmpty) && c.bucket.Versioning != "":
		return s3err.GetBucketErr(s3err.ErrVersionedBucketNotEmpty, name)
	}
	return err
}
