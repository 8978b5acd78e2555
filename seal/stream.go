package seal

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// A sealed stream is data of any length that is encrypted and decrypted in pieces. It is the STREAM
// construction of Hoang, Reyhanitabar, Rogaway and Vizár ("Online Authenticated-Encryption and its
// Nonce-Reuse Misuse-Resistance", CRYPTO 2015):
//
//	header: format(1) ‖ epoch id(8) ‖ process id(16) ‖ salt(32)
//	chunks: AES-256-GCM ciphertext of 65,536 bytes, the last one's of 1 to 65,536, each with its tag(16)
//
// An empty stream has one chunk, of no bytes.
//
//   - Key: HKDF-SHA-256(epoch's key; cluster id, epoch id, process id, salt).
//   - AAD of each chunk: the header and the context.
//   - Nonce: the number of the chunk in 11 bytes, and one byte that is 1 for the last chunk only.
//
// So a stream does not open if chunks are missing, moved, repeated or added. The salt is random. So
// each stream has its own key, and its nonces need no stored counter.

const (
	saltSize         = 32
	streamHeaderSize = 1 + epochIDSize + processIDSize + saltSize

	// StreamChunkSize is the size of the plaintext that is encrypted at once, and so held in memory for
	// each stream.
	StreamChunkSize = 64 << 10
	// maxChunksPerStream bounds a stream to 256 TiB.
	maxChunksPerStream = 1 << 32
)

// cipherStreamKind separates the uses of streams. A stream for one use does not open for another.
type cipherStreamKind struct {
	formatByte byte // first byte of the header; it differs from that of records
	purpose    KeyPurpose
	kdfLabel   string // label of the key derivation
}

var (
	cipherAPIStreamKind = cipherStreamKind{2, PurposeCipherAPI, "spike-ha/seal/1/stream-key"}
	archiveStreamKind   = cipherStreamKind{3, PurposeArchive, "spike-ha/seal/1/archive-stream-key"}
)

// cipherStreamState has the common parts of both directions.
type cipherStreamState struct {
	seal *Seal
	kind cipherStreamKind
	// keyDropGeneration is from the start of the stream. Lock ends the stream, even if the process is unsealed
	// again.
	keyDropGeneration uint64
	header            [streamHeaderSize]byte
	context           []byte // authenticated with the header
	nextChunkNumber   uint64 // number of the next chunk
}

// aad returns the AAD of each chunk: the header, and the context if there is one.
func (s *cipherStreamState) aad() []byte {
	if s.context == nil {
		return s.header[:]
	}
	return append(s.header[:streamHeaderSize:streamHeaderSize], s.context...)
}

// withChunkCipher calls f with the cipher and the nonce of the next chunk; f must not keep them. It derives
// the key again for each chunk. So a stream that waits for the network holds no key, and after DropKeys
// there is none.
func (s *cipherStreamState) withChunkCipher(last bool, f func(aead cipher.AEAD, nonce []byte) error) error {
	if s.nextChunkNumber >= maxChunksPerStream {
		return fmt.Errorf("%w: an encrypted stream has at most %d bytes",
			ErrTooLarge, uint64(maxChunksPerStream)*StreamChunkSize)
	}
	if s.seal.keyDropGeneration() != s.keyDropGeneration {
		return ErrSealed
	}
	k, err := s.seal.acquireKeys()
	if err != nil {
		return err
	}
	defer k.release()
	id, process, salt := epochID(s.header[1:]), s.header[1+
		epochIDSize:][:processIDSize], s.header[streamHeaderSize-saltSize:]
	e := k.keysByEpochID[id]
	if e == nil || e.purpose != s.kind.purpose {
		return ErrDecrypt
	}
	info := kdfLabel(s.kind.kdfLabel, k.cluster.ID[:], id[:], process)
	var nonce [nonceSize]byte
	binary.BigEndian.PutUint64(nonce[3:], s.nextChunkNumber)
	if last {
		nonce[nonceSize-1] = 1
	}
	erase.Do(func() {
		var aead cipher.AEAD
		if aead, err = streamCipher(e.key, salt, info); err == nil {
			err = f(aead, nonce[:])
		}
	})
	s.nextChunkNumber++
	return err
}

func streamCipher(epochKey, salt []byte, info string) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, epochKey, salt, info, keySize)
	if err != nil {
		return nil, fmt.Errorf("seal: deriving a stream's key: %w", err)
	}
	defer locked.Wipe(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("seal: %w", err)
	}
	return cipher.NewGCM(block)
}

// EncryptStream returns a writer that encrypts its input to dst under the newest cipher key. The
// caller must call Close: without the last chunk the stream does not open to its end. Only one
// goroutine may use the writer. The writer returns the errors of dst, ErrSealed after DropKeys, and
// ErrTooLarge. After an error the stream is lost. Error of EncryptStream: ErrSealed.
func (s *Seal) EncryptStream(dst io.Writer) (io.WriteCloser, error) {
	return s.encryptStream(cipherAPIStreamKind, dst, nil)
}

func (s *Seal) encryptStream(kind cipherStreamKind, dst io.Writer, context []byte) (io.WriteCloser, error) {
	w := &streamWriter{
		cipherStreamState: cipherStreamState{
			seal:              s,
			kind:              kind,
			keyDropGeneration: s.keyDropGeneration(),
			context:           context,
		},
		dst:    dst,
		buffer: make([]byte, 0, StreamChunkSize+gcmTagSize),
	}
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	header := append(w.header[:0], kind.formatByte)
	// Exists, because checkKeyring requires every purpose.
	id, process := k.currentKeyByPurpose[kind.purpose].id, k.encryptor.Load().processID
	header = append(append(header, id[:]...), process[:]...)
	rand.Read(header[len(header):streamHeaderSize])
	return w, nil
}

type streamWriter struct {
	cipherStreamState
	dst    io.Writer
	buffer []byte // plaintext of the next chunk, with room for its tag
	err    error  // first error; the writer keeps it
}

var errStreamClosed = errors.New("seal: the encrypting stream was closed and accepts no more data")

// Write implements io.Writer.
func (w *streamWriter) Write(p []byte) (n int, err error) {
	for len(p) > 0 && w.err == nil {
		if len(w.buffer) == StreamChunkSize { // more data follows, so this is not the last chunk
			w.flush(false)
			continue
		}
		part := p[:min(len(p), StreamChunkSize-len(w.buffer))]
		w.buffer = append(w.buffer, part...)
		p, n = p[len(part):], n+len(part)
	}
	return n, w.err
}

// Close writes the last chunk.
func (w *streamWriter) Close() error {
	if w.err == nil {
		w.flush(true)
	}
	clear(w.buffer[:cap(w.buffer)])
	if w.err != nil {
		return w.err
	}
	w.err = errStreamClosed
	return nil
}

func (w *streamWriter) flush(last bool) {
	first := w.nextChunkNumber == 0
	sealed := w.buffer
	w.err = w.withChunkCipher(last, func(aead cipher.AEAD, nonce []byte) error {
		// In place, because the buffer has room for the tag.
		sealed = aead.Seal(sealed[:0], nonce, sealed, w.aad())
		return nil
	})
	if w.err == nil && first {
		_, w.err = w.dst.Write(w.header[:])
	}
	if w.err == nil {
		_, w.err = w.dst.Write(sealed)
	}
	w.buffer = w.buffer[:0]
}

// DecryptStream returns a reader that decrypts the result of an EncryptStream of this cluster. All
// data that the reader returns is authentic. It is complete only after io.EOF, so a caller that
// passes data on earlier must be able to report that it was cut.
//
// The reader reads src to its end. Only one goroutine may use it. It returns the errors of src,
// ErrSealed after DropKeys, and ErrDecrypt for any fault of the bytes. Error of DecryptStream: ErrSealed.
func (s *Seal) DecryptStream(src io.Reader) (io.Reader, error) {
	return s.decryptStream(cipherAPIStreamKind, src, nil)
}

func (s *Seal) decryptStream(kind cipherStreamKind, src io.Reader, context []byte) (io.Reader, error) {
	r := &streamReader{
		cipherStreamState: cipherStreamState{
			seal:              s,
			kind:              kind,
			keyDropGeneration: s.keyDropGeneration(),
			context:           context,
		},
		src: src,
	}
	if s.IsSealed() {
		return nil, ErrSealed
	}
	return r, nil
}

type streamReader struct {
	cipherStreamState
	src io.Reader
	// buffer has room for a chunk and one more byte, which shows that the chunk is not the last. It
	// is nil until the header is read.
	buffer          []byte
	lookaheadBytes  int    // bytes of the next chunk at the end of the buffer: 0 or 1
	unreadPlaintext []byte // decrypted bytes that were not read yet, in the buffer
	err             error  // first error; the reader keeps it
}

// Read implements io.Reader.
func (r *streamReader) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	for len(r.unreadPlaintext) == 0 && r.err == nil {
		r.decryptNextChunk()
	}
	if len(r.unreadPlaintext) == 0 {
		return 0, r.err
	}
	n := copy(p, r.unreadPlaintext)
	clear(r.unreadPlaintext[:n])
	r.unreadPlaintext = r.unreadPlaintext[n:]
	return n, nil
}

// decryptNextChunk decrypts the next chunk. It may set both plain and err. Then Read returns the data first.
func (r *streamReader) decryptNextChunk() {
	const sealed = StreamChunkSize + gcmTagSize
	if r.buffer == nil {
		if _, err := io.ReadFull(r.src, r.header[:]); err != nil {
			r.err = eofAsDecryptError(err)
			return
		}
		if r.header[0] != r.kind.formatByte {
			r.err = ErrDecrypt
			return
		}
		r.buffer = make([]byte, sealed+1)
	}
	copy(r.buffer, r.buffer[sealed:][:r.lookaheadBytes])
	n, err := io.ReadFull(r.src, r.buffer[r.lookaheadBytes:])
	n += r.lookaheadBytes
	last := err != nil
	switch {
	case last && !errors.Is(eofAsDecryptError(err), ErrDecrypt):
		r.err = err
		return
	case last && (n < gcmTagSize || n == gcmTagSize && r.nextChunkNumber > 0):
		// The stream was cut, or has an empty last chunk, which EncryptStream never writes.
		r.err = ErrDecrypt
		return
	case !last:
		n = sealed
	}
	r.lookaheadBytes = 1
	var plain []byte
	r.err = r.withChunkCipher(last, func(aead cipher.AEAD, nonce []byte) (err error) {
		if plain, err = aead.Open(r.buffer[:0], nonce, r.buffer[:n], r.aad()); err != nil { // in place
			return ErrDecrypt
		}
		return nil
	})
	if r.err != nil {
		return
	}
	r.unreadPlaintext = plain
	if last {
		r.err = io.EOF
	}
}

// eofAsDecryptError turns an early end of the source into ErrDecrypt.
func eofAsDecryptError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return ErrDecrypt
	}
	return err
}
