package catalogbackup

import (
	"context"
	"io"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// blobFile has all that is needed to read stored bytes without a catalog. It is secret.
type blobFile struct {
	Lock     placement.RegionLock `json:"lock,omitempty"`
	Key      []byte               `json:"key"`
	Segments []segment            `json:"segments"`
}

type segment struct {
	Blob   []byte         `json:"blob"`
	Size   uint32         `json:"size"`
	Key    []byte         `json:"key"`
	Copies []catalog.Copy `json:"copies"`
}

func (s segment) blob() catalog.Blob {
	b := catalog.Blob{Copies: s.Copies}
	copy(b.ID[:], s.Blob)
	return b
}

func newBlobFile(to blob.WriteTarget, c blob.WriteResult) blobFile {
	b := blobFile{Lock: to.Rule.Lock, Key: to.Key[:]}
	for i, s := range c.Segments {
		b.Segments = append(b.Segments, segment{s.Blob[:], s.Size, s.WrappedKey[:], c.Blobs[i].Copies})
	}
	return b
}

func (b blobFile) open(ctx context.Context, stores *blob.Store) (io.ReadCloser, error) {
	from, size := blob.ReadSource{Folder: blob.BackupsFolder, Index: b}, int64(0)
	copy(from.Key[:], b.Key)
	for _, s := range b.Segments {
		one := catalog.Segment{Blob: s.blob().ID, Size: s.Size}
		copy(one.WrappedKey[:], s.Key)
		from.Segments, size = append(from.Segments, one), size+int64(s.Size)
	}
	return stores.Read(ctx, from, 0, size)
}

func (b blobFile) discard(stores *blob.Store) {
	var all []catalog.Blob
	for _, s := range b.Segments {
		all = append(all, s.blob())
	}
	stores.DeleteAsync(blob.BackupsFolder, all)
}

// Blob implements blob.Index.
func (b blobFile) Blob(_ context.Context, id catalog.BlobID) (catalog.Blob, error) {
	for _, s := range b.Segments {
		if blob := s.blob(); blob.ID == id {
			return blob, nil
		}
	}
	return catalog.Blob{}, catalog.ErrBlobChanged
}

// MarkForRepair implements blob.Index. A part is not repaired, because the next dump replaces it.
func (blobFile) MarkForRepair(context.Context, catalog.Blob) error { return nil }
