package backup

import (
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot"
)

// Cipher returns what encrypts and names the objects of the cluster whose keys are in the seal.
func Cipher(keys *seal.Seal) snapshot.Cipher { return cipher{keys} }

// cipher implements snapshot.Cipher with the seal.
type cipher struct{ keys *seal.Seal }

func (c cipher) Seal(w io.Writer, context []byte) (io.WriteCloser, error) {
	return c.keys.ArchiveStream(w, context)
}

func (c cipher) Open(r io.Reader, context []byte) io.Reader {
	plain, err := c.keys.OpenArchive(r, context)
	return &archiveReader{plain, err}
}

func (c cipher) Tag(name string) ([]byte, error) {
	tag, err := c.keys.ArchiveTag(name)
	return tag[:], err
}

func (c cipher) IsTag(name string, mac []byte) (bool, error) { return c.keys.IsArchiveTag(name, mac) }

// archiveReader replaces seal.ErrOpen by snapshot.ErrDamaged.
type archiveReader struct {
	plain io.Reader
	err   error
}

func (r *archiveReader) Read(p []byte) (n int, err error) {
	if err = r.err; err == nil {
		n, err = r.plain.Read(p)
	}
	if errors.Is(err, seal.ErrOpen) {
		err = snapshot.ErrDamaged
	}
	return n, err
}
