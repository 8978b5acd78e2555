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
	None  Right = iota // only what bucket policies allow
	Read               // read and list objects
	Write              // create, replace and delete objects
	Own                // create, configure and delete buckets; delete versions; lift locks
)

// Grant is what an operator has given to an access key, or to workloads.
type Grant struct {
	Tenant string
	Right  Right
	Rule   placement.Rule // rule of the buckets that the caller creates
}

// Caller is the sender of a request. It has either a Key or a SPIFFEID.
type Caller struct {
	Key      string // id of the access key
	SPIFFEID string
	Grant
}

// Name returns the name of the caller for the audit log.
func (c Caller) Name() string { return cmp.Or(c.SPIFFEID, c.Key) }

// Action is the name of an action in S3's policies, without "s3:".
type Action string

// IsRead reports whether the action changes nothing.
func (a Action) IsRead() bool {
	return strings.HasPrefix(string(a), "Get") || strings.HasPrefix(string(a), "List")
}

func (a Action) isAboutPolicy() bool {
	return a == "GetBucketPolicy" || a == "PutBucketPolicy" || a == "DeleteBucketPolicy"
}

var variants = strings.NewReplacer("ObjectVersionAttributes", "Object", "ObjectAttributes", "Object", "ObjectVersion", "Object")

// plain returns the action of which this one is a variant, such as GetObject for GetObjectVersion.
func (a Action) plain() Action { return Action(variants.Replace(string(a))) }

// right returns the least right that includes the action.
func (a Action) right() Right {
	switch a {
	case "PutObject", "DeleteObject", "AbortMultipartUpload", "PutObjectRetention",
		"PutObjectTagging", "PutObjectVersionTagging", "DeleteObjectTagging", "DeleteObjectVersionTagging":
		return Write
	}
	if a.IsRead() && !a.isAboutPolicy() {
		return Read
	}
	return Own
}

// Request is one action on a bucket or an object.
type Request struct {
	Action         Action
	Bucket, Object string
	Owner          string                    // tenant of the bucket
	Policy         *s3policy.Policy          // policy of the bucket; nil if it has none
	Value          func(key string) []string // values for the conditions of the policy
}

// Decide reports whether the caller may make a request. by names what has decided.
func (c Caller) Decide(r Request) (allowed bool, by string) {
	if c.Name() == "" {
		return false, ""
	}
	granted := c.Tenant != "" && c.Tenant == r.Owner && c.Right >= r.Action.right()
	if granted && r.Action.isAboutPolicy() {
		return true, "grant"
	}
	ask := func(action Action) s3policy.Decision {
		return r.Policy.Decide(s3policy.Request{Key: c.Key, SPIFFEID: c.SPIFFEID, Tenant: c.Tenant,
			Action: "s3:" + string(action), Bucket: r.Bucket, Object: r.Object, Value: r.Value})
	}
	d := ask(r.Action)
	if granted && d.Effect == s3policy.None {
		d = ask(r.Action.plain()) // so that a grant is no way around a Deny
	}
	switch {
	case d.Effect != s3policy.None:
		return d.Effect == s3policy.Allow, "statement " + d.Statement
	case granted:
		return true, "grant"
	}
	return false, ""
}
