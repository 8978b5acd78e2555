package s3api

import (
	"context"
	"encoding/xml"
	"strings"

	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// maxTenantsPerPreflight bounds the CORS rules that a request without a caller is compared with.
const maxTenantsPerPreflight = 8

// lookupBucket returns the bucket that a name means for the caller. A request reads it only once.
func (o *handler) lookupBucket(ctx context.Context, name string) (b *bucketWithPolicy, err error) {
	r := ctx.(*fasthttp.RequestCtx)
	caller, err := o.currentCaller(r)
	if err != nil {
		return o.bucketForCORS(r, name)
	}
	tenant, ownName := caller.ResolveBucketName(name)
	if b, ok := r.UserValue(cachedBucketContextKey{}).(*bucketWithPolicy); ok && b.Tenant == tenant &&
		b.Name == ownName {
		return b, nil
	}
	if tenant == "" {
		return nil, accessDenied("The caller has no tenant, so it must name a bucket as BUCKET" +
			authz.BucketTenantSeparator + "TENANT.")
	}
	b = &bucketWithPolicy{}
	if b.Bucket, err = o.Catalog.Bucket(o.ctx, tenant, ownName); err == catalog.ErrNoBucket {
		return nil, s3err.GetBucketErr(s3err.ErrNoSuchBucket, name)
	} else if err == nil && b.Policy != "" {
		b.policy, err = s3policy.Parse([]byte(b.Policy))
	}
	if err != nil {
		return nil, err
	}
	r.SetUserValue(cachedBucketContextKey{}, b)
	return b, nil
}

// bucketForCORS stands in for the bucket of a request without a valid signature, such as a browser's preflight. It
// belongs to no tenant, and has only CORS rules. If neither the name nor a presigned URL tells the tenant, it has the
// rules of all buckets with that name. That gives nothing away: a response with content has the rules of its own
// bucket.
func (o *handler) bucketForCORS(r *fasthttp.RequestCtx, name string) (*bucketWithPolicy, error) {
	standIn := &bucketWithPolicy{Bucket: catalog.Bucket{Name: name}}
	if len(r.Request.Header.Peek("Origin")) == 0 {
		return standIn, nil
	}
	key, _, _ := strings.Cut(string(r.QueryArgs().Peek("X-Amz-Credential")), "/")
	// Without a valid key the caller has no tenant.
	claimed, _, _ := o.Callers.LookupCaller(key, string(r.QueryArgs().Peek("X-Amz-Security-Token")), r.Time())
	if tenant, ownName := claimed.ResolveBucketName(name); tenant != "" {
		b, err := o.Catalog.Bucket(o.ctx, tenant, ownName)
		if standIn.CORS = b.CORS; err == catalog.ErrNoBucket {
			err = nil
		}
		return standIn, err
	}
	buckets, err := o.Catalog.BucketsNamed(o.ctx, name, maxTenantsPerPreflight)
	var all auth.CORSConfiguration
	for _, b := range buckets {
		if rules, err := auth.ParseCORSOutput([]byte(b.CORS)); err == nil {
			all.Rules = append(all.Rules, rules.Rules...)
		}
	}
	if text, _ := xml.Marshal(all); len(all.Rules) > 0 { // it was parsed from XML
		standIn.CORS = string(text)
	}
	return standIn, err
}
