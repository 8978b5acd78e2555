package catalog

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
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

// PlacementSeed returns the Blob.PlacementSeed of all parts, so that the whole object lies in one set of stores.
func (u Upload) PlacementSeed() uint64 { return uint64(hash64(u.ID)) }

// UploadedPart is one part of an upload.
type UploadedPart struct {
	Number   int
	Size     int64
	ETag     string // without quotes
	Checksum string // by the algorithm of the upload
	Modified time.Time
	Segments []Segment
}

type uploadRow struct {
	objectKeyPosition
	ID      string     `json:"id,omitempty"`
	Meta    ObjectMeta `json:"meta,omitzero"`
	Created int64      `json:"created,omitempty"`
	// PartsRevision counts the changes of its parts.
	PartsRevision int64 `json:"revision,omitempty"`
}

func (*uploadRow) tableName() string { return "upload" }

func (r *uploadRow) columns() (key, others []any) { return r.primaryKey(), nil }

func (r *uploadRow) upload() Upload {
	return Upload{r.ID, string(r.Key), r.Meta, time.UnixMilli(r.Created)}
}

type partRow struct {
	rowResidency
	UploadID string `json:"upload"`
	Number   int    `json:"number"`
	Size     int64  `json:"size,omitempty"`
	ETag     string `json:"etag,omitempty"`
	Checksum string `json:"checksum,omitempty"`
	Modified int64  `json:"modified,omitempty"`
	Segments []byte `json:"segments,omitempty"`
}

func (*partRow) tableName() string { return "part" }

func (r *partRow) columns() (key, others []any) { return []any{r.UploadID, r.Number}, nil }

func (r *partRow) part() UploadedPart {
	return UploadedPart{
		r.Number, r.Size, r.ETag, r.Checksum, time.UnixMilli(r.Modified), unpackElements[Segment](r.Segments),
	}
}

// CreateUpload begins an upload, and returns its id.
func (c *Catalog) CreateUpload(ctx context.Context, bucket int64, key string, meta ObjectMeta) (id string, err error) {
	var last int64
	readLast := sqldb.NewStatement(
		"SELECT place FROM upload WHERE bucket = $1 AND key = $2 ORDER BY place DESC LIMIT 1",
		bucket, []byte(key)).ScanInto(&last)
	err = c.commitObjectKeyChange(ctx, bucket, key, []sqldb.Statement{readLast}, func(tx objectKeyTransaction) error {
		now := time.Now()
		sequence := max(now.UnixMicro(), last+1)
		id = newSequenceID(sequence)
		tx.put(&uploadRow{
			objectKeyPosition{tx.residency(), bucket, []byte(key), sequence}, id, meta, now.UnixMilli(), 0,
		})
		return nil
	})
	return id, err
}

func (c *Catalog) selectUpload(into *[]*uploadRow, bucket int64, key, id string) sqldb.Statement {
	sequence, _ := sequenceOf(id) // an id that is not valid finds no upload
	return selectRows(c, into, func(r *uploadRow) bool { return r.belongsTo(bucket, key) },
		"WHERE bucket = $1 AND key = $2 AND place = $3", bucket, []byte(key), sequence)
}

// Upload returns an upload. Error: ErrNoUpload.
func (c *Catalog) Upload(ctx context.Context, bucket int64, key, id string) (Upload, error) {
	var found []*uploadRow
	if err := c.db.Query(ctx, c.selectUpload(&found, bucket, key, id)); err != nil || len(found) == 0 ||
		found[0].ID != id {
		return Upload{}, cmp.Or(err, ErrNoUpload)
	}
	return found[0].upload(), nil
}

// selectParts returns the query for the parts with numbers from first to last, in order.
func (c *Catalog) selectParts(into *[]*partRow, u Upload, first, last, limit int) sqldb.Statement {
	previous := first - 1
	return selectRows(c, into, func(r *partRow) bool {
		isNext := r.Number > previous && r.Number <= last
		previous = r.Number
		return isNext && r.UploadID == u.ID
	}, "WHERE upload = $1 AND number BETWEEN $2 AND $3 ORDER BY number LIMIT $4", u.ID, first, last, limit)
}

// commitUploadChange runs a change, unless the upload has ended meanwhile.
func (c *Catalog) commitUploadChange(
	ctx context.Context,
	bucket int64,
	u Upload,
	reads []sqldb.Statement,
	change func(objectKeyTransaction, *uploadRow) error,
) error {
	var found []*uploadRow
	reads = append(reads, c.selectUpload(&found, bucket, u.Key, u.ID))
	return c.commitObjectKeyChange(ctx, bucket, u.Key, reads, func(tx objectKeyTransaction) error {
		if len(found) == 0 || found[0].ID != u.ID {
			return ErrNoUpload
		}
		return change(tx, found[0])
	})
}

// PutPart adds a part to an upload, or replaces it. blobs are the new blobs of all its segments.
func (c *Catalog) PutPart(ctx context.Context, bucket int64, u Upload, p UploadedPart, blobs []Blob) error {
	var replaced []*partRow
	reads := []sqldb.Statement{c.selectParts(&replaced, u, p.Number, p.Number, 1)}
	return c.commitUploadChange(ctx, bucket, u, reads, func(tx objectKeyTransaction, upload *uploadRow) error {
		upload.PartsRevision++
		tx.put(upload)
		for _, r := range replaced {
			tx.releaseBlobReferences(r.part().Segments)
		}
		tx.put(&partRow{
			tx.residency(), u.ID, p.Number, p.Size, p.ETag, p.Checksum, p.Modified.UnixMilli(),
			packElements(p.Segments),
		})
		return tx.addBlobs(blobs)
	})
}

// ListParts returns the parts of an upload after a number, in order.
func (c *Catalog) ListParts(ctx context.Context, u Upload, after, limit int) ([]UploadedPart, error) {
	var parts []*partRow
	err := c.db.Query(ctx, c.selectParts(&parts, u, min(after, maxParts)+1, maxParts, limit))
	return convertAll(parts, (*partRow).part), err
}

// CompleteUpload ends an upload with the object that assemble makes of its parts. It moves no byte, and changes no
// blob. If a part changes meanwhile, assemble is called again.
func (c *Catalog) CompleteUpload(
	ctx context.Context,
	bucket int64,
	u Upload,
	assemble func([]UploadedPart) (Object, error),
	precondition Precondition,
) (stored Object, err error) {
	err = c.completeOrAbortUpload(ctx, bucket, u, func(parts []UploadedPart) ([]Segment, versionChange, error) {
		o, err := assemble(parts)
		return o.Segments, func(tx objectKeyTransaction, latest *versionRow) (err error) {
			stored, err = tx.insertLatestVersion(latest, o, precondition)
			return err
		}, err
	})
	return stored, err
}

// AbortUpload ends an upload without an object.
func (c *Catalog) AbortUpload(ctx context.Context, bucket int64, u Upload) error {
	return c.completeOrAbortUpload(ctx, bucket, u, func([]UploadedPart) ([]Segment, versionChange, error) {
		return nil, func(objectKeyTransaction, *versionRow) error { return nil }, nil
	})
}

// completeOrAbortUpload deletes an upload, and makes the change that plan returns for its parts. That change takes the
// kept segments over. The parts are read before the transaction, because there can be thousands. Error: ErrBlobChanged,
// if they keep changing.
func (c *Catalog) completeOrAbortUpload(
	ctx context.Context, bucket int64, u Upload, plan func([]UploadedPart) (kept []Segment, _ versionChange, _ error),
) (err error) {
	const maxAttempts = 10
	err = ErrBlobChanged
	for i := 0; i < maxAttempts && err == ErrBlobChanged; i++ {
		var seen []*uploadRow
		var parts []*partRow
		if err := c.db.Query(ctx, c.selectUpload(&seen, bucket, u.Key, u.ID),
			c.selectParts(&parts, u, 1, maxParts, maxParts)); err != nil || len(seen) == 0 || seen[0].ID != u.ID {
			return cmp.Or(err, ErrNoUpload)
		}
		kept, change, refusal := plan(convertAll(parts, (*partRow).part))
		if refusal != nil {
			// Parts are missing if another request has ended the upload between the two queries.
			_, err := c.Upload(ctx, bucket, u.Key, u.ID)
			return cmp.Or(err, refusal)
		}
		var latest []*versionRow
		readLatest, _ := c.selectVersion(&latest, bucket, u.Key, "") // this id is valid
		done := c.serializeIfLarge(len(parts))
		err = c.commitUploadChange(ctx, bucket, u,
			[]sqldb.Statement{readLatest}, func(tx objectKeyTransaction, r *uploadRow) error {
				if r.PartsRevision != seen[0].PartsRevision {
					return ErrBlobChanged
				}
				if err := change(tx, firstRow(latest)); err != nil {
					return err
				}
				tx.deleteUpload(r, parts, kept)
				return nil
			})
		done()
	}
	return err
}

// deleteUpload deletes an upload with its parts. It releases their blobs, except those that an object takes over.
func (tx objectKeyTransaction) deleteUpload(r *uploadRow, parts []*partRow, takenOver []Segment) {
	isKept := map[BlobID]bool{}
	for _, s := range takenOver {
		isKept[s.Blob] = true
	}
	var segments []Segment
	for _, p := range parts {
		segments = append(segments, p.part().Segments...)
		tx.delete(&partRow{rowResidency: p.rowResidency, UploadID: p.UploadID, Number: p.Number})
	}
	tx.releaseBlobReferences(slices.DeleteFunc(segments, func(s Segment) bool { return isKept[s.Blob] }))
	tx.delete(&uploadRow{objectKeyPosition: r.objectKeyPosition})
}
