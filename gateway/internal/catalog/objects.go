package catalog

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// Errors about objects.
var (
	ErrNoObject         = errors.New("catalog: there is no such object")
	ErrNoVersion        = errors.New("catalog: there is no such version of the object")
	ErrInvalidVersionID = errors.New("catalog: invalid object version ID")
	ErrObjectLocked     = errors.New("catalog: the object version is protected by an object lock")
)

// NullVersionID is the id of the version that a key gets while versioning is not enabled.
const NullVersionID = "null"

// Object is one version of an object, without its content.
type Object struct {
	Key            string
	Version        string
	IsLatest       bool // newest version of its key
	IsDeleteMarker bool // delete marker
	Size           int64
	ETag           string // without quotes
	Modified       time.Time
	Meta           ObjectMeta
	Segments       []Segment
}

// ObjectMeta is what the client said about an object.
type ObjectMeta struct {
	Headers
	StorageClass string            `json:"class,omitempty"`
	Tags         map[string]string `json:"tags,omitempty"`
	Checksum     Checksum          `json:"checksum,omitzero"`
	Retention    Retention         `json:"retention,omitzero"`
	LegalHold    *bool             `json:"hold,omitempty"`   // legal hold; nil if it was never set
	UploadID     string            `json:"upload,omitempty"` // id of the upload that made the object
	PartCount    int               `json:"parts,omitempty"`  // number of its parts

	// PartChecksums are the checksums of all parts, one after the other, or none.
	PartChecksums []byte `json:"partChecksums,omitempty"`
	// UploadHeaders are the headers that began an upload, for the conditions of policies. An object has none.
	UploadHeaders map[string]string `json:"uploadHeaders,omitempty"`
}

// Headers are returned with an object as they were sent.
type Headers struct {
	ContentType        string            `json:"type,omitempty"`
	ContentEncoding    string            `json:"encoding,omitempty"`
	ContentDisposition string            `json:"disposition,omitempty"`
	ContentLanguage    string            `json:"language,omitempty"`
	CacheControl       string            `json:"cache,omitempty"`
	Expires            string            `json:"expires,omitempty"`
	WebsiteRedirect    string            `json:"redirect,omitempty"`
	UserMetadata       map[string]string `json:"user,omitempty"`
}

// Checksum is a checksum of the plaintext, in S3's words.
type Checksum struct {
	Algorithm string `json:"algorithm"`
	Type      string `json:"type"`
	Value     string `json:"value,omitempty"`
}

// Retention keeps a version from deletion until a time.
type Retention struct {
	Mode  string    `json:"mode"` // GOVERNANCE or COMPLIANCE
	Until time.Time `json:"until"`
}

// IsInEffect reports whether the retention holds now. bypass lifts one in the mode GOVERNANCE.
func (r Retention) IsInEffect(bypassGovernance bool) bool {
	return time.Now().Before(r.Until) && (!bypassGovernance || r.Mode != "GOVERNANCE")
}

// Precondition decides within a change whether it may happen. It gets the version that the change
// replaces or deletes, or nil if there is no object. A nil Precondition allows everything.
type Precondition func(current *Object) error

func (when Precondition) check(r *versionRow) error {
	switch {
	case when == nil:
		return nil
	case r == nil || r.IsDeleteMarker:
		return when(nil)
	}
	return when(new(r.object()))
}

// objectKeyPosition is the primary key of a version or an upload.
type objectKeyPosition struct {
	rowResidency
	Bucket         int64  `json:"bucket"`
	Key            []byte `json:"key"`
	OrderWithinKey int64  `json:"place"` // order among the rows of this key
}

func (k *objectKeyPosition) primaryKey() []any { return []any{k.Bucket, k.Key, k.OrderWithinKey} }

func (k *objectKeyPosition) belongsTo(bucket int64, key string) bool {
	return k.Bucket == bucket && string(k.Key) == key
}

type versionRow struct {
	objectKeyPosition
	ID             string     `json:"id,omitempty"`
	IsLatest       bool       `json:"latest,omitempty"`
	IsDeleteMarker bool       `json:"marker,omitempty"`
	Size           int64      `json:"size,omitempty"`
	ETag           string     `json:"etag,omitempty"`
	Modified       int64      `json:"modified,omitempty"`
	Meta           ObjectMeta `json:"meta,omitzero"`
	SegmentsHash   []byte     `json:"segmentsHash,omitempty"`

	segments []byte // in a column of their own; nil in a list
}

func (*versionRow) tableName() string { return "version" }

func (r *versionRow) columns() (key, others []any) {
	return r.primaryKey(), []any{
		boolToInt(r.IsLatest && !r.IsDeleteMarker), boolToInt(r.ID == NullVersionID), r.segments,
	}
}

func (r *versionRow) counter() (usageCounterID, Totals) {
	return usageCounterID{bucket: r.Bucket}, Totals{boolToInt(!r.IsDeleteMarker), r.Size}
}

func hashSegments(packed []byte) []byte {
	sum := sha256.Sum256(packed)
	return sum[:]
}

func (r *versionRow) hasIntactSegments() bool {
	return bytes.Equal(r.SegmentsHash, hashSegments(r.segments))
}

func (r *versionRow) object() Object {
	return Object{
		Key:            string(r.Key),
		Version:        r.ID,
		IsLatest:       r.IsLatest,
		IsDeleteMarker: r.IsDeleteMarker,
		Size:           r.Size,
		ETag:           r.ETag,
		Modified:       time.UnixMilli(r.Modified),
		Meta:           r.Meta,
		Segments:       unpackElements[Segment](r.segments),
	}
}

var sequenceIDRegexp = regexp.MustCompile(`^[0-9A-Z]{26}$`)

// newSequenceID returns the id of a version or an upload. It begins with a number that orders it within its key.
func newSequenceID(sequence int64) string { return fmt.Sprintf("%016X%.10s", sequence, rand.Text()) }

// sequenceOf is the inverse of newSequenceID. Error: ErrInvalidVersionID.
func sequenceOf(id string) (int64, error) {
	if !sequenceIDRegexp.MatchString(id) {
		return 0, ErrInvalidVersionID
	}
	sequence, _ := strconv.ParseInt(id[:16], 16, 64) // a foreign id finds no row
	return sequence, nil
}

// selectVersion returns the query for a version, or for the latest one if id is empty. Error: ErrInvalidVersionID.
func (c *Catalog) selectVersion(into *[]*versionRow, bucket int64, key, id string) (sqldb.Statement, error) {
	const ofKey = "WHERE bucket = $1 AND key = $2 "
	isOfKey := func(r *versionRow) bool { return r.belongsTo(bucket, key) }
	switch id {
	case "":
		return selectRows(c, into, isOfKey, ofKey+"ORDER BY place LIMIT 1", bucket, []byte(key)), nil
	case NullVersionID:
		return selectRows(c, into, isOfKey, ofKey+"AND is_null = 1 LIMIT 1", bucket, []byte(key)), nil
	}
	sequence, err := sequenceOf(id)
	return selectRows(c, into, isOfKey, ofKey+"AND place = $3", bucket, []byte(key), -sequence), err
}

// matchVersion returns the result of selectVersion, or nil.
func matchVersion(found []*versionRow, id string) *versionRow {
	if r := firstRow(found); r != nil && (id == "" || r.ID == id) {
		return r
	}
	return nil
}

// missingVersionError returns the error for a version that does not exist.
func missingVersionError(id string) error {
	if id == "" {
		return ErrNoObject
	}
	return ErrNoVersion
}

func (c *Catalog) findVersion(ctx context.Context, bucket int64, key, id string) (*versionRow, error) {
	var found []*versionRow
	query, err := c.selectVersion(&found, bucket, key, id)
	if err == nil {
		err = c.db.Query(ctx, query)
	}
	return matchVersion(found, id), err
}

// Object returns a version of an object, or the latest one. It may be a delete marker. Errors:
// ErrNoObject, ErrNoVersion, ErrInvalidVersionID.
func (c *Catalog) Object(ctx context.Context, bucket int64, key, version string) (Object, error) {
	r, err := c.findVersion(ctx, bucket, key, version)
	if err != nil || r == nil {
		return Object{}, cmp.Or(err, missingVersionError(version))
	}
	return r.object(), nil
}

// versionChange changes a key. It gets one of its versions, or nil if that does not exist.
type versionChange func(objectKeyTransaction, *versionRow) error

// commitVersionChange runs a change of a key. change gets the version with an id, or the latest one.
func (c *Catalog) commitVersionChange(
	ctx context.Context, bucket int64, key, id string, change versionChange,
) error {
	var found []*versionRow
	query, err := c.selectVersion(&found, bucket, key, id)
	if err != nil {
		return err
	}
	return c.commitObjectKeyChange(ctx, bucket, key, []sqldb.Statement{query}, func(tx objectKeyTransaction) error {
		return change(tx, matchVersion(found, id))
	})
}

// PutObject makes o the latest version of its key, and returns it with its id and time. blobs are the new
// blobs of all its segments. If there are none, it shares the blobs of another object.
func (c *Catalog) PutObject(
	ctx context.Context, bucket int64, o Object, blobs []Blob, precondition Precondition,
) (stored Object, err error) {
	if len(blobs) == 0 { // unlike an upload, a copy costs its caller nothing
		defer c.serializeIfLarge(len(o.Segments))()
	}
	err = c.commitVersionChange(ctx, bucket, o.Key, "", func(tx objectKeyTransaction, latest *versionRow) (err error) {
		if stored, err = tx.insertLatestVersion(latest, o, precondition); err != nil {
			return err
		}
		if len(blobs) == 0 {
			return tx.addBlobReferences(o.Segments)
		}
		return tx.addBlobs(blobs)
	})
	return stored, err
}

// insertLatestVersion adds a version after the latest one. Its segments must have their references.
func (tx objectKeyTransaction) insertLatestVersion(
	latest *versionRow, o Object, precondition Precondition,
) (Object, error) {
	if err := precondition.check(latest); err != nil {
		return o, err
	}
	now := time.Now()
	sequence := now.UnixMicro()
	if latest != nil {
		sequence = max(sequence, 1-latest.OrderWithinKey) // the clocks of gateways differ
		if err := tx.supersedeLatest(latest); err != nil {
			return o, err
		}
	}
	r := &versionRow{
		objectKeyPosition: objectKeyPosition{tx.residency(), tx.bucket.ID, []byte(o.Key), -sequence},
		ID:                NullVersionID,
		IsLatest:          true,
		IsDeleteMarker:    o.IsDeleteMarker,
		Size:              o.Size,
		ETag:              o.ETag,
		Modified:          now.UnixMilli(),
		Meta:              o.Meta,
		segments:          packElements(o.Segments),
	}
	if r.SegmentsHash = hashSegments(r.segments); tx.bucket.Versioning == VersioningEnabled {
		r.ID = newSequenceID(sequence)
	}
	if l := tx.bucket.ObjectLock; l != nil && l.Mode != "" && !r.IsDeleteMarker && r.Meta.Retention.Mode == "" {
		r.Meta.Retention = Retention{l.Mode, time.UnixMilli(r.Modified).UTC().AddDate(int(l.Years), 0, int(l.Days))}
	}
	tx.put(r)
	tx.counterDeltas.add(r, 1)
	return r.object(), nil
}

// supersedeLatest makes room for a version after the latest one.
func (tx objectKeyTransaction) supersedeLatest(latest *versionRow) error {
	isVersioned := tx.bucket.Versioning == VersioningEnabled
	if !isVersioned && latest.ID == NullVersionID {
		return tx.deleteVersion(latest, false)
	}
	latest.IsLatest = false
	if tx.put(latest); isVersioned {
		return nil
	}
	var found []*versionRow
	query, _ := tx.selectVersion(&found, latest.Bucket, string(latest.Key), NullVersionID) // this id is valid
	if err := tx.read(query); err != nil || matchVersion(found, NullVersionID) == nil {
		return err
	}
	return tx.deleteVersion(found[0], false)
}

// deleteVersion deletes a version. No other function does, so that no path forgets the locks.
func (tx objectKeyTransaction) deleteVersion(r *versionRow, bypassGovernance bool) error {
	if r.Meta.LegalHold != nil && *r.Meta.LegalHold || r.Meta.Retention.IsInEffect(bypassGovernance) {
		return ErrObjectLocked
	}
	tx.releaseBlobReferences(unpackElements[Segment](r.segments))
	tx.delete(&versionRow{objectKeyPosition: r.objectKeyPosition})
	tx.counterDeltas.add(r, -1)
	return nil
}

// DeleteRequest says what to delete.
type DeleteRequest struct {
	Key              string
	Version          string // if empty, a bucket with versioning gets a delete marker
	BypassGovernance bool   // lifts a retention in the mode GOVERNANCE
	Precondition     Precondition
}

// DeleteObject returns the version that it deleted, or the marker that it added. It returns the zero Object
// if there was nothing to delete. Error: ErrObjectLocked.
func (c *Catalog) DeleteObject(ctx context.Context, bucket int64, d DeleteRequest) (result Object, err error) {
	err = c.commitVersionChange(ctx, bucket, d.Key,
		d.Version, func(tx objectKeyTransaction, r *versionRow) (err error) {
			if d.Version == "" && tx.bucket.Versioning != "" {
				result, err = tx.insertLatestVersion(r, Object{Key: d.Key, IsDeleteMarker: true}, d.Precondition)
				return err
			}
			if err := d.Precondition.check(r); err != nil || r == nil {
				return err
			}
			result = r.object()
			if err := tx.deleteVersion(r, d.BypassGovernance); err != nil || !r.IsLatest || tx.bucket.Versioning == "" {
				return err
			}
			var previous []*versionRow
			err = tx.read(selectRows(c, &previous, func(p *versionRow) bool { return p.belongsTo(bucket, d.Key) },
				"WHERE bucket = $1 AND key = $2 AND place > $3 ORDER BY place LIMIT 1", bucket, r.Key,
				r.OrderWithinKey))
			if err == nil && len(previous) > 0 {
				previous[0].IsLatest = true
				tx.put(previous[0])
			}
			return err
		})
	return result, err
}

// UpdateObjectMeta changes the Meta of a version, unless edit returns an error.
func (c *Catalog) UpdateObjectMeta(
	ctx context.Context, bucket int64, key, version string, edit func(*Object) error,
) error {
	return c.commitVersionChange(ctx, bucket, key, version, func(tx objectKeyTransaction, r *versionRow) error {
		if r == nil {
			return missingVersionError(version)
		}
		o := r.object()
		if err := edit(&o); err != nil {
			return err
		}
		r.Meta = o.Meta
		tx.put(r)
		return nil
	})
}
