package catalog

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// Errors about blobs.
var (
	// ErrBlobChanged means that a blob was released or moved meanwhile.
	ErrBlobChanged = errors.New("catalog: the blob was deleted or moved concurrently")
	// ErrTooFewCopies means that the copies of a new blob do not count any more. Their store was removed, or
	// they are older than MaxUncommittedCopyAge.
	ErrTooFewCopies = errors.New("catalog: a blob has too few copies for its placement rule")
)

// MaxUncommittedCopyAge is the greatest age of a new copy. An older copy that the catalog does not know will
// never become known, and may be deleted.
const MaxUncommittedCopyAge = 12 * time.Hour

// BlobID is the random name of a blob.
type BlobID [16]byte

// CopyTag makes the name of a copy unique. No name is written twice, so a late deletion never hits a copy
// that is in use.
type CopyTag struct {
	OriginCatalog uint32 `json:"origin"` // catalog for which the copy was made
	UnixHour      uint32 `json:"hour"`   // hours since 1970
	Random        uint32 `json:"random"`
}

// Time returns the beginning of the hour in which the copy was made.
func (t CopyTag) Time() time.Time { return time.Unix(int64(t.UnixHour)*3600, 0) }

// CopyTagOrigin returns the CopyTagOrigin in the tags of this catalog's new copies.
func (c *Catalog) CopyTagOrigin() uint32 { return c.copyTagOrigin }

// Copy is the copy of a blob in one store.
type Copy struct {
	Backend string  `json:"store"`
	Tag     CopyTag `json:"tag"`
}

// Blob describes an encrypted piece of content.
type Blob struct {
	ID            BlobID
	Size          int      // bytes in each store
	SHA256        [32]byte // SHA-256 of these bytes
	PlacementRule placement.Rule
	Copies        []Copy // sorted by store
	// PlacementSeed is the same for all blobs of an object, so that they prefer the same stores.
	PlacementSeed uint64
	State         BlobState
}

// BlobState is what is known about the copies of a blob. Every state but BlobIntact asks for a repair.
type BlobState string

// The states.
const (
	BlobIntact     BlobState = ""
	BlobIncomplete BlobState = "incomplete" // it has fewer copies than its rule asks for
	BlobDamaged    BlobState = "damaged"    // one of its copies may be missing or altered
	BlobLost       BlobState = "lost"       // all of its copies are missing or altered
)

// BackendNames returns the names of the stores that have a copy.
func (b Blob) BackendNames() (names []string) {
	for _, c := range b.Copies {
		names = append(names, c.Backend)
	}
	return names
}

// Segment is the piece of an object that one blob holds.
type Segment struct {
	Blob         BlobID
	Size         uint32   // bytes of the object
	PartPosition uint16   // position of its part in a multipart object, from 1
	WrappedKey   [48]byte // key of the blob, encrypted with the key of the bucket
}

// packElements writes the fields of all elements one after the other.
func packElements[T BlobID | Segment](list []T) []byte {
	packed, _ := binary.Append([]byte{}, binary.BigEndian, list) // both types have a fixed size
	return packed
}

func unpackElements[T BlobID | Segment](packed []byte) []T {
	if len(packed) == 0 {
		return nil
	}
	list := make([]T, len(packed)/binary.Size(new(T)))
	_, _ = binary.Decode(packed, binary.BigEndian, list) // the list fits the bytes
	return list
}

type blobRow struct {
	placementRuleFields
	ID             []byte    `json:"id"`
	Size           int       `json:"size,omitempty"`
	SHA256         []byte    `json:"sha256,omitempty"`
	Copies         []Copy    `json:"copies,omitempty"`
	PlacementSeed  uint64    `json:"seed,omitempty"`
	State          BlobState `json:"state,omitempty"`
	ReferenceCount int       `json:"references,omitempty"` // versions, parts and releases that name it
}

func (*blobRow) tableName() string { return "blob" }

func (r *blobRow) columns() (key, others []any) {
	var due any
	if r.State != BlobIntact {
		due = time.Now().UnixMilli()
	}
	group, _ := r.counter()
	return []any{r.ID}, []any{hash64(group.label), due, 0}
}

func (r *blobRow) counter() (usageCounterID, Totals) {
	b := r.blob()
	group := PlacementGroup{Rule: b.PlacementRule, Backends: b.BackendNames(), State: b.State}
	return usageCounterID{label: group.counterLabel()}, Totals{1, int64(r.Size)}
}

func (r *blobRow) blob() Blob {
	b := Blob{Size: r.Size, PlacementRule: r.rule(), Copies: r.Copies, PlacementSeed: r.PlacementSeed, State: r.State}
	copy(b.ID[:], r.ID)
	copy(b.SHA256[:], r.SHA256)
	return b
}

func (c *Catalog) selectBlob(into *[]*blobRow, id BlobID, suffix string) sqldb.Statement {
	return selectRows(c, into, func(r *blobRow) bool { return bytes.Equal(r.ID, id[:]) }, "WHERE id = $1"+suffix, id[:])
}

// Blob returns a blob. Error: ErrBlobChanged.
func (c *Catalog) Blob(ctx context.Context, id BlobID) (Blob, error) {
	blobs, err := c.Blobs(ctx, []BlobID{id})
	if err != nil || len(blobs) == 0 {
		return Blob{}, cmp.Or(err, ErrBlobChanged)
	}
	return blobs[0], nil
}

// Blobs returns those of some blobs that exist, in the same order.
func (c *Catalog) Blobs(ctx context.Context, ids []BlobID) ([]Blob, error) {
	var found []*blobRow
	for some := range slices.Chunk(ids, maxBlobsPerRoundTrip) {
		queries := convertAll(some, func(id BlobID) sqldb.Statement { return c.selectBlob(&found, id, "") })
		if err := c.db.Query(ctx, queries...); err != nil {
			return nil, err
		}
	}
	return convertAll(found, (*blobRow).blob), nil
}

// ListBlobs returns the blobs after an id, in the order of their ids.
func (c *Catalog) ListBlobs(ctx context.Context, after BlobID, limit int) ([]Blob, error) {
	var found []*blobRow
	previous := after[:]
	err := c.db.Query(ctx, selectRows(c, &found, func(r *blobRow) bool {
		isNext := bytes.Compare(r.ID, previous) > 0
		previous = r.ID
		return isNext
	}, "WHERE id > $1 ORDER BY id LIMIT $2", after[:], limit))
	return convertAll(found, (*blobRow).blob), err
}

func compareBlobIDs(a, b BlobID) int { return bytes.Compare(a[:], b[:]) }

// BlobIDsOf returns the blobs of segments.
func BlobIDsOf(segments []Segment) []BlobID {
	return convertAll(segments, func(s Segment) BlobID { return s.Blob })
}

// lockBlobs reads and locks those of some different blobs that exist.
func (tx *transaction) lockBlobs(ids []BlobID) (found []*blobRow, err error) {
	if len(ids) == 0 {
		return nil, nil
	}
	err = tx.read(convertAll(slices.SortedFunc(slices.Values(ids), compareBlobIDs), func(id BlobID) sqldb.Statement {
		return tx.selectBlob(&found, id, tx.dialect.ForUpdateClause)
	})...)
	return found, err
}

// locateCopies returns the places of a blob's copies, before they are recorded. Error: ErrTooFewCopies.
func (stores BackendMap) locateCopies(b Blob, recorded []Copy) (places []placement.BackendLocation, err error) {
	for _, c := range b.Copies {
		s, ok := stores[c.Backend]
		if !ok || s.State == BackendRemoved || !b.PlacementRule.AllowsLocation(s.BackendLocation) ||
			time.Since(c.Tag.Time()) > MaxUncommittedCopyAge && !slices.Contains(recorded, c) {
			return nil, ErrTooFewCopies
		}
		places = append(places, s.BackendLocation)
	}
	return places, nil
}

// addBlobs adds new blobs, each with one reference.
func (tx objectKeyTransaction) addBlobs(blobs []Blob) error {
	for _, b := range blobs {
		places, err := tx.backends.locateCopies(b, nil)
		rule := b.PlacementRule.WithProvidersRelaxedFor(tx.backends.ActiveLocations())
		if err != nil || !rule.WriteQuorumRule().IsSatisfiedBy(places) {
			return ErrTooFewCopies
		}
		r := &blobRow{
			newPlacementRuleFields(b.PlacementRule), b.ID[:], b.Size, b.SHA256[:], b.Copies, b.PlacementSeed,
			BlobIntact, 1,
		}
		if !rule.IsSatisfiedBy(places) {
			r.State = BlobIncomplete
		}
		tx.put(r)
		tx.counterDeltas.add(r, 1)
	}
	return nil
}

// addBlobReferences adds a reference to the blobs of segments, which are all different. Error: ErrBlobChanged.
func (tx objectKeyTransaction) addBlobReferences(segments []Segment) error {
	found, err := tx.lockBlobs(BlobIDsOf(segments))
	if err != nil || len(found) != len(segments) {
		return cmp.Or(err, ErrBlobChanged)
	}
	for _, r := range found {
		r.ReferenceCount++
		tx.put(r)
	}
	return nil
}

// maxBlobsPerRoundTrip bounds the blobs in one round trip, and in one release.
const maxBlobsPerRoundTrip = 500

// blobReleaseRow holds references to blobs until RemoveUnusedBlobs ends them. So a deletion writes few rows, however
// large its object is, and needs no locks on blobs.
type blobReleaseRow struct {
	rowResidency
	ID                []byte `json:"id"`
	ReleasedUnixMilli int64  `json:"released,omitempty"`
	PackedBlobIDs     []byte `json:"blobs,omitempty"`
}

func (*blobReleaseRow) tableName() string { return "blob_release" }

func (r *blobReleaseRow) columns() (key, others []any) {
	return []any{r.ID}, []any{r.ReleasedUnixMilli}
}

func (tx objectKeyTransaction) releaseBlobReferences(segments []Segment) {
	for ids := range slices.Chunk(BlobIDsOf(segments), maxBlobsPerRoundTrip) {
		r := &blobReleaseRow{tx.residency(), make([]byte, 16), time.Now().UnixMilli(), packElements(ids)}
		rand.Read(r.ID)
		tx.put(r)
	}
}

// RemoveUnusedBlobs ends some of the references that were released before a time. It forgets the blobs that have none
// left, and returns them. The caller may then delete their copies. hasMore is false if there was nothing to end.
func (c *Catalog) RemoveUnusedBlobs(ctx context.Context, before time.Time) (removed []Blob, hasMore bool, err error) {
	err = c.commit(ctx, func(tx *transaction) error {
		var releases []*blobReleaseRow
		if err := tx.read(c.dialect.ExclusiveLockStatement(hash64("releases")), selectRows(c, &releases,
			func(r *blobReleaseRow) bool { return r.ReleasedUnixMilli < before.UnixMilli() },
			"WHERE released < $1 ORDER BY released LIMIT 200", before.UnixMilli())); err != nil {
			return err
		}
		ended := map[BlobID]int{}
		for i := 0; i < len(releases) && len(ended) < maxBlobsPerRoundTrip; i++ {
			for _, id := range unpackElements[BlobID](releases[i].PackedBlobIDs) {
				ended[id]++
			}
			tx.delete(&blobReleaseRow{rowResidency: releases[i].rowResidency, ID: releases[i].ID})
		}
		found, err := tx.lockBlobs(slices.Collect(maps.Keys(ended)))
		for _, r := range found {
			if r.ReferenceCount -= ended[r.blob().ID]; r.ReferenceCount > 0 {
				tx.put(r)
				continue
			}
			tx.delete(&blobRow{placementRuleFields: r.placementRuleFields, ID: r.ID})
			tx.counterDeltas.add(r, -1)
			removed = append(removed, r.blob())
		}
		hasMore = len(releases) > 0
		return err
	})
	if err != nil {
		return nil, false, err
	}
	return removed, hasMore, nil
}
