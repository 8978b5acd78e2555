package s3api

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/controllers"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/lifecycle"
)

// This header is about transitions, which no rule can have. It is kept, because OpenTofu waits to read it back.
const (
	minTransitionSizeHeader  = "x-amz-transition-default-minimum-object-size"
	defaultMinTransitionSize = "all_storage_classes_128K"
)

func (o *handler) getLifecycle(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetLifecycleConfiguration")
	if err != nil {
		return nil, err
	}
	if c.bucket.Lifecycle == "" {
		return nil, notFound("NoSuchLifecycleConfiguration", "The bucket has no lifecycle rules.")
	}
	ctx.Set(minTransitionSizeHeader, c.bucket.TransitionMinimumSize)
	return storedXMLResponse(c.bucket.Lifecycle)
}

func (o *handler) putLifecycle(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "PutLifecycleConfiguration")
	if err != nil {
		return nil, err
	}
	var text string
	rules, err := lifecycle.Parse(ctx.BodyRaw())
	if err == nil {
		text, err = rules.Encode()
	}
	if errors.Is(err, lifecycle.ErrInvalidRule) {
		return nil, badRequest("InvalidArgument", err.Error())
	} else if err != nil {
		return nil, badRequest("MalformedXML", err.Error())
	}
	size := cmp.Or(c.header(minTransitionSizeHeader), defaultMinTransitionSize)
	ctx.Set(minTransitionSizeHeader, size)
	return nil, o.Catalog.UpdateBucketSettings(o.ctx, c.bucket.ID, func(b *catalog.Bucket) error {
		b.Lifecycle, b.TransitionMinimumSize = text, size
		return nil
	})
}

func deleteLifecycle(b *catalog.Bucket) error {
	b.Lifecycle, b.TransitionMinimumSize = "", ""
	return nil
}

// lifecycleRules returns the rules of the request's bucket. They are empty if it has none.
func (c *authorizedRequest) lifecycleRules() *lifecycle.Configuration {
	if c.bucket.Lifecycle != "" {
		if rules, err := lifecycle.Parse([]byte(c.bucket.Lifecycle)); err == nil { // the worker reports an error
			return rules
		}
	}
	return &lifecycle.Configuration{}
}

// setStorageAndExpiryHeaders tells the client how an object is kept, and until when.
func (c *authorizedRequest) setStorageAndExpiryHeaders(o catalog.Object) {
	c.setStorageHeaders(o.Meta)
	if expiry := c.lifecycleRules().CurrentVersionExpiry(o); o.IsLatest && expiry.RuleID != "" {
		c.httpCtx.Response.Header.Set("x-amz-expiration",
			fmt.Sprintf(`expiry-date="%s", rule-id="%s"`,
				expiry.Time.Format(http.TimeFormat), escapeLifecycleRuleID(expiry)))
	}
}

// setStorageAndAbortHeaders is setStorageAndExpiryHeaders for an upload that began at a time.
func (c *authorizedRequest) setStorageAndAbortHeaders(meta catalog.ObjectMeta, created time.Time) {
	c.setStorageHeaders(meta)
	if expiry := c.lifecycleRules().
		UploadExpiry(catalog.Upload{Key: c.objectKey, Created: created}); expiry.RuleID != "" {
		c.httpCtx.Response.Header.Set("x-amz-abort-date", expiry.Time.Format(http.TimeFormat))
		c.httpCtx.Response.Header.Set("x-amz-abort-rule-id", escapeLifecycleRuleID(expiry))
	}
}

func escapeLifecycleRuleID(e lifecycle.Expiry) string {
	return strings.ReplaceAll(escapeObjectKey(e.RuleID), "/", "%2F")
}
