package objects

import (
	"context"
	"time"
)

// BucketName names a bucket. Each tenant has names of its own.
type BucketName struct {
	Tenant string `json:"tenant,omitempty"` // the caller's if empty
	Bucket string `json:"bucket"`
}

// CreateBucketRequest creates a bucket. Neither its countries nor its class can change later.
type CreateBucketRequest struct {
	BucketName
	Countries string `json:"countries,omitempty"` // region lock, such as "DE,CH"; that of the caller's grant if empty
	Class     string `json:"class,omitempty"`     // least storage class of its objects; likewise
}

// Bucket describes a bucket.
type Bucket struct {
	BucketName
	Countries  string    `json:"countries"` // region lock; empty if every country is allowed
	Class      string    `json:"class"`
	Copies     int       `json:"copies"` // number of copies in that class
	Versioning string    `json:"versioning,omitempty"`
	Created    time.Time `json:"created"`
	Objects    int64     `json:"objects"` // number of versions, without delete markers
	Bytes      int64     `json:"bytes"`   // their size, counted once
}

// ListBucketsRequest asks for one page of buckets.
type ListBucketsRequest struct {
	Tenant string     `json:"tenant,omitempty"` // if empty: the caller's, or all tenants for an operator
	After  BucketName `json:"after,omitzero"`   // last bucket of the previous page
}

// BucketPage has buckets in the order of tenant and name.
type BucketPage struct {
	Buckets []Bucket `json:"buckets"`
	HasMore bool     `json:"more,omitempty"`
}

// LocateRequest asks where the copies of an object are.
type LocateRequest struct {
	BucketName
	Key     string `json:"key"`
	Version string `json:"version,omitempty"` // the latest if empty
}

// ObjectLocation says where the catalog has recorded the copies of an object. An object consists of blobs of up to 8
// MiB.
type ObjectLocation struct {
	Version       string          `json:"version"`
	Size          int64           `json:"size"`
	Class         string          `json:"class"`
	Countries     string          `json:"countries"` // region lock of its bucket
	Blobs         int             `json:"blobs"`
	BlobsInRepair int             `json:"inRepair"` // blobs that lack a copy
	LostBlobs     int             `json:"lost"`     // blobs without any good copy
	Backends      []ObjectBackend `json:"stores"`   // sorted by name
}

// ObjectBackend is a store with copies of an object's blobs.
type ObjectBackend struct {
	Name     string `json:"name"`
	Provider string `json:"provider"`
	Region   string `json:"region"`
	Country  string `json:"country"`
	State    string `json:"state"` // active, draining or removed
	Blobs    int    `json:"blobs"`
}

// CreateBucket creates a bucket. The error has secret.CodeConflict if it exists.
func (c *Client) CreateBucket(ctx context.Context, r CreateBucketRequest) (Bucket, error) {
	return call[Bucket](ctx, c, RouteBucketCreate, r)
}

// Bucket describes a bucket.
func (c *Client) Bucket(ctx context.Context, name BucketName) (Bucket, error) {
	return call[Bucket](ctx, c, RouteBucketShow, name)
}

// ListBuckets returns one page of buckets.
func (c *Client) ListBuckets(ctx context.Context, r ListBucketsRequest) (BucketPage, error) {
	return call[BucketPage](ctx, c, RouteBucketList, r)
}

// Locate says where the copies of an object are.
func (c *Client) Locate(ctx context.Context, r LocateRequest) (ObjectLocation, error) {
	return call[ObjectLocation](ctx, c, RouteLocate, r)
}
