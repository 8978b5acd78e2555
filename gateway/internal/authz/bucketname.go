package authz

import "strings"

// BucketTenantSeparator joins the name of a bucket and its tenant, as in photos--from--acme. It is valid in a bucket
// name for every client, and in a host name. No bucket has it in its own name.
const BucketTenantSeparator = "--from--"

// ResolveBucketName returns the bucket that a name means for the holder of a grant: one of its own tenant, unless the
// name is qualified. There is no fallback to other tenants, because one of them could then capture a mistyped name.
func (g Grant) ResolveBucketName(name string) (tenant, bucket string) {
	if bucket, tenant, isQualified := strings.Cut(name, BucketTenantSeparator); isQualified {
		return tenant, bucket
	}
	return g.Tenant, name
}

// BucketNameSeenBy returns the one name that a tenant's policies use for the bucket that the holder of a grant calls
// name. It is qualified only if that bucket belongs to another tenant.
func (g Grant) BucketNameSeenBy(tenant, name string) string {
	owner, bucket := g.ResolveBucketName(name)
	if owner == tenant {
		return bucket
	}
	return bucket + BucketTenantSeparator + owner
}

// IsUnqualifiedBucketName reports whether a bucket may have this name, as far as tenants are concerned.
func IsUnqualifiedBucketName(name string) bool {
	return strings.Index(name+BucketTenantSeparator, BucketTenantSeparator) == len(name)
}
