package catalog

import (
	"context"
	"encoding/json"
	"errors"
	"time"
)

// ErrNoUpload means that an upload does not exist, or has ended.
var ErrNoUpload = errors.New("catalog: there is no such multipart upload")

// maxParts is the greatest number of a part, as in S3.
const maxParts = 10000

// Upload is a multipart upload that is not complete.
type Upload struct {
	ID      string
	Key     string
	Meta    ObjectMeta
	Created time.Time
}

// Part is one part of an upload.
type Part struct {
	Number   int
	Size     int64
	ETag     string // without quotes
	Checksum string // by the algorithm of the upload
	Modified time.Time
	Segments []Segment
}

// CreateUpload begins an upload, and returns its id.
func (c *Catalog) CreateUpload(ctx context.Context, bucket int64, key string, meta ObjectMeta) (id string, err error) {
	err = c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) error {
		id = tx.newID()
		return tx.execLogged(b.Rule.Lock, "INSERT INTO upload VALUES ($1, $2, $3, $4, $5)",
			b.ID, []byte(key), []byte(id), encodeJSON(meta), time.Now().UnixMilli())
	})
	return id, err
}

const (
	selectUploadSQL = "SELECT id, key, meta, created FROM upload "
	whereUploadSQL  = "WHERE bucket = $1 AND key = $2 AND id = $3"
)

func scanUpload(scan rowScanner) (u Upload, err error) {
	var meta []byte
	var created int64
	if err := scan(&u.ID, &u.Key, &meta, &created); err != nil {
		return u, replaceErrNoRows(err, ErrNoUpload)
	}
	u.Created = time.UnixMilli(created)
	err = json.Unmarshal(meta, &u.Meta)
	return u, err
}

func (s querier) queryUpload(bucket int64, key, id string) (Upload, error) {
	return scanUpload(s.queryRow(selectUploadSQL+whereUploadSQL, bucket, []byte(key), []byte(id)))
}

// Upload returns an upload. Error: ErrNoUpload.
func (c *Catalog) Upload(ctx context.Context, bucket int64, key, id string) (Upload, error) {
	return c.reader(ctx).queryUpload(bucket, key, id)
}

// updateUpload runs a change, unless the upload has ended meanwhile.
func (c *Catalog) updateUpload(ctx context.Context, bucket int64, u Upload, f func(*transaction, Bucket) error) error {
	return c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) error {
		if _, err := tx.queryUpload(b.ID, u.Key, u.ID); err != nil {
			return err
		}
		return f(tx, b)
	})
}

// PutPart adds a part to an upload, or replaces it. blobs are the new blobs of all its segments.
func (c *Catalog) PutPart(ctx context.Context, bucket int64, u Upload, p Part, blobs []Blob) error {
	return c.updateUpload(ctx, bucket, u, func(tx *transaction, b Bucket) error {
		if err := tx.addBlobs(blobs); err != nil {
			return err
		}
		if err := tx.deleteParts(b, u, p.Number, p.Number); err != nil {
			return err
		}
		return tx.execLogged(b.Rule.Lock, "INSERT INTO part VALUES ($1, $2, $3, $4, $5, $6, $7)",
			[]byte(u.ID), p.Number, p.Size, p.ETag, p.Checksum, p.Modified.UnixMilli(), packElements(p.Segments))
	})
}

// ListParts returns the parts of an upload after a number, in order.
func (c *Catalog) ListParts(ctx context.Context, u Upload, after, limit int) ([]Part, error) {
	return c.reader(ctx).queryParts(u, after+1, maxParts, limit)
}

const fromPartRangeSQL = "FROM part WHERE upload = $1 AND number BETWEEN $2 AND $3"

func (s querier) queryParts(u Upload, first, last, limit int) ([]Part, error) {
	return queryAll(s, func(scan rowScanner) (p Part, err error) {
		var packed []byte
		var modified int64
		if err := scan(&p.Number, &p.Size, &p.ETag, &p.Checksum, &modified, &packed); err != nil {
			return p, err
		}
		p.Modified = time.UnixMilli(modified)
		p.Segments, err = unpackElements[Segment](packed)
		return p, err
	}, "SELECT number, size, etag, checksum, modified, segments "+fromPartRangeSQL+" ORDER BY number LIMIT $4",
		[]byte(u.ID), first, last, limit)
}

func (tx *transaction) deleteParts(b Bucket, u Upload, first, last int) error {
	parts, err := tx.queryParts(u, first, last, maxParts)
	if err != nil || len(parts) == 0 {
		return err
	}
	var segments []Segment
	for _, p := range parts {
		segments = append(segments, p.Segments...)
	}
	if err := tx.addBlobRefs(b.Rule.Lock, segments, -1); err != nil {
		return err
	}
	return tx.execLogged(b.Rule.Lock, "DELETE "+fromPartRangeSQL, []byte(u.ID), first, last)
}

// CompleteUpload ends an upload with the object that assemble makes of its parts. It moves no byte. No part
// changes while assemble runs.
func (c *Catalog) CompleteUpload(
	ctx context.Context, bucket int64, u Upload, assemble func([]Part) (Object, error), precondition Precondition,
) (o Object, err error) {
	err = c.updateUpload(ctx, bucket, u, func(tx *transaction, b Bucket) error {
		parts, err := tx.queryParts(u, 1, maxParts, maxParts)
		if err != nil {
			return err
		}
		if o, err = assemble(parts); err != nil {
			return err
		}
		if err := tx.addBlobRefs(b.Rule.Lock, o.Segments, 1); err != nil {
			return err
		}
		if o, err = tx.insertLatestVersion(b, o, precondition); err != nil {
			return err
		}
		return tx.deleteUpload(b, u)
	})
	return o, err
}

// AbortUpload ends an upload without an object.
func (c *Catalog) AbortUpload(ctx context.Context, bucket int64, u Upload) error {
	return c.updateUpload(ctx, bucket, u, func(tx *transaction, b Bucket) error { return tx.deleteUpload(b, u) })
}

func (tx *transaction) deleteUpload(b Bucket, u Upload) error {
	if err := tx.deleteParts(b, u, 1, maxParts); err != nil {
		return err
	}
	return tx.execLogged(b.Rule.Lock, "DELETE FROM upload "+whereUploadSQL, b.ID, []byte(u.Key), []byte(u.ID))
}
