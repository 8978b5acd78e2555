// Package authz decides what a caller may do, and records each decision.
//
// A caller has an access key, or a session that it got for its SPIFFE identity. The package assumes
// that the signature of a request was checked. It guarantees:
//
//   - Everything is denied that neither a grant nor a bucket policy allows.
//   - A Deny of a bucket policy overrides every Allow.
//   - The owner of a bucket can always read, replace and delete its policy.
//   - A session has the rights that its identity has now, not those from its beginning.
package authz

import (
	"cmp"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// Right is what a caller may do with the buckets of its tenant. Each right includes the ones before it.
type Right int

// The rights.
const (
	RightNone  Right = iota // only what bucket policies allow
	RightRead               // read and list objects
	RightWrite              // create, replace and delete objects
	RightOwner              // create, configure and delete buckets; delete versions; lift locks
)

// Grant is what an operator has given to an access key, or to workloads.
type Grant struct {
	Tenant        string
	Right         Right
	PlacementRule placement.Rule // rule of the buckets that the caller creates
}

// Caller is the sender of a request. It has either a AccessKeyID or a SPIFFEID.
type Caller struct {
	AccessKeyID string // id of the access key
	SPIFFEID    string
	Grant
}

// Name returns the name of the caller for the audit log.
func (c Caller) Name() string { return cmp.Or(c.SPIFFEID, c.AccessKeyID) }

// Action is the name of an action in S3's policies, without "s3:".
type Action string

// IsRead reports whether the action changes nothing.
func (a Action) IsRead() bool {
	return strings.HasPrefix(string(a), "Get") || strings.HasPrefix(string(a), "List")
}

func (a Action) managesBucketPolicy() bool {
	return a == "GetBucketPolicy" || a == "PutBucketPolicy" || a == "DeleteBucketPolicy"
}

var baseActionReplacer = strings.NewReplacer("ObjectVersionAttributes",
	"Object", "ObjectAttributes", "Object", "ObjectVersion", "Object")

// baseAction returns the action of which this one is a variant, such as GetObject for GetObjectVersion.
func (a Action) baseAction() Action { return Action(baseActionReplacer.Replace(string(a))) }

// requiredRight returns the least right that includes the action.
func (a Action) requiredRight() Right {
	switch a {
	case "PutObject", "DeleteObject", "AbortMultipartUpload", "PutObjectRetention",
		"PutObjectTagging", "PutObjectVersionTagging", "DeleteObjectTagging", "DeleteObjectVersionTagging":
		return RightWrite
	}
	if a.IsRead() && !a.managesBucketPolicy() {
		return RightRead
	}
	return RightOwner
}

// Request is one action on a bucket or an object.
type Request struct {
	Action          Action
	Bucket, Object  string
	OwnerTenant     string                    // tenant of the bucket
	Policy          *s3policy.Policy          // policy of the bucket; nil if it has none
	ConditionValues func(key string) []string // values for the conditions of the policy

	RestrictsPublicPolicy bool // whether a policy that allows all callers gives other tenants nothing
	RequiresGrant         bool // whether the policy can only deny, because it may be out of date
}

func (c Caller) isGranted(action Action, ownerTenant string) bool {
	return c.Tenant != "" && c.Tenant == ownerTenant && c.Right >= action.requiredRight()
}

// CouldAnyRuleAllow reports whether the caller's grant or an Allow of a bucket's policy names an action. If not,
// Authorize refuses that action for every object. policy may be nil.
func (c Caller) CouldAnyRuleAllow(action Action, ownerTenant string, policy *s3policy.Policy) bool {
	return c.isGranted(action, ownerTenant) || policy.HasAllowFor(s3policy.Request{
		AccessKeyID: c.AccessKeyID,
		SPIFFEID:    c.SPIFFEID,
		Tenant:      c.Tenant,
		Action:      "s3:" + string(action),
	})
}

// Authorize reports whether the caller may make a request. by names what has decided.
func (c Caller) Authorize(r Request) (allowed bool, decidedBy string) {
	if c.Name() == "" {
		return false, ""
	}
	granted := c.isGranted(r.Action, r.OwnerTenant)
	if granted && r.Action.managesBucketPolicy() {
		return true, "grant"
	}
	// Lifecycle rules go on deleting after a policy has changed.
	if !granted && (r.RequiresGrant || r.Action == "PutLifecycleConfiguration") ||
		r.RestrictsPublicPolicy && c.Tenant != r.OwnerTenant && r.Policy.IsPublic() {
		return false, ""
	}
	ask := func(action Action) s3policy.Decision {
		return r.Policy.Decide(s3policy.Request{
			AccessKeyID:     c.AccessKeyID,
			SPIFFEID:        c.SPIFFEID,
			Tenant:          c.Tenant,
			Action:          "s3:" + string(action),
			Bucket:          r.Bucket,
			ObjectKey:       r.Object,
			ConditionValues: r.ConditionValues,
		})
	}
	d := ask(r.Action)
	if granted && d.Effect == s3policy.NoEffect && r.Action.baseAction() != r.Action {
		d = ask(r.Action.baseAction()) // so that a grant is no way around a Deny
	}
	switch {
	case d.Effect != s3policy.NoEffect:
		return d.Effect == s3policy.Allow, "statement " + d.StatementName
	case granted:
		return true, "grant"
	}
	return false, ""
}
