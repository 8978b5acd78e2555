package s3api

import (
	"context"
	"encoding/json"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Tags and locks are the only parts of a version that can change.

// updateObjectMeta changes the version that the call is about.
func (c *authorizedRequest) updateObjectMeta(edit func(*catalog.ObjectMeta) error) error {
	return c.Catalog.UpdateObjectMeta(c.ctx, c.bucket.ID, c.objectKey, c.versionID, func(o *catalog.Object) error {
		if o.IsDeleteMarker {
			return s3err.GetAPIError(s3err.ErrMethodNotAllowed)
		}
		return edit(&o.Meta)
	})
}

// objectMeta returns the Meta of the version that the call is about.
func (c *authorizedRequest) objectMeta() (catalog.ObjectMeta, error) {
	o, err := c.loadObjectOnce()
	return o.Meta, failIf(err, o.IsDeleteMarker, s3err.ErrMethodNotAllowed)
}

func (o *handler) GetObjectTagging(ctx context.Context, name, key, version string) (_ map[string]string, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "GetObjectTagging", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.objectMeta()
	return m.Tags, err
}

func (o *handler) PutObjectTagging(ctx context.Context, name, key, version string, tags map[string]string) error {
	return o.setTags(ctx, "PutObjectTagging", name, key, version, tags)
}

func (o *handler) DeleteObjectTagging(ctx context.Context, name, key, version string) error {
	return o.setTags(ctx, "DeleteObjectTagging", name, key, version, nil)
}

func (o *handler) setTags(
	ctx context.Context, action authz.Action, name, key, version string, tags map[string]string,
) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, action, name, key, version)
	if err != nil {
		return err
	}
	return c.updateObjectMeta(func(m *catalog.ObjectMeta) error { m.Tags = tags; return nil })
}

func (o *handler) GetObjectLockConfiguration(ctx context.Context, name string) (_ []byte, err error) {
	var s catalog.BucketSettings
	if isSubresourceGet(ctx, "object-lock") {
		s, err = o.bucketSettings(ctx, "GetBucketObjectLockConfiguration", name)
	}
	if err := failIf(err, s.ObjectLock == nil, s3err.ErrObjectLockConfigurationNotFound); err != nil {
		return nil, err
	}
	config := auth.BucketLockConfig{Enabled: true}
	if l := s.ObjectLock; l.Mode != "" {
		config.DefaultRetention = &types.DefaultRetention{
			Mode:  types.ObjectLockRetentionMode(l.Mode),
			Days:  nilIfZero(l.Days),
			Years: nilIfZero(l.Years),
		}
	}
	return json.Marshal(config)
}

func (o *handler) PutObjectLockConfiguration(ctx context.Context, name string, text []byte) error {
	return o.updateBucketSettings(ctx, "PutBucketObjectLockConfiguration", name, func(b *catalog.Bucket) error {
		var config auth.BucketLockConfig
		err := json.Unmarshal(text, &config)
		b.ObjectLock = &catalog.ObjectLockConfig{}
		if d := config.DefaultRetention; d != nil {
			b.ObjectLock = &catalog.ObjectLockConfig{
				Mode:  string(d.Mode),
				Days:  aws.ToInt32(d.Days),
				Years: aws.ToInt32(d.Years),
			}
		}
		return failIf(err, b.Versioning != catalog.VersioningEnabled, s3err.ErrObjectLockConfigurationNotAllowed)
	})
}

// authorizeObjectLock is authorizeObject for an operation that needs a bucket with locks.
func (o *handler) authorizeObjectLock(
	ctx context.Context, action authz.Action, name, key, version string,
) (*authorizedRequest, error) {
	c, err := o.authorizeObject(ctx, action, name, key, version)
	if err == nil && c.bucket.ObjectLock == nil {
		_, err = c.objectMeta() // a missing object is the more useful response
		err = failIf(err, true, s3err.ErrMissingObjectLockConfiguration)
	}
	return c, err
}

// canBypassGovernance reports whether the caller asks to lift a retention in the mode GOVERNANCE, and may.
func (c *authorizedRequest) canBypassGovernance() bool {
	return c.bucket.ObjectLock != nil && strings.EqualFold(c.header("x-amz-bypass-governance-retention"), "true") &&
		c.authorize("BypassGovernanceRetention") == nil
}

func (o *handler) GetObjectRetention(ctx context.Context, name, key, version string) (_ []byte, err error) {
	defer o.translateError(&err)
	if !isSubresourceGet(ctx, "retention") {
		return nil, s3err.GetAPIError(s3err.ErrNoSuchObjectLockConfiguration)
	}
	c, err := o.authorizeObjectLock(ctx, "GetObjectRetention", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.objectMeta()
	if err := failIf(err, m.Retention.Mode == "", s3err.ErrNoSuchObjectLockConfiguration); err != nil {
		return nil, err
	}
	return json.Marshal(types.ObjectLockRetention{
		Mode:            types.ObjectLockRetentionMode(m.Retention.Mode),
		RetainUntilDate: &m.Retention.Until,
	})
}

// PutObjectRetention sets a retention. One that is binding can only be extended.
func (o *handler) PutObjectRetention(ctx context.Context, name, key, version string, text []byte) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObjectLock(ctx, "PutObjectRetention", name, key, version)
	if err != nil {
		return err
	}
	wanted, err := auth.ParseObjectLockRetentionOutput(text)
	if err != nil {
		return err
	}
	next, bypass := newRetention(string(wanted.Mode), aws.ToTime(wanted.RetainUntilDate)), c.canBypassGovernance()
	return c.updateObjectMeta(func(m *catalog.ObjectMeta) error {
		if m.Retention.IsInEffect(bypass) && (next.Mode != m.Retention.Mode || next.Until.Before(m.Retention.Until)) {
			return catalog.ErrObjectLocked
		}
		m.Retention = next
		return nil
	})
}

// maxJSONTime is the last time that JSON can hold.
var maxJSONTime = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)

func newRetention(mode string, until time.Time) catalog.Retention {
	if until.After(maxJSONTime) {
		until = maxJSONTime
	}
	return catalog.Retention{Mode: mode, Until: until.UTC()}
}

func (o *handler) GetObjectLegalHold(ctx context.Context, name, key, version string) (_ *bool, err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObjectLock(ctx, "GetObjectLegalHold", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.objectMeta()
	return m.LegalHold, failIf(err, m.LegalHold == nil, s3err.ErrNoSuchObjectLockConfiguration)
}

func (o *handler) PutObjectLegalHold(ctx context.Context, name, key, version string, on bool) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObjectLock(ctx, "PutObjectLegalHold", name, key, version)
	if err != nil {
		return err
	}
	return c.updateObjectMeta(func(m *catalog.ObjectMeta) error { m.LegalHold = &on; return nil })
}
