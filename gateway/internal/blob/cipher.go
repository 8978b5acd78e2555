package blob

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Each blob has a random key. Its plaintext is cut into chunks, and each chunk is sealed with
// AES-256-GCM. The nonce is the chunk's number and a flag for the last one. This is the STREAM
// construction of Hoang, Reyhanitabar, Rogaway and Vizár (2015), which age and Tink use, too.

const (
	chunkSize          = 64 << 10
	gcmTagSize         = 16
	encryptedChunkSize = chunkSize + gcmTagSize
)

// ErrWrongEncryptionKey means that a key is not the one that a segment was encrypted for.
var ErrWrongEncryptionKey = errors.New("the bucket key cannot decrypt a segment of the object")

// KeyEncryptionKey encrypts the keys of blobs. Each bucket has one.
type KeyEncryptionKey [32]byte

// NewKeyEncryptionKey returns a random key.
func NewKeyEncryptionKey() (k KeyEncryptionKey) {
	rand.Read(k[:])
	return k
}

func (k KeyEncryptionKey) derive(purpose string) []byte {
	return must(hkdf.Expand(sha256.New, k[:], "spike-gateway "+purpose, len(k)))
}

// wrappingCipher returns the cipher for the key of one blob. It seals nothing else, so its nonce is fixed.
func (k KeyEncryptionKey) wrappingCipher(id catalog.BlobID) cipher.AEAD {
	return newGCM(k.derive("blob " + string(id[:])))
}

func (k KeyEncryptionKey) wrap(s *catalog.Segment, blobKey []byte) {
	k.wrappingCipher(s.Blob).Seal(s.WrappedKey[:0], make([]byte, 12), blobKey, nil)
}

func (k KeyEncryptionKey) unwrap(s catalog.Segment) ([]byte, error) {
	blobKey, err := k.wrappingCipher(s.Blob).Open(nil, make([]byte, 12), s.WrappedKey[:], nil)
	if err != nil {
		return nil, ErrWrongEncryptionKey
	}
	return blobKey, nil
}

// Rewrap returns segments for the same blobs, under another key. So two buckets can share blobs, and
// neither depends on the key of the other.
func (k KeyEncryptionKey) Rewrap(
	segments []catalog.Segment, to KeyEncryptionKey,
) (result []catalog.Segment, err error) {
	for _, s := range segments {
		blobKey, err := k.unwrap(s)
		if err != nil {
			return nil, err
		}
		to.wrap(&s, blobKey)
		result = append(result, s)
	}
	return result, nil
}

func newGCM(key []byte) cipher.AEAD { return must(cipher.NewGCM(must(aes.NewCipher(key)))) }

// must is for calls that fail only for wrong sizes of keys.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// chunkCount returns the number of chunks in size bytes of plaintext.
func chunkCount(size int) int { return (size + chunkSize - 1) / chunkSize }

// encryptedSize returns the size of the blob for size bytes of plaintext.
func encryptedSize(size int) int { return size + chunkCount(size)*gcmTagSize }

// chunkNonce returns the nonce of a chunk in size bytes of plaintext.
func chunkNonce(chunk, size int) []byte {
	n := make([]byte, 12)
	binary.BigEndian.PutUint32(n[7:], uint32(chunk))
	if chunk == chunkCount(size)-1 {
		n[11] = 1
	}
	return n
}

// encryptBlob writes the ciphertext of the next size bytes of body, chunk by chunk.
func encryptBlob(blob io.Writer, key []byte, body io.Reader, size int) error {
	aead, chunk := newGCM(key), make([]byte, min(chunkSize, size)+gcmTagSize)
	for i := range chunkCount(size) {
		plain := chunk[:min(chunkSize, size-i*chunkSize)]
		if _, err := io.ReadFull(body, plain); errors.Is(err, io.EOF) {
			return io.ErrUnexpectedEOF
		} else if err != nil {
			return err
		}
		if _, err := blob.Write(aead.Seal(plain[:0], chunkNonce(i, size), plain, nil)); err != nil {
			return err
		}
	}
	return nil
}
