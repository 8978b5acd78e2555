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
	ErrNoBucket     = errors.New("catalogue: there is no such bucket")
	ErrBucketExists = errors.New("catalogue: the bucket exists")
	ErrNotEmpty     = errors.New("catalogue: the bucket is not empty")
)

// Bucket describes a bucket. Only its Settings ever change.
type Bucket struct {
	ID      int64 // random; a later bucket of the same name has another one
	Name    string
	Tenant  string         // owner
	Rule    placement.Rule // lock of all its objects, and their default class
	Created time.Time
	Settings
}

// Settings are what the owner of a bucket can change.
type Settings struct {
	Versioning string            `json:"versioning,omitempty"` // empty, Enabled or Suspended
	Locking    *Locking          `json:"locking,omitempty"`    // nil if versions cannot be locked
	Policy     string            `json:"policy,omitempty"`     // in S3's JSON
	CORS       string            `json:"cors,omitempty"`       // in S3's XML
	Ownership  string            `json:"ownership,omitempty"`
	Tags       map[string]string `json:"tags,omitempty"`
}

// States of versioning, as S3 names them.
const (
	Enabled   = "Enabled"
	Suspended = "Suspended"
)

// Locking is the retention that new versions get by default. Without a Mode they get none.
type Locking struct {
	Mode  string `json:"mode,omitempty"`
	Days  int32  `json:"days,omitempty"`
	Years int32  `json:"years,omitempty"`
}

// CreateBucket creates a bucket. Errors: ErrBucketExists, ErrNoPlace.
func (c *Catalogue) CreateBucket(ctx context.Context, b Bucket) error {
	return c.change(ctx, func(tx *transaction) error {
		stores, err := tx.stores()
		if err != nil {
			return err
		}
		if !stores.CanMeet(b.Rule) {
			return ErrNoPlace
		}
		n, err := tx.count(b.Rule.Lock, "INSERT INTO bucket VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT (name) DO NOTHING",
			b.ID, b.Name, b.Tenant, b.Rule.Class.Name, string(b.Rule.Lock), b.Created.UnixMilli(), encode(b.Settings))
		if err == nil && n == 0 {
			return ErrBucketExists
		}
		return err
	})
}

const selectBucket = "SELECT id, name, tenant, class, countries, created, settings FROM bucket "

func scanBucket(scan scanner) (b Bucket, err error) {
	var class string
	var created int64
	var settings []byte
	if err := scan(&b.ID, &b.Name, &b.Tenant, &class, &b.Rule.Lock, &created, &settings); err != nil {
		return b, orMissing(err, ErrNoBucket)
	}
	b.Created = time.UnixMilli(created)
	b.Rule.Class, err = placement.ClassOf(class)
	return b, errors.Join(err, json.Unmarshal(settings, &b.Settings))
}

// Bucket returns a bucket. Error: ErrNoBucket.
func (c *Catalogue) Bucket(ctx context.Context, name string) (Bucket, error) {
	return scanBucket(c.reader(ctx).row(selectBucket+"WHERE name = $1", name))
}

// Buckets returns the buckets of a tenant, sorted by name.
func (c *Catalogue) Buckets(ctx context.Context, tenant string) ([]Bucket, error) {
	list, err := all(c.reader(ctx), scanBucket, selectBucket+"WHERE tenant = $1", tenant)
	// Not in SQL, where the order of text depends on the database's language.
	slices.SortFunc(list, func(a, b Bucket) int { return strings.Compare(a.Name, b.Name) })
	return list, err
}

// changeIn runs a change within a bucket, and gives it the current state of that bucket.
func (c *Catalogue) changeIn(ctx context.Context, bucket int64, f func(*transaction, Bucket) error) error {
	return c.change(ctx, func(tx *transaction) error {
		b, err := scanBucket(tx.row(selectBucket+"WHERE id = $1", bucket))
		if err != nil {
			return err
		}
		return f(tx, b)
	})
}

// Configure stores the Settings that edit gives a bucket, unless edit returns an error.
func (c *Catalogue) Configure(ctx context.Context, bucket int64, edit func(*Bucket) error) error {
	return c.changeIn(ctx, bucket, func(tx *transaction, b Bucket) error {
		if err := edit(&b); err != nil {
			return err
		}
		return tx.write(b.Rule.Lock, "UPDATE bucket SET settings = $1 WHERE id = $2", encode(b.Settings), b.ID)
	})
}

// DeleteBucket deletes a bucket, and aborts its uploads. Error: ErrNotEmpty.
func (c *Catalogue) DeleteBucket(ctx context.Context, bucket int64) error {
	return c.changeIn(ctx, bucket, func(tx *transaction, b Bucket) error {
		var used bool
		if err := tx.row("SELECT EXISTS (SELECT 1 FROM version WHERE bucket = $1)", b.ID)(&used); err != nil {
			return err
		}
		if used {
			return ErrNotEmpty
		}
		uploads, err := all(tx.session, scanUpload, selectUpload+"WHERE bucket = $1", b.ID)
		if err != nil {
			return err
		}
		for _, u := range uploads {
			if err := tx.endUpload(b, u); err != nil {
				return err
			}
		}
		return tx.write(b.Rule.Lock, "DELETE FROM bucket WHERE id = $1", b.ID)
	})
}
