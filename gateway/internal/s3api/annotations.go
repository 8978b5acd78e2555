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

// annotate changes the version that the call is about.
func (c *call) annotate(edit func(*catalog.Meta) error) error {
	return c.Catalogue.Annotate(c.ctx, c.bucket.ID, c.key, c.version, func(o *catalog.Object) error {
		if o.Marker {
			return s3err.GetAPIError(s3err.ErrMethodNotAllowed)
		}
		return edit(&o.Meta)
	})
}

// annotations returns the Meta of the version that the call is about.
func (c *call) annotations() (catalog.Meta, error) {
	o, err := c.Catalogue.Object(c.ctx, c.bucket.ID, c.key, c.version)
	return o.Meta, failIf(err, o.Marker, s3err.ErrMethodNotAllowed)
}

func (o *operations) GetObjectTagging(ctx context.Context, name, key, version string) (_ map[string]string, err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, "GetObjectTagging", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.annotations()
	return m.Tags, err
}

func (o *operations) PutObjectTagging(ctx context.Context, name, key, version string, tags map[string]string) error {
	return o.setTags(ctx, "PutObjectTagging", name, key, version, tags)
}

func (o *operations) DeleteObjectTagging(ctx context.Context, name, key, version string) error {
	return o.setTags(ctx, "DeleteObjectTagging", name, key, version, nil)
}

func (o *operations) setTags(ctx context.Context, action authz.Action, name, key, version string, tags map[string]string) (err error) {
	defer o.translate(&err)
	c, err := o.enterObject(ctx, action, name, key, version)
	if err != nil {
		return err
	}
	return c.annotate(func(m *catalog.Meta) error { m.Tags = tags; return nil })
}

func (o *operations) GetObjectLockConfiguration(ctx context.Context, name string) (_ []byte, err error) {
	var s catalog.Settings
	if isAskedFor(ctx, "object-lock") {
		s, err = o.settings(ctx, "GetBucketObjectLockConfiguration", name)
	}
	if err := failIf(err, s.Locking == nil, s3err.ErrObjectLockConfigurationNotFound); err != nil {
		return nil, err
	}
	config := auth.BucketLockConfig{Enabled: true}
	if l := s.Locking; l.Mode != "" {
		config.DefaultRetention = &types.DefaultRetention{Mode: types.ObjectLockRetentionMode(l.Mode), Days: given(l.Days), Years: given(l.Years)}
	}
	return json.Marshal(config)
}

func (o *operations) PutObjectLockConfiguration(ctx context.Context, name string, text []byte) error {
	return o.configure(ctx, "PutBucketObjectLockConfiguration", name, func(b *catalog.Bucket) error {
		var config auth.BucketLockConfig
		err := json.Unmarshal(text, &config)
		b.Locking = &catalog.Locking{}
		if d := config.DefaultRetention; d != nil {
			b.Locking = &catalog.Locking{Mode: string(d.Mode), Days: aws.ToInt32(d.Days), Years: aws.ToInt32(d.Years)}
		}
		return failIf(err, b.Versioning != catalog.Enabled, s3err.ErrObjectLockConfigurationNotAllowed)
	})
}

// enterLock is enterObject for an operation that needs a bucket with locks.
func (o *operations) enterLock(ctx context.Context, action authz.Action, name, key, version string) (*call, error) {
	c, err := o.enterObject(ctx, action, name, key, version)
	if err == nil && c.bucket.Locking == nil {
		_, err = c.annotations() // a missing object is the more useful answer
		err = failIf(err, true, s3err.ErrMissingObjectLockConfiguration)
	}
	return c, err
}

// canBypass reports whether the caller asks to lift a retention in the mode GOVERNANCE, and may.
func (c *call) canBypass() bool {
	return c.bucket.Locking != nil && strings.EqualFold(c.header("x-amz-bypass-governance-retention"), "true") &&
		c.authorise("BypassGovernanceRetention") == nil
}

func (o *operations) GetObjectRetention(ctx context.Context, name, key, version string) (_ []byte, err error) {
	defer o.translate(&err)
	if !isAskedFor(ctx, "retention") {
		return nil, s3err.GetAPIError(s3err.ErrNoSuchObjectLockConfiguration)
	}
	c, err := o.enterLock(ctx, "GetObjectRetention", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.annotations()
	if err := failIf(err, m.Retention.Mode == "", s3err.ErrNoSuchObjectLockConfiguration); err != nil {
		return nil, err
	}
	return json.Marshal(types.ObjectLockRetention{Mode: types.ObjectLockRetentionMode(m.Retention.Mode), RetainUntilDate: &m.Retention.Until})
}

// PutObjectRetention sets a retention. One that is binding can only be extended.
func (o *operations) PutObjectRetention(ctx context.Context, name, key, version string, text []byte) (err error) {
	defer o.translate(&err)
	c, err := o.enterLock(ctx, "PutObjectRetention", name, key, version)
	if err != nil {
		return err
	}
	wanted, err := auth.ParseObjectLockRetentionOutput(text)
	if err != nil {
		return err
	}
	next, bypass := retention(string(wanted.Mode), aws.ToTime(wanted.RetainUntilDate)), c.canBypass()
	return c.annotate(func(m *catalog.Meta) error {
		if m.Retention.IsBinding(bypass) && (next.Mode != m.Retention.Mode || next.Until.Before(m.Retention.Until)) {
			return catalog.ErrLocked
		}
		m.Retention = next
		return nil
	})
}

// endOfTime is the last time that JSON can hold.
var endOfTime = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)

func retention(mode string, until time.Time) catalog.Retention {
	if until.After(endOfTime) {
		until = endOfTime
	}
	return catalog.Retention{Mode: mode, Until: until.UTC()}
}

func (o *operations) GetObjectLegalHold(ctx context.Context, name, key, version string) (_ *bool, err error) {
	defer o.translate(&err)
	c, err := o.enterLock(ctx, "GetObjectLegalHold", name, key, version)
	if err != nil {
		return nil, err
	}
	m, err := c.annotations()
	return m.Hold, failIf(err, m.Hold == nil, s3err.ErrNoSuchObjectLockConfiguration)
}

func (o *operations) PutObjectLegalHold(ctx context.Context, name, key, version string, on bool) (err error) {
	defer o.translate(&err)
	c, err := o.enterLock(ctx, "PutObjectLegalHold", name, key, version)
	if err != nil {
		return err
	}
	return c.annotate(func(m *catalog.Meta) error { m.Hold = &on; return nil })
}
