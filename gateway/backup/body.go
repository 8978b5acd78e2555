package backup

import (
	"context"
	"io"

	"github.com/spike-ha/spike-ha/gateway/blobs"
	"github.com/spike-ha/spike-ha/gateway/catalogue"
	"github.com/spike-ha/spike-ha/placement"
)

// body has all that is needed to read stored bytes without a catalogue. It is secret.
type body struct {
	Lock     placement.Lock `json:"lock,omitempty"`
	Key      []byte         `json:"key"`
	Segments []segment      `json:"segments"`
}

type segment struct {
	Blob   []byte           `json:"blob"`
	Size   uint32           `json:"size"`
	Key    []byte           `json:"key"`
	Copies []catalogue.Copy `json:"copies"`
}

func (s segment) blob() catalogue.Blob {
	b := catalogue.Blob{Copies: s.Copies}
	copy(b.ID[:], s.Blob)
	return b
}

func describe(to blobs.Target, c blobs.Content) body {
	b := body{Lock: to.Rule.Lock, Key: to.Key[:]}
	for i, s := range c.Segments {
		b.Segments = append(b.Segments, segment{s.Blob[:], s.Size, s.Key[:], c.Blobs[i].Copies})
	}
	return b
}

func (b body) open(ctx context.Context, stores *blobs.Stores) (io.ReadCloser, error) {
	from, size := blobs.Source{Folder: blobs.Backups, Index: b}, int64(0)
	copy(from.Key[:], b.Key)
	for _, s := range b.Segments {
		one := catalogue.Segment{Blob: s.blob().ID, Size: s.Size}
		copy(one.Key[:], s.Key)
		from.Segments, size = append(from.Segments, one), size+int64(s.Size)
	}
	return stores.Read(ctx, from, 0, size)
}

func (b body) discard(stores *blobs.Stores) {
	var all []catalogue.Blob
	for _, s := range b.Segments {
		all = append(all, s.blob())
	}
	stores.Discard(blobs.Backups, all)
}

// Blob implements blobs.Index.
func (b body) Blob(_ context.Context, id catalogue.BlobID) (catalogue.Blob, error) {
	for _, s := range b.Segments {
		if blob := s.blob(); blob.ID == id {
			return blob, nil
		}
	}
	return catalogue.Blob{}, catalogue.ErrNoBlob
}

// Suspect implements blobs.Index. A piece is not repaired, because the next dump replaces it.
func (body) Suspect(context.Context, catalogue.Blob) error { return nil }
