package backup

import (
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot"
)

// NewCipher returns what encrypts and names the objects of the cluster whose keys are in the seal.
func NewCipher(keys *seal.Seal) snapshot.Cipher { return sealCipher{keys} }

// sealCipher implements snapshot.Cipher with the seal.
type sealCipher struct{ keys *seal.Seal }

func (c sealCipher) Seal(w io.Writer, context []byte) (io.WriteCloser, error) {
	return c.keys.EncryptArchiveStream(w, context)
}

func (c sealCipher) Open(r io.Reader, context []byte) io.Reader {
	plain, err := c.keys.DecryptArchiveStream(r, context)
	return &decryptingReader{plain, err}
}

func (c sealCipher) NameMAC(name string) ([]byte, error) {
	tag, err := c.keys.ArchiveNameMAC(name)
	return tag[:], err
}

func (c sealCipher) VerifyNameMAC(name string, mac []byte) (bool, error) {
	return c.keys.VerifyArchiveNameMAC(name, mac)
}

// decryptingReader replaces seal.ErrDecrypt by snapshot.ErrCorrupt.
type decryptingReader struct {
	plain io.Reader
	err   error
}

func (r *decryptingReader) Read(p []byte) (n int, err error) {
	if err = r.err; err == nil {
		n, err = r.plain.Read(p)
	}
	if errors.Is(err, seal.ErrDecrypt) {
		err = snapshot.ErrCorrupt
	}
	return n, err
}
