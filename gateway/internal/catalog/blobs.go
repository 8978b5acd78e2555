package catalog

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// Errors about blobs.
var (
	// ErrBlobChanged means that a blob was released or moved meanwhile.
	ErrBlobChanged = errors.New("catalog: the blob was deleted or moved concurrently")
	// ErrTooFewCopies means that the copies of a new blob do not count any more. Their store was removed, or
	// they are older than MaxUncommittedCopyAge.
	ErrTooFewCopies = errors.New("catalog: a blob has too few copies for its placement rule")

	errCorruptRow = errors.New("catalog: a database row is corrupt")
)

// MaxUncommittedCopyAge is the greatest age of a new copy. An older copy that the catalog does not know will
// never become known, and may be deleted.
const MaxUncommittedCopyAge = 12 * time.Hour

// BlobID is the random name of a blob.
type BlobID [16]byte

// CopyTag makes the name of a copy unique. No name is written twice, so a late deletion never hits a copy
// that is in use.
type CopyTag struct {
	Origin uint32 `json:"origin"` // catalog for which the copy was made
	Hour   uint32 `json:"hour"`   // hours since 1970
	Random uint32 `json:"random"`
}

// Time returns the beginning of the hour in which the copy was made.
func (t CopyTag) Time() time.Time { return time.Unix(int64(t.Hour)*3600, 0) }

// CopyTagOrigin returns the CopyTagOrigin in the tags of this catalog's new copies.
func (c *Catalog) CopyTagOrigin() uint32 {
	sum := sha256.Sum256([]byte(c.id))
	return binary.BigEndian.Uint32(sum[:])
}

// Copy is the copy of a blob in one store.
type Copy struct {
	Backend string  `json:"store"`
	Tag     CopyTag `json:"tag"`
}

// Blob describes an encrypted piece of content.
type Blob struct {
	ID     BlobID
	Size   int      // bytes in each store
	SHA256 [32]byte // SHA-256 of these bytes
	Rule   placement.Rule
	Copies []Copy // sorted by store
}

// BackendNames returns the names of the stores that have a copy.
func (b Blob) BackendNames() (names []string) {
	for _, c := range b.Copies {
		names = append(names, c.Backend)
	}
	return names
}

// placementID is a hash, so that a write need not look its placement up.
func (b Blob) placementID() int64 {
	sum := sha256.Sum256(
		[]byte(b.Rule.Class.Name + " " + string(b.Rule.Lock) + " " + strings.Join(b.BackendNames(), ",")))
	return int64(binary.BigEndian.Uint64(sum[:]))
}

func (b Blob) packTags() []byte {
	var tags []CopyTag
	for _, c := range b.Copies {
		tags = append(tags, c.Tag)
	}
	return packElements(tags)
}

// Segment is the piece of an object that one blob holds.
type Segment struct {
	Blob       BlobID
	Size       uint32   // bytes of the object
	Part       uint16   // position of its part in a multipart object, from 1
	WrappedKey [48]byte // key of the blob, encrypted with the key of the bucket
}

// packElements writes the fields of all elements one after the other.
func packElements[T CopyTag | Segment](list []T) []byte {
	packed, _ := binary.Append([]byte{}, binary.BigEndian, list) // both types have a fixed size
	return packed
}

func unpackElements[T CopyTag | Segment](packed []byte) ([]T, error) {
	if len(packed) == 0 {
		return nil, nil
	}
	list := make([]T, len(packed)/binary.Size(new(T)))
	if n, err := binary.Decode(packed, binary.BigEndian, list); err != nil || n != len(packed) {
		return nil, errCorruptRow
	}
	return list, nil
}

const selectBlobSQL = "SELECT b.id, b.size, b.sum, b.tags, p.class, p.countries, p.stores FROM blob b JOIN " +
	"placement p " +
	"ON p.id = b.placement "

func scanBlob(scan rowScanner) (b Blob, err error) {
	var id, sum, packed []byte
	var class, stores string
	if err := scan(&id, &b.Size, &sum, &packed, &class, &b.Rule.Lock, &stores); err != nil {
		return b, replaceErrNoRows(err, ErrBlobChanged)
	}
	names := strings.Split(stores, ",")
	tags, err := unpackElements[CopyTag](packed)
	if err != nil || len(id) != len(b.ID) || len(sum) != len(b.SHA256) || len(tags) != len(names) {
		return b, errCorruptRow
	}
	b.ID, b.SHA256 = BlobID(id), [32]byte(sum)
	for i, name := range names {
		b.Copies = append(b.Copies, Copy{name, tags[i]})
	}
	b.Rule.Class, err = placement.ClassByName(class)
	return b, err
}

// Blob returns a blob. Error: ErrBlobChanged.
func (c *Catalog) Blob(ctx context.Context, id BlobID) (Blob, error) {
	return scanBlob(c.reader(ctx).queryRow(selectBlobSQL+"WHERE b.id = $1", id[:]))
}

// RandomBlob returns a random blob. Error: ErrBlobChanged, now and then even if there are some.
func (c *Catalog) RandomBlob(ctx context.Context) (Blob, error) {
	var id BlobID
	rand.Read(id[:])
	return scanBlob(c.reader(ctx).queryRow(selectBlobSQL+"WHERE b.id >= $1 ORDER BY b.id LIMIT 1", id[:]))
}

// validateCopies checks the copies of a blob before they are recorded. known are those on record already. It
// returns the value for the column due, which is NULL unless the blob is short of copies.
func (stores BackendMap) validateCopies(b Blob, recorded []Copy) (repairDueAt any, err error) {
	var places []placement.Location
	for _, c := range b.Copies {
		s, ok := stores[c.Backend]
		if !ok || s.State == BackendRemoved ||
			time.Since(c.Tag.Time()) > MaxUncommittedCopyAge && !slices.Contains(recorded, c) {
			return nil, ErrTooFewCopies
		}
		places = append(places, s.Location)
	}
	switch {
	case !b.Rule.WriteQuorumRule().IsSatisfiedBy(places):
		return nil, ErrTooFewCopies
	case !b.Rule.IsSatisfiedBy(places):
		return time.Now().UnixMilli(), nil
	}
	return nil, nil
}

// addBlobs adds new blobs, each with one reference.
func (tx *transaction) addBlobs(blobs []Blob) error {
	stores, err := tx.queryBackends()
	if err != nil {
		return err
	}
	for _, b := range blobs {
		due, err := stores.validateCopies(b, nil)
		if err != nil {
			return err
		}
		if err := tx.execLogged(b.Rule.Lock, "INSERT INTO blob VALUES ($1, $2, $3, $4, $5, 1, NULL, $6, 0)",
			b.ID[:], b.Size, b.SHA256[:], b.placementID(), b.packTags(), due); err != nil {
			return err
		}
		if err := tx.addToPlacement(b); err != nil {
			return err
		}
	}
	return nil
}

// addToPlacement adds a blob to the totals of its placement.
func (tx *transaction) addToPlacement(b Blob) error {
	return tx.execLogged(b.Rule.Lock, "INSERT INTO placement VALUES ($1, $2, $3, $4, 1, $5) ON CONFLICT (id) "+
		"DO UPDATE SET blobs = placement.blobs + 1, size = placement.size + $5",
		b.placementID(), b.Rule.Class.Name, string(b.Rule.Lock), strings.Join(b.BackendNames(), ","), b.Size)
}

// removeFromPlacement undoes addToPlacement.
func (tx *transaction) removeFromPlacement(b Blob) error {
	id := b.placementID()
	if err := tx.execLogged(b.Rule.Lock, "UPDATE placement SET blobs = blobs - 1, size = size - $1 WHERE id = $2",
		b.Size, id); err != nil {
		return err
	}
	return tx.execLogged(b.Rule.Lock, "DELETE FROM placement WHERE id = $1 AND blobs = 0", id)
}

// addBlobRefs changes the number of references to the blobs of segments, which are all different.
func (tx *transaction) addBlobRefs(lock placement.RegionLock, segments []Segment, delta int) error {
	for some := range slices.Chunk(segments, 200) {
		args := []any{delta, time.Now().UnixMilli()}
		for _, s := range some {
			args = append(args, s.Blob[:])
		}
		n, err := tx.execLoggedCount(lock,
			"UPDATE blob SET refs = refs + $1, dropped = CASE WHEN refs + $1 = 0 THEN CAST($2 AS bigint) END "+
				"WHERE id IN ("+sqlPlaceholders(3, len(some))+")", args...)
		if err != nil {
			return err
		}
		if int(n) != len(some) {
			return ErrBlobChanged
		}
	}
	return nil
}

// RemoveUnusedBlobs forgets blobs that nothing has used since a time, and returns them. The caller may then
// delete their copies.
func (c *Catalog) RemoveUnusedBlobs(ctx context.Context, before time.Time, limit int) (blobs []Blob, err error) {
	err = c.commitChange(ctx, func(tx *transaction) (err error) {
		blobs, err = queryAll(tx.querier, scanBlob, selectBlobSQL+"WHERE b.dropped < $1 ORDER BY b.dropped LIMIT $2",
			before.UnixMilli(), limit)
		if err != nil {
			return err
		}
		for _, b := range blobs {
			if err := tx.execLogged(b.Rule.Lock, "DELETE FROM blob WHERE id = $1", b.ID[:]); err != nil {
				return err
			}
			if err := tx.removeFromPlacement(b); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return blobs, nil
}
