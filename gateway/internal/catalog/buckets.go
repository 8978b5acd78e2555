package catalog

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// Errors about buckets.
var (
	ErrNoBucket       = errors.New("catalog: there is no such bucket")
	ErrBucketExists   = errors.New("catalog: the bucket exists already")
	ErrBucketNotEmpty = errors.New("catalog: the bucket is not empty")
)

// Bucket describes a bucket. Only its BucketSettings ever change.
type Bucket struct {
	ID      int64 // random; a later bucket of the same name has another one
	Name    string
	Tenant  string         // owner
	Rule    placement.Rule // lock of all its objects, and their default class
	Created time.Time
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

// CreateBucket creates a bucket. Errors: ErrBucketExists, ErrTooFewBackends.
func (c *Catalog) CreateBucket(ctx context.Context, b Bucket) error {
	return c.commitChange(ctx, func(tx *transaction) error {
		stores, err := tx.queryBackends()
		if err != nil {
			return err
		}
		if !stores.CanSatisfy(b.Rule) {
			return ErrTooFewBackends
		}
		n, err := tx.execLoggedCount(b.Rule.Lock,
			"INSERT INTO bucket VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT (name) DO NOTHING",
			b.ID, b.Name, b.Tenant, b.Rule.Class.Name, string(b.Rule.Lock), b.Created.UnixMilli(),
			encodeJSON(b.BucketSettings))
		if err == nil && n == 0 {
			return ErrBucketExists
		}
		return err
	})
}

const selectBucketSQL = "SELECT id, name, tenant, class, countries, created, settings FROM bucket "

func scanBucket(scan rowScanner) (b Bucket, err error) {
	var class string
	var created int64
	var settings []byte
	if err := scan(&b.ID, &b.Name, &b.Tenant, &class, &b.Rule.Lock, &created, &settings); err != nil {
		return b, replaceErrNoRows(err, ErrNoBucket)
	}
	b.Created = time.UnixMilli(created)
	b.Rule.Class, err = placement.ClassByName(class)
	return b, errors.Join(err, json.Unmarshal(settings, &b.BucketSettings))
}

// Bucket returns a bucket. Error: ErrNoBucket.
func (c *Catalog) Bucket(ctx context.Context, name string) (Bucket, error) {
	return scanBucket(c.reader(ctx).queryRow(selectBucketSQL+"WHERE name = $1", name))
}

// ListBuckets returns the buckets of a tenant, sorted by name.
func (c *Catalog) ListBuckets(ctx context.Context, tenant string) ([]Bucket, error) {
	list, err := queryAll(c.reader(ctx), scanBucket, selectBucketSQL+"WHERE tenant = $1 OR $1 = ''", tenant)
	// Not in SQL, where the order of text depends on the database's language.
	slices.SortFunc(list, func(a, b Bucket) int { return strings.Compare(a.Name, b.Name) })
	return list, err
}

// updateInBucket runs a change within a bucket, and gives it the current state of that bucket.
func (c *Catalog) updateInBucket(ctx context.Context, bucket int64, f func(*transaction, Bucket) error) error {
	return c.commitChange(ctx, func(tx *transaction) error {
		b, err := scanBucket(tx.queryRow(selectBucketSQL+"WHERE id = $1", bucket))
		if err != nil {
			return err
		}
		return f(tx, b)
	})
}

// UpdateBucketSettings stores the BucketSettings that edit gives a bucket, unless edit returns an error.
func (c *Catalog) UpdateBucketSettings(ctx context.Context, bucket int64, edit func(*Bucket) error) error {
	return c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) error {
		if err := edit(&b); err != nil {
			return err
		}
		return tx.execLogged(b.Rule.Lock, "UPDATE bucket SET settings = $1 WHERE id = $2",
			encodeJSON(b.BucketSettings), b.ID)
	})
}

// DeleteBucket deletes a bucket, and aborts its uploads. Error: ErrBucketNotEmpty.
func (c *Catalog) DeleteBucket(ctx context.Context, bucket int64) error {
	return c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) error {
		var used bool
		if err := tx.queryRow("SELECT EXISTS (SELECT 1 FROM version WHERE bucket = $1)", b.ID)(&used); err != nil {
			return err
		}
		if used {
			return ErrBucketNotEmpty
		}
		uploads, err := queryAll(tx.querier, scanUpload, selectUploadSQL+"WHERE bucket = $1", b.ID)
		if err != nil {
			return err
		}
		for _, u := range uploads {
			if err := tx.deleteUpload(b, u); err != nil {
				return err
			}
		}
		return tx.execLogged(b.Rule.Lock, "DELETE FROM bucket WHERE id = $1", b.ID)
	})
}
