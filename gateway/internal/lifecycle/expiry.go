package lifecycle

import (
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const day = 24 * time.Hour

// Expiry says when a rule deletes something. The zero Expiry means that no rule does.
type Expiry struct {
	Time   time.Time // always a midnight in UTC
	RuleID string
}

func (e Expiry) isDue(now time.Time) bool { return e.RuleID != "" && !now.Before(e.Time) }

// midnightAfter adds days to a time, and rounds up to the next midnight in UTC, as S3 does.
func midnightAfter(start time.Time, days int32) time.Time {
	return start.UTC().Truncate(day).AddDate(0, 0, int(days)).Add(day)
}

func (c conditions) selects(o catalog.Object) bool {
	return (c.Prefix == nil || strings.HasPrefix(o.Key, *c.Prefix)) &&
		(c.ObjectSizeGreaterThan == nil || o.Size > *c.ObjectSizeGreaterThan) &&
		(c.ObjectSizeLessThan == nil || o.Size < *c.ObjectSizeLessThan) &&
		!slices.ContainsFunc(c.Tags, func(t tag) bool {
			value, ok := o.Meta.Tags[t.Key]
			return !ok || value != t.Value
		})
}

// earliestExpiry returns the first expiry among the enabled rules that select an object. timeOf returns the zero time
// for a rule that does not expire it.
func (c *Configuration) earliestExpiry(o catalog.Object, timeOf func(*rule) time.Time) (first Expiry) {
	for i := range c.Rules {
		r := &c.Rules[i]
		if r.Status != "Enabled" || !r.conditions().selects(o) {
			continue
		}
		if t := timeOf(r); !t.IsZero() && (first.RuleID == "" || t.Before(first.Time)) {
			first = Expiry{t, r.ID}
		}
	}
	return first
}

// CurrentVersionExpiry returns when the latest version of a key expires. A delete marker expires only once it is the
// key's last version, which the caller must check.
func (c *Configuration) CurrentVersionExpiry(o catalog.Object) Expiry {
	return c.earliestExpiry(o, func(r *rule) (never time.Time) {
		switch e := r.Expiration; {
		case e == nil:
			return never
		case e.Days != nil:
			return midnightAfter(o.Modified, *e.Days)
		case e.Date != nil:
			return e.Date.UTC()
		case o.IsDeleteMarker && r.expiresDeleteMarkers():
			return o.Modified.UTC().Truncate(day)
		}
		return never
	})
}

// noncurrentExpiry returns when a version expires that was replaced at a time, and has some newer noncurrent ones.
func (c *Configuration) noncurrentExpiry(o catalog.Object, replaced time.Time, newerVersions int) Expiry {
	return c.earliestExpiry(o, func(r *rule) (never time.Time) {
		n := r.NoncurrentVersionExpiration
		if n == nil || n.NewerNoncurrentVersions != nil && newerVersions < int(*n.NewerNoncurrentVersions) {
			return never
		}
		return midnightAfter(replaced, n.NoncurrentDays)
	})
}

// UploadExpiry returns when an incomplete upload is aborted.
func (c *Configuration) UploadExpiry(u catalog.Upload) Expiry {
	return c.earliestExpiry(catalog.Object{Key: u.Key}, func(r *rule) (never time.Time) {
		if r.AbortIncompleteMultipartUpload == nil {
			return never
		}
		return midnightAfter(u.Created, r.AbortIncompleteMultipartUpload.DaysAfterInitiation)
	})
}

// expiresVersions reports whether an enabled rule is about more than uploads.
func (c *Configuration) expiresVersions() bool {
	return slices.ContainsFunc(c.Rules, func(r rule) bool {
		return r.Status == "Enabled" && (r.Expiration != nil || r.NoncurrentVersionExpiration != nil)
	})
}
