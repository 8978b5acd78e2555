package lifecycle

import (
	"context"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/audit"
)

const pageSize = 1000

var (
	errRulesChanged   = errors.New("the lifecycle rules have changed")
	errVersionChanged = errors.New("the version has changed")
)

// bucketScan is one pass over one bucket.
type bucketScan struct {
	*Worker
	bucket catalog.Bucket
	rules  *Configuration
	now    time.Time

	// What the scan has seen of the present key.
	latestVersionOfKey     catalog.Object
	newerVersionCreatedAt  time.Time // creation of the version before, in the order of the list
	keptNoncurrentVersions int
}

func (w *Worker) scanBucket(ctx context.Context, b catalog.Bucket, now time.Time) error {
	rules, err := Parse([]byte(b.Lifecycle))
	if err != nil {
		return err
	}
	s := &bucketScan{Worker: w, bucket: b, rules: rules, now: now}
	err = visitAll(ctx, b.ID, w.Catalog.ListUploads, s.visitUpload)
	if err == nil && rules.expiresVersions() {
		if err = visitAll(ctx, b.ID, w.Catalog.ListVersions, s.visitVersion); err == nil {
			err = s.expireLatestVersionOfKey(ctx)
		}
	}
	if errors.Is(err, errRulesChanged) || errors.Is(err, catalog.ErrNoBucket) {
		return nil // the next scan has the new rules
	}
	return err
}

// visitAll calls visit for each entry of a list.
func visitAll[T any](
	ctx context.Context, bucket int64,
	list func(context.Context, int64, catalog.ListQuery) (catalog.Page[T], error), visit func(context.Context, T) error,
) error {
	for query := (catalog.ListQuery{Limit: pageSize}); ; {
		page, err := list(ctx, bucket, query)
		if err != nil {
			return err
		}
		for _, entry := range page.Entries {
			if err := visit(ctx, entry); err != nil {
				return err
			}
		}
		if query.After = page.Next; page.Next.Key == "" {
			return nil
		}
	}
}

func (s *bucketScan) visitUpload(ctx context.Context, u catalog.Upload) error {
	expiry := s.rules.UploadExpiry(u)
	if !expiry.isDue(s.now) {
		return nil
	}
	if err := s.authorize(ctx, "s3:AbortMultipartUpload", u.Key, expiry); err != nil {
		return err
	}
	if err := s.Catalog.AbortUpload(ctx, s.bucket.ID, u); !errors.Is(err, catalog.ErrNoUpload) {
		return err
	}
	return nil
}

// visitVersion gets the versions of a key from the newest to the oldest. A list may begin a key again.
func (s *bucketScan) visitVersion(ctx context.Context, o catalog.Object) error {
	if o.Key != s.latestVersionOfKey.Key {
		if err := s.expireLatestVersionOfKey(ctx); err != nil {
			return err
		}
	}
	replaced := s.newerVersionCreatedAt
	s.newerVersionCreatedAt = o.Modified
	switch {
	case o.IsLatest:
		s.latestVersionOfKey, s.keptNoncurrentVersions = o, 0
		return nil
	case o.Key != s.latestVersionOfKey.Key:
		// the key was written during the scan, so the age of this version is unknown
		return nil
	}
	isDeleted, err := s.deleteIfDue(ctx, o, o.Version, func(version catalog.Object) Expiry {
		if hold := version.Meta.LegalHold; hold != nil && *hold || version.Meta.Retention.IsInEffect(false) {
			return Expiry{} // the catalog would refuse, after a needless record
		}
		return s.rules.noncurrentExpiry(version, replaced, s.keptNoncurrentVersions)
	})
	if !isDeleted {
		s.keptNoncurrentVersions++
	}
	return err
}

// expireLatestVersionOfKey expires the latest version of the present key, after its other versions were seen.
func (s *bucketScan) expireLatestVersionOfKey(ctx context.Context) (err error) {
	o := s.latestVersionOfKey
	s.latestVersionOfKey = catalog.Object{}
	switch {
	case o.Key == "":
	case !o.IsDeleteMarker:
		_, err = s.deleteIfDue(ctx, o, "", s.rules.CurrentVersionExpiry)
	case s.keptNoncurrentVersions == 0: // otherwise an older version would come back
		_, err = s.deleteIfDue(ctx, o, o.Version, s.rules.CurrentVersionExpiry)
	}
	return err
}

// deleteIfDue deletes a version that has expired, and decides again within the transaction. With an empty versionID,
// a bucket with versioning gets a delete marker instead.
func (s *bucketScan) deleteIfDue(
	ctx context.Context, listed catalog.Object, versionID string, expiryOf func(catalog.Object) Expiry,
) (isDeleted bool, err error) {
	expiry, action := expiryOf(listed), "s3:DeleteObjectVersion"
	if !expiry.isDue(s.now) {
		return false, nil
	}
	if versionID == "" {
		action = "s3:DeleteObject"
	}
	if err := s.authorize(ctx, action, listed.Key, expiry); err != nil {
		return false, err
	}
	_, err = s.Catalog.DeleteObject(ctx, s.bucket.ID, catalog.DeleteRequest{
		Key:     listed.Key,
		Version: versionID,
		Precondition: func(current *catalog.Object) error {
			if current == nil && listed.IsDeleteMarker ||
				current != nil && isSameVersion(*current, listed) && expiryOf(*current).isDue(s.now) {
				return nil
			}
			return errVersionChanged
		},
	})
	if errors.Is(err, errVersionChanged) || errors.Is(err, catalog.ErrObjectLocked) {
		return false, nil
	}
	return err == nil, err
}

// isSameVersion compares more than the IDs, because all versions that are written without versioning share one.
func isSameVersion(a, b catalog.Object) bool {
	return a.Version == b.Version && a.IsLatest == b.IsLatest && a.ETag == b.ETag && a.Modified.Equal(b.Modified)
}

// authorize makes sure that the bucket still has the rules of this scan, and records the deletion.
func (s *bucketScan) authorize(ctx context.Context, action, key string, expiry Expiry) error {
	switch b, err := s.Catalog.Bucket(ctx, s.bucket.Tenant, s.bucket.Name); {
	case err != nil:
		return err
	case b.ID != s.bucket.ID || b.Lifecycle != s.bucket.Lifecycle:
		return errRulesChanged
	}
	return s.Auditor.Record(audit.Record{
		Caller:       "lifecycle",
		Op:           action,
		Path:         s.bucket.Name + "/" + key,
		BucketTenant: s.bucket.Tenant,
		GrantedBy:    "rule " + expiry.RuleID,
	}, true, true)
}
