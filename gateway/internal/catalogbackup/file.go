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

// storedFile has all that is needed to read stored bytes without a catalog. It is secret. The bytes are not compressed,
// because their size would then tell a store how alike keys and names are.
type storedFile struct {
	WrappingKey []byte          `json:"key"`
	Segments    []storedSegment `json:"segments"`
	IsIndirect  bool            `json:"index,omitempty"` // whether the bytes are another file, in JSON
}

type storedSegment struct {
	Blob       []byte         `json:"blob"`
	Size       uint32         `json:"size"`
	WrappedKey []byte         `json:"key"`
	StoredSize int            `json:"storedSize"`
	SHA256     []byte         `json:"sha256"`
	Copies     []catalog.Copy `json:"copies"`
}

func (s storedSegment) blob() catalog.Blob {
	b := catalog.Blob{Size: s.StoredSize, Copies: s.Copies}
	copy(b.ID[:], s.Blob)
	copy(b.SHA256[:], s.SHA256)
	return b
}

// Blob implements blob.MetadataLookup.
func (f storedFile) Blob(_ context.Context, id catalog.BlobID) (catalog.Blob, error) {
	for _, s := range f.Segments {
		if bytes.Equal(s.Blob, id[:]) {
			return s.blob(), nil
		}
	}
	return catalog.Blob{}, catalog.ErrBlobChanged
}

// MarkForRepair implements blob.MetadataLookup. A part is not repaired: CheckCopies finds the damage, and a dump
// follows.
func (storedFile) MarkForRepair(context.Context, catalog.Blob) error { return nil }

// readSegments passes the bytes of the file's own segments to use.
func (f storedFile) readSegments(ctx context.Context, stores *blob.Store, use func(io.Reader) error) error {
	from, size := blob.StoredBody{Folder: blob.BackupsFolder, BlobMetadata: f}, int64(0)
	copy(from.WrappingKey[:], f.WrappingKey)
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

// followIndirection returns the file, and the files that it is the index of. The last one has the content.
func (f storedFile) followIndirection(ctx context.Context, stores *blob.Store) (chain []storedFile, err error) {
	for chain = []storedFile{f}; f.IsIndirect && err == nil; chain = append(chain, f) {
		index := f
		f = storedFile{}
		err = index.readSegments(ctx, stores, func(r io.Reader) error { return json.NewDecoder(r).Decode(&f) })
	}
	return chain, err
}

// read passes the content of the file to use.
func (f storedFile) read(ctx context.Context, stores *blob.Store, use func(io.Reader) error) error {
	chain, err := f.followIndirection(ctx, stores)
	if err != nil {
		return err
	}
	return chain[len(chain)-1].readSegments(ctx, stores, use)
}

// backupPartWriter stores the images of one part. After an error it ignores what follows, and finish returns that
// error.
type backupPartWriter struct {
	blobStore           *blob.Store
	target              blob.WriteTarget
	storageClassesToTry []placement.StorageClass // tried in turn for each segment
	part                backupPart
	pendingData         []byte
	writtenBlobs        []catalog.Blob
	err                 error
}

func (b *Manager) newBackupPartWriter(lock placement.RegionLock, classes []placement.StorageClass) *backupPartWriter {
	target := blob.WriteTarget{
		Folder:        blob.BackupsFolder,
		PlacementRule: placement.Rule{RegionLock: lock},
		WrappingKey:   blob.NewKeyEncryptionKey(),
		PlacementSeed: rand.Uint64(),
	}
	return &backupPartWriter{
		blobStore:           b.Blobs,
		target:              target,
		storageClassesToTry: classes,
		part:                backupPart{Created: wholeSecondNow()},
	}
}

func (w *backupPartWriter) write(ctx context.Context, images []byte) error {
	if w.err == nil {
		w.pendingData = append(w.pendingData, images...)
		w.part.Size += int64(len(images))
		w.uploadPending(ctx, segmentSize)
	}
	return w.err
}

// uploadPending stores segments, as long as at least minSize bytes are pending.
func (w *backupPartWriter) uploadPending(ctx context.Context, minSize int) {
	for w.err == nil && len(w.pendingData) >= minSize {
		size := min(len(w.pendingData), segmentSize)
		w.err = w.uploadSegment(ctx, w.pendingData[:size])
		w.pendingData = w.pendingData[size:]
	}
}

func (w *backupPartWriter) uploadSegment(ctx context.Context, data []byte) error {
	for _, w.target.PlacementRule.Class = range w.storageClassesToTry {
		stored, err := w.blobStore.Write(ctx, w.target, bytes.NewReader(data), int64(len(data)))
		if errors.Is(err, blob.ErrTooFewCopies) || errors.Is(err, catalog.ErrTooFewBackends) {
			continue
		} else if err != nil {
			return err
		}
		s, b := stored.Segments[0], stored.Blobs[0]
		w.writtenBlobs, w.part.File.WrappingKey = append(w.writtenBlobs, b), w.target.WrappingKey[:]
		w.part.File.Segments = append(w.part.File.Segments,
			storedSegment{b.ID[:], s.Size, s.WrappedKey[:], b.Size, b.SHA256[:], b.Copies})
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
func (w *backupPartWriter) finish(ctx context.Context, cause error) (backupPart, error) {
	if w.err == nil {
		w.err = cause
	}
	for w.uploadPending(ctx, 1); w.err == nil &&
		len(w.part.File.Segments) > maxInlineSegments; w.uploadPending(ctx, 1) {
		w.pendingData, w.err = json.Marshal(w.part.File)
		w.part.File = storedFile{IsIndirect: true}
	}
	if w.err != nil {
		w.blobStore.DeleteAsync(blob.BackupsFolder, w.writtenBlobs)
	}
	return w.part, w.err
}
