package s3api

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// signingKeyProvider gives the library what it checks signatures with.
type signingKeyProvider struct {
	auth.IAMServiceSingle // refuses to manage users
	callerLookup          CallerLookup
}

// DeriveSigningKey implements auth.SigningKeyProvider. The library does not authorize admins.
func (a signingKeyProvider) DeriveSigningKey(id, token, date, region, service string) ([]byte, auth.Account, error) {
	_, secret, err := a.callerLookup.LookupCaller(id, token, time.Now())
	if err == authz.ErrUnknownAccessKey {
		return nil, auth.Account{}, auth.ErrNoSuchUser
	} else if err != nil {
		return nil, auth.Account{}, toS3Error(err)
	}
	key := []byte("AWS4" + secret) // as Signature Version 4 defines it
	for _, scope := range []string{date, region, service, "aws4_request"} {
		key = authz.MAC(key, scope)
	}
	id, token = strings.Clone(id), strings.Clone(token) // they point into the request, which is rewritten
	return key, auth.Account{Access: id, SessionToken: token, Secret: secret, Role: auth.RoleAdmin}, nil
}

// ResolveAccounts returns the principals of a policy that are not valid. It does not say which exist,
// because the library asks before the caller is authorized.
func (signingKeyProvider) ResolveAccounts(principals []string) ([]string, error) {
	return slices.DeleteFunc(principals, func(p string) bool { return s3policy.CheckPrincipal(p) == nil }), nil
}

// Keys for what is kept with a request.
type (
	decisionAuditedContextKey struct{} // set once a decision is on record
	cachedBucketContextKey    struct{} // the *bucketWithPolicy that was read last
)

// bucketWithPolicy is a bucket with its parsed policy.
type bucketWithPolicy struct {
	catalog.Bucket
	policy *s3policy.Policy
}

// authorizedRequest is a request whose caller was authenticated and authorized.
type authorizedRequest struct {
	*handler
	httpCtx              *fasthttp.RequestCtx
	caller               authz.Caller
	bucket               *bucketWithPolicy
	objectKey, versionID string // object that the request is about, if any
	placementSeed        uint64 // that of the multipart upload which the request is about, if any

	// What checkNotRevoked needs.
	action              authz.Action // action of the operation itself
	requestedBucketName string       // name by which the request has found its bucket
	policyReadAt        time.Time
	revocationErr       error // refusal by the last decision that was made again

	// The policy and the operation see the same rows, because each is read once.
	loadObjectOnce func() (catalog.Object, error) // version that the request is about
	loadUploadOnce func() (catalog.Upload, error) // upload that the request names

	copySourceTags     map[string]string // tags that a copy takes from its source
	conditionLookupErr error             // failure to find the value of a condition key
}

// authenticate finds the caller that signed the request.
func (o *handler) authenticate(ctx context.Context) (c *authorizedRequest, err error) {
	c = &authorizedRequest{handler: o, httpCtx: ctx.(*fasthttp.RequestCtx)}
	c.caller, err = o.currentCaller(c.httpCtx)
	return c, err
}

// currentCaller returns the caller that signed a request, with the grant that it has now. The secret of the signature
// must still be valid. A session may have expired since the request began.
func (o *handler) currentCaller(r *fasthttp.RequestCtx) (authz.Caller, error) {
	account, _ := r.UserValue(string(utils.ContextKeyAccount)).(auth.Account)
	if account.Access == "" {
		return authz.Caller{}, errDenied
	}
	caller, secret, err := o.Callers.LookupCaller(account.Access, account.SessionToken, r.Time())
	if err == nil && secret != account.Secret {
		return authz.Caller{}, errDenied
	}
	return caller, err
}

// authorizeObject authenticates, authorizes and audits an operation on a bucket and its objects.
func (o *handler) authorizeObject(
	ctx context.Context, action authz.Action, name, key, version string,
) (*authorizedRequest, error) {
	c, err := o.authenticate(ctx)
	if err != nil {
		return nil, err
	}
	if len(key) > maxObjectKeyLength { // before a policy has to match it
		return nil, s3err.GetKeyTooLongErr(int64(len(key)), maxObjectKeyLength)
	}
	if c.bucket, err = o.lookupBucket(ctx, name); err != nil {
		return nil, err
	}
	// The library's texts are valid only until it returns, and a download lasts longer.
	c.requestedBucketName, c.objectKey, c.versionID = strings.Clone(name), strings.Clone(key), strings.Clone(version)
	c.action, c.policyReadAt = action, time.Now()
	c.loadObjectOnce = sync.OnceValues(func() (catalog.Object, error) {
		return o.Catalog.Object(o.ctx, c.bucket.ID, c.objectKey, c.versionID)
	})
	c.loadUploadOnce = sync.OnceValues(func() (catalog.Upload, error) {
		return o.Catalog.Upload(o.ctx, c.bucket.ID, c.objectKey, queryParam(ctx, "uploadId"))
	})
	return c, c.authorize(action)
}

// authorizeBucket is authorizeObject for the bucket itself.
func (o *handler) authorizeBucket(ctx context.Context, action authz.Action, name string) (*authorizedRequest, error) {
	return o.authorizeObject(ctx, action, name, "", "")
}

// authorizeTenant is authorizeObject for the operations that need no bucket to exist.
func (o *handler) authorizeTenant(ctx context.Context, action authz.Action, name string) (*authorizedRequest, error) {
	c, err := o.authenticate(ctx)
	if err != nil {
		return nil, err
	}
	c.bucket = c.bucketOfOwnTenant(name)
	return c, c.authorize(action)
}

// bucketOfOwnTenant returns a bucket that the caller's tenant could have.
func (c *authorizedRequest) bucketOfOwnTenant(name string) *bucketWithPolicy {
	return &bucketWithPolicy{Bucket: catalog.Bucket{Name: name, Tenant: c.caller.Tenant}}
}

// actionsWithVersionVariant are the actions that have another name if the request names a version.
var actionsWithVersionVariant = []authz.Action{
	"GetObject", "DeleteObject", "GetObjectAttributes", "GetObjectTagging", "PutObjectTagging", "DeleteObjectTagging",
}

// authorize decides whether the caller may do an action, and records the decision. It then refuses the parts of
// the request that the operation would ignore.
func (c *authorizedRequest) authorize(action authz.Action) error {
	if c.versionID != "" && slices.Contains(actionsWithVersionVariant, action) {
		action = authz.Action(strings.Replace(string(action), "Object", "ObjectVersion", 1))
	}
	if c.IsRehearsal && !action.IsRead() {
		return accessDenied("This gateway rehearses a restore, and accepts no changes.")
	}
	allowed, by := c.caller.Authorize(authz.Request{
		Action:          action,
		Bucket:          c.bucket.Name,
		Object:          c.objectKey,
		OwnerTenant:     c.bucket.Tenant,
		Policy:          c.bucket.policy,
		ConditionValues: c.conditionValues,

		RestrictsPublicPolicy: c.bucket.PublicAccessBlock.RestrictPublicBuckets,
		RequiresGrant:         c.IsRehearsal,
	})
	if c.conditionLookupErr != nil {
		return c.conditionLookupErr
	}
	r := audit.Record{
		Caller:       c.caller.Name(),
		Op:           "s3:" + string(action),
		Path:         c.bucket.Name + "/" + c.objectKey,
		Tenant:       c.caller.Tenant,
		BucketTenant: c.bucket.Tenant,
		GrantedBy:    by[:min(len(by), 128)],
	}
	if err := c.auditDecision(c.httpCtx, r, allowed, !action.IsRead()); err != nil {
		return err
	}
	if !allowed && by != "" {
		return s3err.GetExplicitDenyAccessErr(r.Caller, r.Op, auth.ResourceArnPrefix+strings.TrimSuffix(r.Path, "/"),
			"a resource-based policy")
	} else if !allowed {
		return errDenied
	}
	c.connLimiter.ConnState(c.httpCtx.Conn(), http.StateActive)
	return checkRequestAllowList(c.httpCtx)
}

// auditDecision writes a decision to the audit log. Without a record there is no response.
func (o *handler) auditDecision(request *fasthttp.RequestCtx, r audit.Record, allowed, durable bool) error {
	r.RequestID, _ = request.UserValue(string(utils.ContextKeyRequestID)).(string)
	request.SetUserValue(decisionAuditedContextKey{}, true)
	if err := o.Auditor.Record(r, allowed, durable); err != nil {
		o.Log.Error("failed to write the audit log; requests are refused", "error", err)
		return errInternal
	}
	return nil
}

// header returns a header of the request, by its name in lower case. For a form it returns the field
// of that name, because the signature of a form covers no header.
func (c *authorizedRequest) header(name string) string {
	if form := postFormFieldsOf(c.httpCtx); form != nil {
		if name == "x-amz-acl" {
			name = "acl"
		}
		return form[name]
	}
	return string(c.httpCtx.Request.Header.Peek(name))
}

// isSubresourceGet reports whether the client asks for a setting. The library also calls the same methods
// for its own checks, before other operations. It then gets a response that reveals and decides nothing.
func isSubresourceGet(ctx context.Context, setting string) bool {
	request := ctx.(*fasthttp.RequestCtx)
	return request.IsGet() && request.QueryArgs().Has(setting)
}

func queryParam(ctx context.Context, name string) string {
	return string(ctx.(*fasthttp.RequestCtx).QueryArgs().Peek(name))
}
