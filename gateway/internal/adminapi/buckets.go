package adminapi

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/versity/versitygw/s3api/utils"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
	"github.com/spike-ha/spike-ha/secret"
)

// A workload may do here what its grant allows through S3. An operator may do it in every tenant, because an operator
// can write any grant.

// authorizeInTenant decides and records an action. It returns the caller's grant, and the bucket. Except for the
// actions that need none, that bucket must exist.
func (s *Server) authorizeInTenant(
	ctx context.Context, identity secret.Caller, action authz.Action, name objects.BucketName, key string,
) (grant authz.Grant, b catalog.Bucket, err error) {
	caller, err := s.LookupCaller(identity.ID)
	if err != nil {
		return grant, b, err
	}
	if len(name.Bucket) > 2*63 || len(name.Tenant) > 1024 || len(key) > 1024 {
		return grant, b, secret.Invalid("request", "the name of the bucket, the tenant or the object is too long")
	}
	b.Tenant, b.Name = authz.Grant{Tenant: cmp.Or(name.Tenant, caller.Tenant)}.ResolveBucketName(name.Bucket)
	var lookupErr error
	var policy *s3policy.Policy
	if action != "CreateBucket" && action != "ListAllMyBuckets" {
		var found catalog.Bucket
		if found, lookupErr = s.Catalog.Bucket(ctx, b.Tenant, b.Name); lookupErr == nil {
			b = found
		}
		if b.Policy != "" {
			policy, lookupErr = s3policy.Parse([]byte(b.Policy))
		}
	}
	isAllowed, by := isOperator(identity), string(identity.Role)
	if !isAllowed {
		isAllowed, by = caller.Authorize(authz.Request{
			Action: action, Bucket: b.Name, Object: key, OwnerTenant: b.Tenant, Policy: policy,
			RequiresGrant: s.IsRehearsal,
		})
	}
	record := audit.Record{
		Caller:       identity.ID,
		Op:           "s3:" + string(action),
		Path:         b.Name + "/" + key,
		Tenant:       caller.Tenant,
		BucketTenant: b.Tenant,
		GrantedBy:    by,
	}
	switch err := s.Auditor.Record(record, isAllowed, !action.IsRead()); {
	case err != nil:
		return grant, b, err
	case !isAllowed:
		return grant, b, secret.Errorf(secret.CodeDenied,
			"your identity's grant does not allow s3:%s here; an operator writes grants, see docs/gateway.md", action)
	case b.Tenant == "" && action != "ListAllMyBuckets":
		return grant, b, secret.Invalid("tenant", "your identity has none; name one with --tenant")
	case errors.Is(lookupErr, catalog.ErrNoBucket):
		return grant, b, secret.Errorf(secret.CodeNotFound,
			"the tenant has no bucket of this name; see: spikectl object bucket list")
	case b.Tenant != caller.Tenant:
		return authz.Grant{PlacementRule: placement.Rule{Class: placement.StorageClasses[0]}}, b, lookupErr
	}
	return caller.Grant, b, lookupErr
}

func (s *Server) createBucket(
	ctx context.Context, caller secret.Caller, r objects.CreateBucketRequest,
) (none objects.Bucket, err error) {
	grant, b, err := s.authorizeInTenant(ctx, caller, "CreateBucket", r.BucketName, "")
	if err != nil {
		return none, err
	}
	if !utils.IsValidBucketName(r.Bucket) || !authz.IsUnqualifiedBucketName(r.Bucket) {
		return none, secret.Invalid("bucket", "a name has 3 to 63 lower-case letters, digits, dots and dashes, "+
			"and does not contain "+authz.BucketTenantSeparator)
	}
	stores, err := s.Catalog.Backends(ctx)
	if err != nil {
		return none, err
	}
	if b.PlacementRule, err = grant.NewPlacementRule(r.Countries, r.Class, stores.ActiveLocations()); err != nil {
		return none, secret.Errorf(secret.CodeInvalid, "%v", err)
	}
	b.Created = time.Now()
	switch err := s.Catalog.CreateBucket(ctx, b); {
	case errors.Is(err, catalog.ErrBucketExists):
		return none, secret.Errorf(secret.CodeConflict,
			"the bucket exists already, and keeps its countries and class; see: spikectl object bucket list")
	case errors.Is(err, catalog.ErrTooManyBuckets):
		return none, secret.Errorf(secret.CodeConflict, "a tenant can have 10,000 buckets; delete one first")
	default:
		return describeBucket(b, catalog.Totals{}), err
	}
}

func describeBucket(b catalog.Bucket, usage catalog.Totals) objects.Bucket {
	return objects.Bucket{
		BucketName: objects.BucketName{Tenant: b.Tenant, Bucket: b.Name},
		Countries:  string(b.PlacementRule.RegionLock),
		Class:      b.PlacementRule.Class.Name,
		Copies:     b.PlacementRule.Class.Copies,
		Versioning: b.Versioning,
		Created:    b.Created.UTC().Truncate(time.Second),
		Objects:    usage.Count,
		Bytes:      usage.Bytes,
	}
}

func (s *Server) showBucket(ctx context.Context, caller secret.Caller, r objects.BucketName) (objects.Bucket, error) {
	_, b, err := s.authorizeInTenant(ctx, caller, "GetBucketTagging", r, "")
	if err != nil {
		return objects.Bucket{}, err
	}
	usage, err := s.Catalog.BucketUsage(ctx, b.ID)
	return describeBucket(b, usage), err
}

// bucketsPerPage is the number of buckets in one response.
const bucketsPerPage = 500

func (s *Server) listBuckets(
	ctx context.Context, caller secret.Caller, r objects.ListBucketsRequest,
) (page objects.BucketPage, err error) {
	_, scope, err := s.authorizeInTenant(ctx, caller, "ListAllMyBuckets", objects.BucketName{Tenant: r.Tenant}, "")
	if err != nil {
		return page, err
	}
	if isOperator(caller) {
		scope.Tenant = r.Tenant
	}
	buckets, err := s.Catalog.ListBuckets(ctx, scope.Tenant)
	buckets = slices.DeleteFunc(buckets, func(b catalog.Bucket) bool {
		return b.Tenant == "" || // the archive of the audit logs
			cmp.Or(cmp.Compare(b.Tenant, r.After.Tenant), cmp.Compare(b.Name, r.After.Bucket)) <= 0
	})
	page.HasMore = len(buckets) > bucketsPerPage
	for i := 0; i < min(len(buckets), bucketsPerPage) && err == nil; i++ {
		var usage catalog.Totals
		usage, err = s.Catalog.BucketUsage(ctx, buckets[i].ID)
		page.Buckets = append(page.Buckets, describeBucket(buckets[i], usage))
	}
	return page, err
}

func (s *Server) locateObject(
	ctx context.Context, caller secret.Caller, r objects.LocateRequest,
) (found objects.ObjectLocation, err error) {
	action := map[bool]authz.Action{true: "GetObjectAttributes", false: "GetObjectVersionAttributes"}[r.Version == ""]
	_, b, err := s.authorizeInTenant(ctx, caller, action, r.BucketName, r.Key)
	if err != nil {
		return found, err
	}
	o, err := s.Catalog.Object(ctx, b.ID, r.Key, r.Version)
	if o.IsDeleteMarker || errors.Is(err, catalog.ErrNoObject) || errors.Is(err, catalog.ErrNoVersion) ||
		errors.Is(err, catalog.ErrInvalidVersionID) {
		return found, secret.Errorf(secret.CodeNotFound, "the bucket has no such object or version")
	} else if err != nil {
		return found, err
	}
	blobs, err := s.Catalog.Blobs(ctx, catalog.BlobIDsOf(o.Segments))
	if err != nil {
		return found, err
	}
	stores, err := s.Catalog.Backends(ctx)
	found = objects.ObjectLocation{
		Version:   o.Version,
		Size:      o.Size,
		Class:     o.Meta.StorageClass,
		Countries: string(b.PlacementRule.RegionLock),
		Blobs:     len(o.Segments),
		LostBlobs: len(o.Segments) - len(blobs),
	}
	held := map[string]int{}
	for _, blob := range blobs {
		if blob.State == catalog.BlobLost {
			found.LostBlobs++
		} else if blob.State != catalog.BlobIntact {
			found.BlobsInRepair++
		}
		for _, name := range blob.BackendNames() {
			held[name]++
		}
	}
	for name, n := range held {
		store := stores[name]
		found.Backends = append(found.Backends, objects.ObjectBackend{
			Name:     name,
			Provider: store.Provider,
			Region:   store.Region,
			Country:  store.Country,
			State:    string(store.State),
			Blobs:    n,
		})
	}
	slices.SortFunc(found.Backends, func(a, b objects.ObjectBackend) int { return cmp.Compare(a.Name, b.Name) })
	return found, err
}
