package catalogbackup

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"math/rand/v2"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

const (
	// segmentSize is the number of bytes that a writer collects in memory. No image ever touches a disk unencrypted.
	segmentSize = 4 << 20
	// maxInlineSegments keeps the manifest small: a longer list of segments is stored as a file of its own.
	maxInlineSegments = 2
)

// file has all that is needed to read stored bytes without a catalog. It is secret. The bytes are not compressed,
// because their size would then tell a store how alike keys and names are.
type file struct {
	Key      []byte    `json:"key"`
	Segments []segment `json:"segments"`
	IsIndex  bool      `json:"index,omitempty"` // whether the bytes are another file, in JSON
}

type segment struct {
	Blob       []byte         `json:"blob"`
	Size       uint32         `json:"size"`
	WrappedKey []byte         `json:"key"`
	StoredSize int            `json:"storedSize"`
	SHA256     []byte         `json:"sha256"`
	Copies     []catalog.Copy `json:"copies"`
}

func (s segment) blob() catalog.Blob {
	b := catalog.Blob{Size: s.StoredSize, Copies: s.Copies}
	copy(b.ID[:], s.Blob)
	copy(b.SHA256[:], s.SHA256)
	return b
}

// Blob implements blob.Index.
func (f file) Blob(_ context.Context, id catalog.BlobID) (catalog.Blob, error) {
	for _, s := range f.Segments {
		if bytes.Equal(s.Blob, id[:]) {
			return s.blob(), nil
		}
	}
	return catalog.Blob{}, catalog.ErrBlobChanged
}

// MarkForRepair implements blob.Index. A part is not repaired: CheckCopies finds the damage, and a dump follows.
func (file) MarkForRepair(context.Context, catalog.Blob) error { return nil }

// readSegments passes the bytes of the file's own segments to use.
func (f file) readSegments(ctx context.Context, stores *blob.Store, use func(io.Reader) error) error {
	from, size := blob.ReadSource{Folder: blob.BackupsFolder, Index: f}, int64(0)
	copy(from.Key[:], f.Key)
	for _, s := range f.Segments {
		one := catalog.Segment{Blob: s.blob().ID, Size: s.Size}
		copy(one.WrappedKey[:], s.WrappedKey)
		from.Segments, size = append(from.Segments, one), size+int64(s.Size)
	}
	content, err := stores.Read(ctx, from, 0, size)
	if err != nil {
		return err
	}
	defer content.Close()
	return use(content)
}

// resolve returns the file, and the files that it is the index of. The last one has the content.
func (f file) resolve(ctx context.Context, stores *blob.Store) (chain []file, err error) {
	for chain = []file{f}; f.IsIndex && err == nil; chain = append(chain, f) {
		index := f
		f = file{}
		err = index.readSegments(ctx, stores, func(r io.Reader) error { return json.NewDecoder(r).Decode(&f) })
	}
	return chain, err
}

// read passes the content of the file to use.
func (f file) read(ctx context.Context, stores *blob.Store, use func(io.Reader) error) error {
	chain, err := f.resolve(ctx, stores)
	if err != nil {
		return err
	}
	return chain[len(chain)-1].readSegments(ctx, stores, use)
}

// partWriter stores the images of one part. After an error it ignores what follows, and finish returns that error.
type partWriter struct {
	stores  *blob.Store
	target  blob.WriteTarget
	classes []placement.StorageClass // tried in turn for each segment
	part    part
	pending []byte
	written []catalog.Blob
	err     error
}

func (b *Manager) newPartWriter(lock placement.RegionLock, classes []placement.StorageClass) *partWriter {
	target := blob.WriteTarget{
		Folder: blob.BackupsFolder, Rule: placement.Rule{Lock: lock}, Key: blob.NewKey(), PlacementSeed: rand.Uint64(),
	}
	return &partWriter{stores: b.Blobs, target: target, classes: classes, part: part{Created: wholeSecondNow()}}
}

func (w *partWriter) write(ctx context.Context, images []byte) error {
	if w.err == nil {
		w.pending = append(w.pending, images...)
		w.part.Size += int64(len(images))
		w.storePending(ctx, segmentSize)
	}
	return w.err
}

// storePending stores segments, as long as at least minSize bytes are pending.
func (w *partWriter) storePending(ctx context.Context, minSize int) {
	for w.err == nil && len(w.pending) >= minSize {
		size := min(len(w.pending), segmentSize)
		w.err = w.storeSegment(ctx, w.pending[:size])
		w.pending = w.pending[size:]
	}
}

func (w *partWriter) storeSegment(ctx context.Context, data []byte) error {
	for _, w.target.Rule.Class = range w.classes {
		stored, err := w.stores.Write(ctx, w.target, bytes.NewReader(data), int64(len(data)))
		if errors.Is(err, blob.ErrTooFewCopies) || errors.Is(err, catalog.ErrTooFewBackends) {
			continue
		} else if err != nil {
			return err
		}
		s, b := stored.Segments[0], stored.Blobs[0]
		w.written, w.part.File.Key = append(w.written, b), w.target.Key[:]
		w.part.File.Segments = append(w.part.File.Segments,
			segment{b.ID[:], s.Size, s.WrappedKey[:], b.Size, b.SHA256[:], b.Copies})
		if names := b.BackendNames(); !slices.ContainsFunc(w.part.BackendSets, func(set []string) bool {
			return slices.Equal(set, names)
		}) {
			w.part.BackendSets = append(w.part.BackendSets, names)
		}
		return nil
	}
	return blob.ErrTooFewCopies
}

// finish returns the part. If cause or a write has failed, it deletes what was stored, and returns that error.
func (w *partWriter) finish(ctx context.Context, cause error) (part, error) {
	if w.err == nil {
		w.err = cause
	}
	for w.storePending(ctx, 1); w.err == nil && len(w.part.File.Segments) > maxInlineSegments; w.storePending(ctx, 1) {
		w.pending, w.err = json.Marshal(w.part.File)
		w.part.File = file{IsIndex: true}
	}
	if w.err != nil {
		w.stores.DeleteAsync(blob.BackupsFolder, w.written)
	}
	return w.part, w.err
}
