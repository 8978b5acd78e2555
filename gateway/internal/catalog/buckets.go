package catalog

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// Errors about buckets.
var (
	ErrNoBucket       = errors.New("catalog: there is no such bucket")
	ErrBucketExists   = errors.New("catalog: the bucket exists already")
	ErrBucketNotEmpty = errors.New("catalog: the bucket is not empty")
	ErrTooManyBuckets = errors.New("catalog: the tenant has the greatest number of buckets")
)

// maxBucketsPerTenant is the limit of S3.
const maxBucketsPerTenant = 10_000

// Bucket describes a bucket. Only its BucketSettings ever change.
type Bucket struct {
	ID              int64          // random; a later bucket of the same name has another one
	Name            string         // unique within its tenant
	Tenant          string         // owner
	BlobWrappingKey [32]byte       // encrypts the keys of its blobs
	PlacementRule   placement.Rule // lock of all its objects, and their default class
	Created         time.Time
	BucketSettings
}

// BucketSettings are what the owner of a bucket can change.
type BucketSettings struct {
	Versioning string            `json:"versioning,omitempty"` // empty, VersioningEnabled or VersioningSuspended
	ObjectLock *ObjectLockConfig `json:"locking,omitempty"`    // nil if versions cannot be locked
	Policy     string            `json:"policy,omitempty"`     // in S3's JSON
	CORS       string            `json:"cors,omitempty"`       // in S3's XML
	Ownership  string            `json:"ownership,omitempty"`
	Tags       map[string]string `json:"tags,omitempty"`

	Lifecycle             string            `json:"lifecycle,omitempty"`      // in S3's XML
	TransitionMinimumSize string            `json:"transitionSize,omitempty"` // a header that came with Lifecycle
	Encryption            string            `json:"encryption,omitempty"`     // in S3's XML
	PublicAccessBlock     PublicAccessBlock `json:"publicAccessBlock,omitzero"`
}

// PublicAccessBlock limits the policies that allow all callers. It is zero until the owner sets or deletes it.
type PublicAccessBlock struct {
	IsSet                 bool `json:"set,omitempty" xml:"-"`
	IsDeleted             bool `json:"deleted,omitempty" xml:"-"`
	BlockPublicACLs       bool `json:"blockACLs,omitempty" xml:"BlockPublicAcls"`
	IgnorePublicACLs      bool `json:"ignoreACLs,omitempty" xml:"IgnorePublicAcls"`
	BlockPublicPolicy     bool `json:"blockPolicy,omitempty"` // refuses a new public policy
	RestrictPublicBuckets bool `json:"restrict,omitempty"`    // a public policy gives other tenants nothing
}

// States of versioning, as S3 names them.
const (
	VersioningEnabled   = "Enabled"
	VersioningSuspended = "Suspended"
)

// ObjectLockConfig is the retention that new versions get by default. Without a Mode they get none.
type ObjectLockConfig struct {
	Mode  string `json:"mode,omitempty"`
	Days  int32  `json:"days,omitempty"`
	Years int32  `json:"years,omitempty"`
}

type bucketRow struct {
	placementRuleFields
	ID              int64          `json:"id"`
	Name            string         `json:"name,omitempty"`
	Tenant          string         `json:"tenant,omitempty"`
	BlobWrappingKey []byte         `json:"key,omitempty"`
	Created         int64          `json:"created,omitempty"`
	Settings        BucketSettings `json:"settings,omitzero"`
}

func (*bucketRow) tableName() string { return "bucket" }

func (r *bucketRow) columns() (key, others []any) { return []any{r.ID}, []any{r.Name, r.Tenant} }

// counter counts the buckets of each rule, as a placement group without stores.
func (r *bucketRow) counter() (usageCounterID, Totals) {
	return usageCounterID{label: PlacementGroup{Rule: r.rule()}.counterLabel()}, Totals{Count: 1}
}

func (r *bucketRow) bucket() Bucket {
	b := Bucket{
		ID:             r.ID,
		Name:           r.Name,
		Tenant:         r.Tenant,
		PlacementRule:  r.rule(),
		Created:        time.UnixMilli(r.Created),
		BucketSettings: r.Settings,
	}
	copy(b.BlobWrappingKey[:], r.BlobWrappingKey)
	return b
}

func bucketLockID(bucket int64) int64 { return hash64("bucket", bucket) }

func (c *Catalog) selectBucket(into *[]*bucketRow, id int64) sqldb.Statement {
	return selectRows(c, into, func(r *bucketRow) bool { return r.ID == id }, "WHERE id = $1", id)
}

func (c *Catalog) selectBucketByName(into *[]*bucketRow, tenant, name string) sqldb.Statement {
	return selectRows(c, into, func(r *bucketRow) bool { return r.Tenant == tenant && r.Name == name },
		"WHERE name = $1 AND tenant = $2", name, tenant)
}

// CreateBucket creates a bucket. It gets a random ID and Key, unless it has them. Errors: ErrBucketExists,
// ErrTooManyBuckets, ErrTooFewBackends.
func (c *Catalog) CreateBucket(ctx context.Context, b Bucket) error {
	if b.BlobWrappingKey == [32]byte{} {
		rand.Read(b.BlobWrappingKey[:])
	}
	r := &bucketRow{
		newPlacementRuleFields(b.PlacementRule), cmp.Or(b.ID, mathrand.Int64()|1), b.Name, b.Tenant,
		b.BlobWrappingKey[:], b.Created.UnixMilli(),
		b.BucketSettings,
	}
	return c.commit(ctx, func(tx *transaction) error {
		var backends []*backendRow
		var existing []*bucketRow
		var count int
		switch err := tx.read(
			c.dialect.SharedLockStatement(backendsLockID),
			c.dialect.ExclusiveLockStatement(hash64("tenant", b.Tenant)),
			selectRows(c, &backends, nil, ""),
			c.selectBucketByName(&existing, b.Tenant, b.Name),
			sqldb.NewStatement("SELECT count(*) FROM bucket WHERE tenant = $1", b.Tenant).ScanInto(&count),
		); {
		case err != nil:
			return err
		case len(existing) > 0:
			return ErrBucketExists
		case count >= maxBucketsPerTenant:
			return ErrTooManyBuckets
		case !newBackendMap(backends).CanSatisfy(b.PlacementRule):
			return ErrTooFewBackends
		}
		tx.put(r)
		tx.counterDeltas.add(r, 1)
		return nil
	})
}

// Bucket returns a bucket of a tenant. Error: ErrNoBucket.
func (c *Catalog) Bucket(ctx context.Context, tenant, name string) (Bucket, error) {
	var found []*bucketRow
	if err := c.db.Query(ctx, c.selectBucketByName(&found, tenant, name)); err != nil || len(found) == 0 {
		return Bucket{}, cmp.Or(err, ErrNoBucket)
	}
	return found[0].bucket(), nil
}

// BucketsNamed returns the buckets that have a name, in at most limit tenants.
func (c *Catalog) BucketsNamed(ctx context.Context, name string, limit int) ([]Bucket, error) {
	return c.queryBuckets(ctx, func(r *bucketRow) bool { return r.Name == name },
		"WHERE name = $1 ORDER BY tenant LIMIT $2", name, limit)
}

// ListBuckets returns the buckets of a tenant, or of all tenants if it is empty. They are sorted by tenant and name.
func (c *Catalog) ListBuckets(ctx context.Context, tenant string) ([]Bucket, error) {
	if tenant == "" {
		return c.queryBuckets(ctx, nil, "")
	}
	return c.queryBuckets(ctx, func(r *bucketRow) bool { return r.Tenant == tenant }, "WHERE tenant = $1", tenant)
}

func (c *Catalog) queryBuckets(
	ctx context.Context, isWanted func(*bucketRow) bool, condition string, args ...any,
) ([]Bucket, error) {
	var found []*bucketRow
	if err := c.db.Query(ctx, selectRows(c, &found, isWanted, condition, args...)); err != nil {
		return nil, err
	}
	// Not in SQL, where the order of text depends on the database's language.
	slices.SortFunc(found, func(a, b *bucketRow) int {
		return cmp.Or(strings.Compare(a.Tenant, b.Tenant), strings.Compare(a.Name, b.Name))
	})
	return convertAll(found, (*bucketRow).bucket), nil
}

// BucketUsage returns the number and the size of the versions in a bucket, without delete markers and uploads.
func (c *Catalog) BucketUsage(ctx context.Context, bucket int64) (t Totals, err error) {
	err = c.db.Query(ctx, sqldb.NewStatement(`SELECT CAST(coalesce(sum(items), 0) AS bigint),
		CAST(coalesce(sum(bytes), 0) AS bigint) FROM counter WHERE bucket = $1`, bucket).ScanInto(&t.Count, &t.Bytes))
	return t, err
}

// commitBucketChange runs a change of a bucket, while none of its objects changes.
func (c *Catalog) commitBucketChange(
	ctx context.Context, bucket int64, change func(*transaction, *bucketRow) error,
) error {
	defer c.acquireLocalLock(bucketLockID(bucket))()
	return c.commit(ctx, func(tx *transaction) error {
		var found []*bucketRow
		err := tx.read(c.dialect.ExclusiveLockStatement(bucketLockID(bucket)), c.selectBucket(&found, bucket))
		if err != nil || len(found) == 0 {
			return cmp.Or(err, ErrNoBucket)
		}
		return change(tx, found[0])
	})
}

// UpdateBucketSettings stores the BucketSettings that edit gives a bucket, unless edit returns an error.
func (c *Catalog) UpdateBucketSettings(ctx context.Context, bucket int64, edit func(*Bucket) error) error {
	return c.commitBucketChange(ctx, bucket, func(tx *transaction, r *bucketRow) error {
		b := r.bucket()
		if err := edit(&b); err != nil {
			return err
		}
		r.Settings = b.BucketSettings
		tx.put(r)
		return nil
	})
}

// DeleteBucket deletes a bucket. It aborts the bucket's uploads first, each in a transaction of its own. Error:
// ErrBucketNotEmpty.
func (c *Catalog) DeleteBucket(ctx context.Context, bucket int64) error {
	for {
		var uploads []*uploadRow
		err := c.commitBucketChange(ctx, bucket, func(tx *transaction, r *bucketRow) error {
			hasVersion := 0
			switch err := tx.read(
				sqldb.NewStatement("SELECT 1 FROM version WHERE bucket = $1 LIMIT 1", bucket).ScanInto(&hasVersion),
				selectRows(c, &uploads, func(u *uploadRow) bool { return u.Bucket == bucket },
					"WHERE bucket = $1 LIMIT 100", bucket),
			); {
			case err != nil:
				return err
			case hasVersion == 1:
				return ErrBucketNotEmpty
			case len(uploads) == 0:
				tx.delete(&bucketRow{placementRuleFields: r.placementRuleFields, ID: bucket})
				tx.counterDeltas.add(r, -1)
				tx.writes = append(tx.writes, sqldb.NewStatement("DELETE FROM counter WHERE bucket = $1", bucket))
			}
			return nil
		})
		if err != nil || len(uploads) == 0 {
			return err
		}
		for _, u := range uploads {
			// A row that cannot be found by its own key would be listed forever.
			if err := c.AbortUpload(ctx, bucket, u.upload()); errors.Is(err, ErrNoUpload) {
				return ErrBucketNotEmpty
			} else if err != nil {
				return err
			}
		}
	}
}
