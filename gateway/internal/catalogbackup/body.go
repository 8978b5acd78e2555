package catalogbackup

import (
	"context"
	"io"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// body has all that is needed to read stored bytes without a catalogue. It is secret.
type body struct {
	Lock     placement.Lock `json:"lock,omitempty"`
	Key      []byte         `json:"key"`
	Segments []segment      `json:"segments"`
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

func describe(to blob.Target, c blob.Content) body {
	b := body{Lock: to.Rule.Lock, Key: to.Key[:]}
	for i, s := range c.Segments {
		b.Segments = append(b.Segments, segment{s.Blob[:], s.Size, s.Key[:], c.Blobs[i].Copies})
	}
	return b
}

func (b body) open(ctx context.Context, stores *blob.Stores) (io.ReadCloser, error) {
	from, size := blob.Source{Folder: blob.Backups, Index: b}, int64(0)
	copy(from.Key[:], b.Key)
	for _, s := range b.Segments {
		one := catalog.Segment{Blob: s.blob().ID, Size: s.Size}
		copy(one.Key[:], s.Key)
		from.Segments, size = append(from.Segments, one), size+int64(s.Size)
	}
	return stores.Read(ctx, from, 0, size)
}

func (b body) discard(stores *blob.Stores) {
	var all []catalog.Blob
	for _, s := range b.Segments {
		all = append(all, s.blob())
	}
	stores.Discard(blob.Backups, all)
}

// Blob implements blob.Index.
func (b body) Blob(_ context.Context, id catalog.BlobID) (catalog.Blob, error) {
	for _, s := range b.Segments {
		if blob := s.blob(); blob.ID == id {
			return blob, nil
		}
	}
	return catalog.Blob{}, catalog.ErrNoBlob
}

// Suspect implements blob.Index. A piece is not repaired, because the next dump replaces it.
func (body) Suspect(context.Context, catalog.Blob) error { return nil }
