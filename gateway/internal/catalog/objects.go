package catalog

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"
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

	sortKey int64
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

func (when Precondition) check(o *Object) error {
	switch {
	case when == nil:
		return nil
	case o != nil && o.IsDeleteMarker:
		return when(nil)
	}
	return when(o)
}

const (
	versionColumns   = "SELECT key, age, id, latest, marker, size, etag, modified, meta"
	selectVersionSQL = versionColumns + ", segments FROM version WHERE bucket = $1 AND key = $2 "
	whereVersionSQL  = " WHERE bucket = $1 AND key = $2 AND age = $3"
)

func scanObject(scan rowScanner) (o Object, err error) {
	var meta, packed []byte
	var modified int64
	if err := scan(&o.Key, &o.sortKey, &o.Version, &o.IsLatest, &o.IsDeleteMarker, &o.Size, &o.ETag, &modified, &meta,
		&packed); err != nil {
		return o, replaceErrNoRows(err, ErrNoObject)
	}
	o.Modified = time.UnixMilli(modified)
	o.Segments, err = unpackElements[Segment](packed)
	return o, errors.Join(err, json.Unmarshal(meta, &o.Meta))
}

var versionIDRegexp = regexp.MustCompile(`^[0-9A-Z]{26}$`)

// newID returns the id of a version or an upload. It begins with the number of the change. The rest is
// random, because a restored catalog may use a number again.
func (tx *transaction) newID() string { return fmt.Sprintf("%016X%.10s", tx.changeNumber, rand.Text()) }

// versionSortKey returns the age that the version with an id has or had.
func versionSortKey(id string) (int64, error) {
	if !versionIDRegexp.MatchString(id) {
		return 0, ErrInvalidVersionID
	}
	number, _ := strconv.ParseInt(id[:16], 16, 64) // a foreign id finds no version
	return -number, nil
}

// findVersion returns a version, the latest one if id is empty, or nil if there is none.
func (s querier) findVersion(bucket int64, key, id string) (*Object, error) {
	var row rowScanner
	switch id {
	case "":
		row = s.queryRow(selectVersionSQL+"ORDER BY age LIMIT 1", bucket, []byte(key))
	case NullVersionID:
		row = s.queryRow(selectVersionSQL+"AND id = $3 LIMIT 1", bucket, []byte(key), id)
	default:
		age, err := versionSortKey(id)
		if err != nil {
			return nil, err
		}
		row = s.queryRow(selectVersionSQL+"AND age = $3 AND id = $4", bucket, []byte(key), age, id)
	}
	o, err := scanObject(row)
	if errors.Is(err, ErrNoObject) {
		return nil, nil
	}
	return &o, err
}

func (s querier) queryObject(bucket int64, key, version string) (Object, error) {
	switch o, err := s.findVersion(bucket, key, version); {
	case err != nil:
		return Object{}, err
	case o != nil:
		return *o, nil
	case version != "":
		return Object{}, ErrNoVersion
	}
	return Object{}, ErrNoObject
}

// Object returns a version of an object, or the latest one. It may be a delete marker. Errors:
// ErrNoObject, ErrNoVersion, ErrInvalidVersionID.
func (c *Catalog) Object(ctx context.Context, bucket int64, key, version string) (Object, error) {
	return c.reader(ctx).queryObject(bucket, key, version)
}

// PutObject makes o the latest version of its key, and returns it with its id and time. blobs are the new
// blobs of all its segments. If there are none, it shares the blobs of another object.
func (c *Catalog) PutObject(
	ctx context.Context, bucket int64, o Object, blobs []Blob, precondition Precondition,
) (stored Object, err error) {
	err = c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) (err error) {
		if len(blobs) > 0 {
			err = tx.addBlobs(blobs)
		} else {
			err = tx.addBlobRefs(b.Rule.Lock, o.Segments, 1)
		}
		if err == nil {
			stored, err = tx.insertLatestVersion(b, o, precondition)
		}
		return err
	})
	return stored, err
}

// insertLatestVersion adds the latest version of a key. Its segments must have their references.
func (tx *transaction) insertLatestVersion(b Bucket, o Object, precondition Precondition) (Object, error) {
	previous, err := tx.findVersion(b.ID, o.Key, "")
	if err != nil {
		return o, err
	}
	if err := precondition.check(previous); err != nil {
		return o, err
	}
	if previous != nil {
		if err := tx.supersedeLatest(b, previous); err != nil {
			return o, err
		}
	}
	o.Version, o.IsLatest, o.sortKey, o.Modified = NullVersionID, true, -tx.changeNumber,
		time.UnixMilli(time.Now().UnixMilli())
	if b.Versioning == VersioningEnabled {
		o.Version = tx.newID()
	}
	marker := 0
	if o.IsDeleteMarker {
		marker = 1
	} else if l := b.ObjectLock; l != nil && l.Mode != "" && o.Meta.Retention.Mode == "" {
		o.Meta.Retention = Retention{l.Mode, o.Modified.UTC().AddDate(int(l.Years), 0, int(l.Days))}
	}
	return o, tx.execLogged(b.Rule.Lock, "INSERT INTO version VALUES ($1, $2, $3, $4, 1, $5, $6, $7, $8, $9, $10)",
		b.ID, []byte(o.Key), o.sortKey, o.Version, marker, o.Size, o.ETag, o.Modified.UnixMilli(), encodeJSON(o.Meta),
		packElements(o.Segments))
}

// supersedeLatest makes room for a version after the latest one.
func (tx *transaction) supersedeLatest(b Bucket, latest *Object) error {
	if b.Versioning != VersioningEnabled && latest.Version == NullVersionID {
		return tx.deleteVersion(b, latest, false)
	}
	err := tx.execLogged(b.Rule.Lock, "UPDATE version SET latest = 0"+whereVersionSQL, b.ID, []byte(latest.Key),
		latest.sortKey)
	if err != nil || b.Versioning == VersioningEnabled {
		return err
	}
	null, err := tx.findVersion(b.ID, latest.Key, NullVersionID)
	if err != nil || null == nil {
		return err
	}
	return tx.deleteVersion(b, null, false)
}

// deleteVersion deletes a version. No other function does, so that no path forgets the locks.
func (tx *transaction) deleteVersion(b Bucket, o *Object, bypassGovernance bool) error {
	if o.Meta.LegalHold != nil && *o.Meta.LegalHold || o.Meta.Retention.IsInEffect(bypassGovernance) {
		return ErrObjectLocked
	}
	if err := tx.addBlobRefs(b.Rule.Lock, o.Segments, -1); err != nil {
		return err
	}
	return tx.execLogged(b.Rule.Lock, "DELETE FROM version"+whereVersionSQL, b.ID, []byte(o.Key), o.sortKey)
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
	err = c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) (err error) {
		if d.Version == "" && b.Versioning != "" {
			result, err = tx.insertLatestVersion(b, Object{Key: d.Key, IsDeleteMarker: true}, d.Precondition)
			return err
		}
		result = Object{}
		o, err := tx.findVersion(b.ID, d.Key, d.Version)
		if err != nil {
			return err
		}
		if err := d.Precondition.check(o); err != nil || o == nil {
			return err
		}
		result = *o
		if err := tx.deleteVersion(b, o, d.BypassGovernance); err != nil || !o.IsLatest || b.Versioning == "" {
			return err
		}
		return tx.execLogged(b.Rule.Lock, "UPDATE version SET latest = 1 WHERE bucket = $1 AND key = $2 "+
			"AND age = (SELECT min(age) FROM version WHERE bucket = $1 AND key = $2)", b.ID, []byte(d.Key))
	})
	return result, err
}

// UpdateObjectMeta changes the Meta of a version, unless edit returns an error.
func (c *Catalog) UpdateObjectMeta(
	ctx context.Context, bucket int64, key, version string, edit func(*Object) error,
) error {
	return c.updateInBucket(ctx, bucket, func(tx *transaction, b Bucket) error {
		o, err := tx.queryObject(b.ID, key, version)
		if err != nil {
			return err
		}
		if err := edit(&o); err != nil {
			return err
		}
		return tx.execLogged(b.Rule.Lock, "UPDATE version SET meta = $4"+whereVersionSQL, b.ID, []byte(key), o.sortKey,
			encodeJSON(o.Meta))
	})
}
