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
	ErrNoObject  = errors.New("catalogue: there is no such object")
	ErrNoVersion = errors.New("catalogue: there is no such version")
	ErrVersionID = errors.New("catalogue: this is not the id of a version")
	ErrLocked    = errors.New("catalogue: the version is locked")
)

// Null is the id of the version that a key gets while versioning is not enabled.
const Null = "null"

// Object is one version of an object, without its content.
type Object struct {
	Key      string
	Version  string
	Latest   bool // newest version of its key
	Marker   bool // delete marker
	Size     int64
	ETag     string // without quotes
	Modified time.Time
	Meta     Meta
	Segments []Segment

	age int64
}

// Meta is what the client said about an object.
type Meta struct {
	Headers
	Class     string            `json:"class,omitempty"`
	Tags      map[string]string `json:"tags,omitempty"`
	Checksum  Checksum          `json:"checksum,omitzero"`
	Retention Retention         `json:"retention,omitzero"`
	Hold      *bool             `json:"hold,omitempty"`   // legal hold; nil if it was never set
	Upload    string            `json:"upload,omitempty"` // id of the upload that made the object
	Parts     int               `json:"parts,omitempty"`  // number of its parts
}

// Headers are returned with an object as they were sent.
type Headers struct {
	Type        string            `json:"type,omitempty"`
	Encoding    string            `json:"encoding,omitempty"`
	Disposition string            `json:"disposition,omitempty"`
	Language    string            `json:"language,omitempty"`
	Cache       string            `json:"cache,omitempty"`
	Expires     string            `json:"expires,omitempty"`
	Redirect    string            `json:"redirect,omitempty"`
	User        map[string]string `json:"user,omitempty"`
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

// IsBinding reports whether the retention holds now. bypass lifts one in the mode GOVERNANCE.
func (r Retention) IsBinding(bypass bool) bool {
	return time.Now().Before(r.Until) && (!bypass || r.Mode != "GOVERNANCE")
}

// Condition decides within a change whether it may happen. It gets the version that the change
// replaces or deletes, or nil if there is no object. A nil Condition allows everything.
type Condition func(current *Object) error

func (when Condition) check(o *Object) error {
	switch {
	case when == nil:
		return nil
	case o != nil && o.Marker:
		return when(nil)
	}
	return when(o)
}

const (
	versionColumns = "SELECT key, age, id, latest, marker, size, etag, modified, meta"
	selectVersion  = versionColumns + ", segments FROM version WHERE bucket = $1 AND key = $2 "
	oneVersion     = " WHERE bucket = $1 AND key = $2 AND age = $3"
)

func scanObject(scan scanner) (o Object, err error) {
	var meta, packed []byte
	var modified int64
	if err := scan(&o.Key, &o.age, &o.Version, &o.Latest, &o.Marker, &o.Size, &o.ETag, &modified, &meta, &packed); err != nil {
		return o, orMissing(err, ErrNoObject)
	}
	o.Modified = time.UnixMilli(modified)
	o.Segments, err = unpack[Segment](packed)
	return o, errors.Join(err, json.Unmarshal(meta, &o.Meta))
}

var versionID = regexp.MustCompile(`^[0-9A-Z]{26}$`)

// newID returns the id of a version or an upload. It begins with the number of the change. The rest is
// random, because a restored catalogue may use a number again.
func (tx *transaction) newID() string { return fmt.Sprintf("%016X%.10s", tx.number, rand.Text()) }

// ageOf returns the age that the version with an id has or had.
func ageOf(id string) (int64, error) {
	if !versionID.MatchString(id) {
		return 0, ErrVersionID
	}
	number, _ := strconv.ParseInt(id[:16], 16, 64) // a foreign id finds no version
	return -number, nil
}

// find returns a version, the latest one if id is empty, or nil if there is none.
func (s session) find(bucket int64, key, id string) (*Object, error) {
	var row scanner
	switch id {
	case "":
		row = s.row(selectVersion+"ORDER BY age LIMIT 1", bucket, []byte(key))
	case Null:
		row = s.row(selectVersion+"AND id = $3 LIMIT 1", bucket, []byte(key), id)
	default:
		age, err := ageOf(id)
		if err != nil {
			return nil, err
		}
		row = s.row(selectVersion+"AND age = $3 AND id = $4", bucket, []byte(key), age, id)
	}
	o, err := scanObject(row)
	if errors.Is(err, ErrNoObject) {
		return nil, nil
	}
	return &o, err
}

func (s session) object(bucket int64, key, version string) (Object, error) {
	switch o, err := s.find(bucket, key, version); {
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
// ErrNoObject, ErrNoVersion, ErrVersionID.
func (c *Catalogue) Object(ctx context.Context, bucket int64, key, version string) (Object, error) {
	return c.reader(ctx).object(bucket, key, version)
}

// Put makes o the latest version of its key, and returns it with its id and time. blobs are the new
// blobs of all its segments. If there are none, it shares the blobs of another object.
func (c *Catalogue) Put(ctx context.Context, bucket int64, o Object, blobs []Blob, when Condition) (made Object, err error) {
	err = c.changeIn(ctx, bucket, func(tx *transaction, b Bucket) (err error) {
		if len(blobs) > 0 {
			err = tx.addBlobs(blobs)
		} else {
			err = tx.refer(b.Rule.Lock, o.Segments, 1)
		}
		if err == nil {
			made, err = tx.push(b, o, when)
		}
		return err
	})
	return made, err
}

// push adds the latest version of a key. Its segments must have their references.
func (tx *transaction) push(b Bucket, o Object, when Condition) (Object, error) {
	previous, err := tx.find(b.ID, o.Key, "")
	if err != nil {
		return o, err
	}
	if err := when.check(previous); err != nil {
		return o, err
	}
	if previous != nil {
		if err := tx.supersede(b, previous); err != nil {
			return o, err
		}
	}
	o.Version, o.Latest, o.age, o.Modified = Null, true, -tx.number, time.UnixMilli(time.Now().UnixMilli())
	if b.Versioning == Enabled {
		o.Version = tx.newID()
	}
	marker := 0
	if o.Marker {
		marker = 1
	} else if l := b.Locking; l != nil && l.Mode != "" && o.Meta.Retention.Mode == "" {
		o.Meta.Retention = Retention{l.Mode, o.Modified.UTC().AddDate(int(l.Years), 0, int(l.Days))}
	}
	return o, tx.write(b.Rule.Lock, "INSERT INTO version VALUES ($1, $2, $3, $4, 1, $5, $6, $7, $8, $9, $10)",
		b.ID, []byte(o.Key), o.age, o.Version, marker, o.Size, o.ETag, o.Modified.UnixMilli(), encode(o.Meta), pack(o.Segments))
}

// supersede makes room for a version after the latest one.
func (tx *transaction) supersede(b Bucket, latest *Object) error {
	if b.Versioning != Enabled && latest.Version == Null {
		return tx.drop(b, latest, false)
	}
	err := tx.write(b.Rule.Lock, "UPDATE version SET latest = 0"+oneVersion, b.ID, []byte(latest.Key), latest.age)
	if err != nil || b.Versioning == Enabled {
		return err
	}
	null, err := tx.find(b.ID, latest.Key, Null)
	if err != nil || null == nil {
		return err
	}
	return tx.drop(b, null, false)
}

// drop deletes a version. No other function does, so that no path forgets the locks.
func (tx *transaction) drop(b Bucket, o *Object, bypass bool) error {
	if o.Meta.Hold != nil && *o.Meta.Hold || o.Meta.Retention.IsBinding(bypass) {
		return ErrLocked
	}
	if err := tx.refer(b.Rule.Lock, o.Segments, -1); err != nil {
		return err
	}
	return tx.write(b.Rule.Lock, "DELETE FROM version"+oneVersion, b.ID, []byte(o.Key), o.age)
}

// Deletion says what to delete.
type Deletion struct {
	Key     string
	Version string // if empty, a bucket with versioning gets a delete marker
	Bypass  bool   // lifts a retention in the mode GOVERNANCE
	When    Condition
}

// Delete returns the version that it deleted, or the marker that it added. It returns the zero Object
// if there was nothing to delete. Error: ErrLocked.
func (c *Catalogue) Delete(ctx context.Context, bucket int64, d Deletion) (result Object, err error) {
	err = c.changeIn(ctx, bucket, func(tx *transaction, b Bucket) (err error) {
		if d.Version == "" && b.Versioning != "" {
			result, err = tx.push(b, Object{Key: d.Key, Marker: true}, d.When)
			return err
		}
		result = Object{}
		o, err := tx.find(b.ID, d.Key, d.Version)
		if err != nil {
			return err
		}
		if err := d.When.check(o); err != nil || o == nil {
			return err
		}
		result = *o
		if err := tx.drop(b, o, d.Bypass); err != nil || !o.Latest || b.Versioning == "" {
			return err
		}
		return tx.write(b.Rule.Lock, "UPDATE version SET latest = 1 WHERE bucket = $1 AND key = $2 "+
			"AND age = (SELECT min(age) FROM version WHERE bucket = $1 AND key = $2)", b.ID, []byte(d.Key))
	})
	return result, err
}

// Annotate changes the Meta of a version, unless edit returns an error.
func (c *Catalogue) Annotate(ctx context.Context, bucket int64, key, version string, edit func(*Object) error) error {
	return c.changeIn(ctx, bucket, func(tx *transaction, b Bucket) error {
		o, err := tx.object(b.ID, key, version)
		if err != nil {
			return err
		}
		if err := edit(&o); err != nil {
			return err
		}
		return tx.write(b.Rule.Lock, "UPDATE version SET meta = $4"+oneVersion, b.ID, []byte(key), o.age, encode(o.Meta))
	})
}
