package snapshot

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"

	"github.com/spike-ha/spike-ha/internal/failpoint"
)

// Cipher encrypts and authenticates streams under the archive key. The reader must pass the same
// context as the writer.
type Cipher interface {
	// Seal returns a writer that encrypts its input to w. Closing it ends the stream, and does not
	// close w.
	Seal(w io.Writer, context []byte) (io.WriteCloser, error)
	// Open returns a reader that decrypts r. It returns only authentic bytes. It returns ErrCorrupt
	// at the first byte that is not authentic, or if the end is missing.
	Open(r io.Reader, context []byte) io.Reader
	// NameMAC returns a MAC of a name, of at least 15 bytes.
	NameMAC(name string) ([]byte, error)
	// VerifyNameMAC reports whether mac is the beginning of what NameMAC has returned for the name, at any
	// writer of this cluster.
	VerifyNameMAC(name string, mac []byte) (bool, error)
}

// Archive is the part of a bucket below a prefix.
type Archive struct {
	bucket   Bucket
	prefix   string // empty, or ends with a slash
	spoolDir string // directory for temporary files; empty means that of the system
}

var prefixPattern = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}(/[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}){0,7}$`)

// ParsePrefix parses the path in a bucket's address: segments of letters, digits and .-_, or an
// empty path.
func ParsePrefix(path string) (string, error) {
	path = strings.Trim(path, "/")
	if path != "" && !prefixPattern.MatchString(path) {
		return "", fmt.Errorf("snapshot: invalid archive prefix %.100q: must be segments of letters, digits and .-_",
			path)
	}
	return path, nil
}

// New returns an Archive. prefix is empty, or segments joined by slashes.
func New(bucket Bucket, prefix, spool string) *Archive {
	if prefix != "" && prefix[len(prefix)-1] != '/' {
		prefix += "/"
	}
	return &Archive{bucket: bucket, prefix: prefix, spoolDir: spool}
}

// String returns the location of the archive, for people.
func (a *Archive) String() string { return a.locationIn(a.bucket) }

func (a *Archive) locationIn(b Bucket) string { return b.String() + "/" + a.prefix }

// LogEntry is one committed entry of the log.
type LogEntry struct {
	Index, Term uint64
	Data        []byte
}

// maxLogEntryBytes bounds the size of an entry when reading. No entry of the log is as large.
const maxLogEntryBytes = 128 << 20

// PutSnapshot stores the state that write produces. It first encrypts the state into a temporary
// file. It returns the item and the SHA-256 of the object.
//
// If sealed is not nil, PutSnapshot calls it between encrypting and storing. The caller stores the
// keyring then, because the archive must have it before the object. Errors: ErrExists (with the
// item) if the archive has this state already, those of Bucket and of sealed.
func (a *Archive) PutSnapshot(
	ctx context.Context, h Header, c Cipher, write func(io.Writer) error, afterEncrypt func(context.Context) error,
) (ObjectInfo, [32]byte, error) {
	h.Kind = KindSnapshot
	return a.putViaTempFile(ctx, h, c, write, afterEncrypt)
}

// putViaTempFile stores an object that may be large, through a temporary file.
func (a *Archive) putViaTempFile(
	ctx context.Context, h Header, c Cipher, write func(io.Writer) error, afterEncrypt func(context.Context) error,
) (ObjectInfo, [32]byte, error) {
	file, err := os.CreateTemp(a.spoolDir, "spike-ha-archive-*")
	if err != nil {
		return ObjectInfo{}, [32]byte{}, fmt.Errorf("snapshot: failed to create a temporary file: %w", err)
	}
	defer func() {
		file.Close()
		os.Remove(file.Name())
	}()
	sum, plain := sha256.New(), sha256.New()
	out := bufio.NewWriterSize(io.MultiWriter(file, sum), 256<<10)
	err = writeEncrypted(out, h, c, func(w io.Writer) error { return write(io.MultiWriter(w, plain)) })
	if err != nil {
		return ObjectInfo{}, [32]byte{}, err
	}
	if err := out.Flush(); err != nil {
		return ObjectInfo{}, [32]byte{}, fmt.Errorf("snapshot: failed to write a temporary file: %w", err)
	}
	size, err := file.Seek(0, io.SeekCurrent)
	if err == nil {
		_, err = file.Seek(0, io.SeekStart)
	}
	if err != nil {
		return ObjectInfo{}, [32]byte{}, err
	}
	if afterEncrypt != nil {
		if err := afterEncrypt(ctx); err != nil {
			return ObjectInfo{}, [32]byte{}, err
		}
	}
	item, err := a.putWithUnusedName(ctx, h, nil, c, size, file, func(item ObjectInfo) (bool, error) {
		var there hash.Hash
		var head Header
		err := a.readBody(ctx, item, c, func(h Header, r io.Reader) error {
			there, head = sha256.New(), h
			_, err := io.Copy(there, r)
			return err
		})
		if err != nil {
			return false, err
		}
		// Another peer may encode the same state otherwise. Its hashes are those of the state.
		return h.Kind == KindSnapshot && head.StateHash == h.StateHash && h.StateHash != [32]byte{} ||
			bytes.Equal(there.Sum(nil), plain.Sum(nil)), nil
	})
	return item, [32]byte(sum.Sum(nil)), err
}

// PutSegment stores the entries from index h.First to h.Last. entries must have all commands in
// this range. Errors: as PutSnapshot.
func (a *Archive) PutSegment(
	ctx context.Context, h Header, c Cipher, entries []LogEntry, afterEncrypt func(context.Context) error,
) (ObjectInfo, error) {
	h.Kind = KindLogSegment
	var b bytes.Buffer
	err := writeEncrypted(&b, h, c, func(w io.Writer) error {
		at := h.FirstIndex
		for _, e := range entries {
			if e.Index < at || e.Index > h.LastIndex {
				return fmt.Errorf("snapshot: entry %d is outside the log segment from %d to %d",
					e.Index, h.FirstIndex, h.LastIndex)
			}
			at = e.Index + 1
			if _, err := protodelim.MarshalTo(w,
				&archivepb.Entry{Index: e.Index, Term: e.Term, Data: e.Data}); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil && afterEncrypt != nil {
		err = afterEncrypt(ctx)
	}
	if err != nil {
		return ObjectInfo{}, err
	}
	return a.putWithUnusedName(ctx, h, nil, c, int64(b.Len()),
		bytes.NewReader(b.Bytes()), func(item ObjectInfo) (bool, error) {
			var there []LogEntry
			_, err := a.ReadSegment(ctx, item, c, func(e LogEntry) error {
				there = append(there, e)
				return nil
			})
			return slices.EqualFunc(there, entries, func(x, y LogEntry) bool {
				return x.Index == y.Index && x.Term == y.Term && bytes.Equal(x.Data, y.Data)
			}), err
		})
}

// PutKeyring stores the state of the seal after index h.Last. Its content is sealed already, so c
// only makes its name. Errors: as PutSnapshot.
func (a *Archive) PutKeyring(ctx context.Context, h Header, c Cipher, sealState []byte) (ObjectInfo, error) {
	h.Kind = KindKeyring
	raw, err := h.encode()
	if err != nil {
		return ObjectInfo{}, err
	}
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(&archivepb.Keyring{
		SealState: sealState,
		Sum:       sha256Of(append(bytes.Clone(raw), sealState...)),
	})
	if err != nil {
		return ObjectInfo{}, err
	}
	raw = append(raw, body...)
	return a.putWithUnusedName(ctx, h, sealState, c, int64(len(raw)),
		bytes.NewReader(raw), func(item ObjectInfo) (bool, error) {
			_, there, err := a.ReadKeyring(ctx, item)
			return bytes.Equal(there, sealState), err
		})
}

// writeEncrypted writes a header and the encrypted body.
func writeEncrypted(w io.Writer, h Header, c Cipher, write func(io.Writer) error) error {
	raw, err := h.encode()
	if err != nil {
		return err
	}
	if _, err := w.Write(raw); err != nil {
		return err
	}
	body, err := c.Seal(w, cipherContext(raw))
	if err != nil {
		return err
	}
	if err := write(body); err != nil {
		return err
	}
	return body.Close()
}

// putWithUnusedName creates the object with this header. When its name is taken, same compares the object that
// has it. If that is not the cluster's, store tries the next name, so that nothing is lost. The
// result is ErrExists (with the item) if the archive has the content already.
func (a *Archive) putWithUnusedName(
	ctx context.Context,
	h Header,
	body []byte,
	c Cipher,
	size int64,
	content io.ReadSeeker,
	hasSameContent func(ObjectInfo) (bool, error),
) (ObjectInfo, error) {
	for attempt := uint8(0); ; attempt++ {
		item, err := h.objectInfo(body, attempt, c)
		if err != nil {
			return item, err
		}
		item, err = a.createObject(ctx, a.bucket, item, size, content)
		if !errors.Is(err, ErrExists) {
			return item, err
		}
		equal, failed := hasSameContent(item)
		switch {
		case errors.Is(failed, ErrForbidden), failed == nil && equal:
			// Credentials that may not read cannot compare. An outsider could not know the name.
			return item, err
		case failed != nil && !errors.Is(failed, ErrCorrupt) && !errors.Is(failed, ErrFormat) &&
			!errors.Is(failed, ErrHeaderMismatch):
			return item, failed // not known, so the caller tries again
		case attempt+1 == maxNameAttempts:
			return item, fmt.Errorf("%w: the name %s in the archive %s is taken, and so are the %d names before it",
				ErrObjectNamesTaken, item.Name, a, attempt)
		}
		if _, err := content.Seek(0, io.SeekStart); err != nil {
			return item, err
		}
	}
}

func (a *Archive) createObject(
	ctx context.Context, bucket Bucket, item ObjectInfo, size int64, content io.ReadSeeker,
) (ObjectInfo, error) {
	item.Size = size
	failpoint.Hit(failpoint.BeforeArchiveUpload)
	if err := bucket.Create(ctx, a.prefix+item.Name, size, content); err != nil {
		return item, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(bucket), err)
	}
	failpoint.Hit(failpoint.AfterArchiveUpload)
	return item, nil
}

// openObject opens a copy of an object and checks that its header matches its name.
func (a *Archive) openObject(
	ctx context.Context, from Bucket, item ObjectInfo,
) (h Header, raw []byte, body *bufio.Reader, done func(), err error) {
	rc, _, err := from.Open(ctx, a.prefix+item.Name)
	if err != nil {
		return h, nil, nil, nil, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	}
	body = bufio.NewReaderSize(rc, 256<<10)
	if h, raw, err = readHeader(body); err == nil && !h.matchesName(item) {
		err = ErrHeaderMismatch
	}
	if err != nil {
		rc.Close()
		return h, nil, nil, nil, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	}
	return h, raw, body, func() { rc.Close() }, nil
}

// ReadHeader reads the header of an object. The header is not authenticated until the whole object has
// been read.
func (a *Archive) ReadHeader(ctx context.Context, item ObjectInfo) (h Header, err error) {
	err = a.tryEachReplica(ctx, item, func(from Bucket) (bool, error) {
		head, _, _, done, err := a.openObject(ctx, from, item)
		if err == nil {
			done()
		}
		h = head
		return true, err
	})
	return h, err
}

// ReadSnapshot passes the state of a snapshot to read, which must read all of it. The state is
// authentic only after ReadSnapshot has returned nil. If a copy is not, ReadSnapshot calls read again
// with the next one, from the beginning. Errors: ErrFormat, ErrHeaderMismatch, ErrCorrupt, those of Bucket
// and of read.
func (a *Archive) ReadSnapshot(
	ctx context.Context, item ObjectInfo, c Cipher, read func(Header, io.Reader) error,
) error {
	return a.readBody(ctx, item, c, read)
}

// readBody passes the body of an object to read, which must read all of it.
func (a *Archive) readBody(ctx context.Context, item ObjectInfo, c Cipher, read func(Header, io.Reader) error) error {
	return a.tryEachReplica(ctx, item, func(from Bucket) (bool, error) {
		return true, a.readCopy(ctx, from, item, c, read)
	})
}

func (a *Archive) readCopy(
	ctx context.Context, from Bucket, item ObjectInfo, c Cipher, read func(Header, io.Reader) error,
) error {
	h, raw, body, done, err := a.openObject(ctx, from, item)
	if err != nil {
		return err
	}
	defer done()
	plain := c.Open(body, cipherContext(raw))
	if err := read(h, plain); err != nil {
		return fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	}
	switch n, err := io.Copy(io.Discard, io.LimitReader(plain, 1)); {
	case err != nil:
		return fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	case n > 0:
		return fmt.Errorf("object %s in the archive %s: %w: the object has trailing data",
			item.Name, a.locationIn(from), ErrFormat)
	}
	return nil
}

// ReadSegment calls each for the entries of a segment, in order and once. Errors: as ReadSnapshot.
func (a *Archive) ReadSegment(
	ctx context.Context, item ObjectInfo, c Cipher, onEntry func(LogEntry) error,
) (h Header, err error) {
	next := uint64(0) // each has had all entries before this index
	err = a.tryEachReplica(ctx, item, func(from Bucket) (again bool, err error) {
		again = true
		h, err = a.readEntries(ctx, from, item, c, func(e LogEntry) error {
			if e.Index < next {
				return nil
			}
			next = e.Index + 1
			err := onEntry(e)
			again = err == nil
			return err
		})
		return again, err
	})
	return h, err
}

func (a *Archive) readEntries(
	ctx context.Context, from Bucket, item ObjectInfo, c Cipher, onEntry func(LogEntry) error,
) (Header, error) {
	h, raw, body, done, err := a.openObject(ctx, from, item)
	if err != nil {
		return h, err
	}
	defer done()
	plain := bufio.NewReader(c.Open(body, cipherContext(raw)))
	at := h.FirstIndex
	for {
		pb := new(archivepb.Entry)
		err := protodelim.UnmarshalOptions{MaxSize: maxLogEntryBytes}.UnmarshalFrom(plain, pb)
		switch {
		case errors.Is(err, io.EOF):
			return h, nil
		case err != nil:
			err = translateEntryDecodeError(err)
		case pb.Index < at || pb.Index > h.LastIndex:
			err = fmt.Errorf("%w: log entry %d is out of order in the archived segment", ErrFormat, pb.Index)
		default:
			at = pb.Index + 1
			err = onEntry(LogEntry{pb.Index, pb.Term, pb.Data})
		}
		if err != nil {
			return h, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
		}
	}
}

// translateEntryDecodeError returns an ErrFormat if err means invalid data, and otherwise err.
func translateEntryDecodeError(err error) error {
	var size *protodelim.SizeTooLargeError
	if errors.As(err, &size) || errors.Is(err, proto.Error) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: invalid log entry: %w", ErrFormat, err)
	}
	return err
}

// maxKeyringBytes bounds the size of a keyring object.
const maxKeyringBytes = 8 << 20

// ReadKeyring returns the state of the seal. Its checksum is correct, but only the root key can
// authenticate it. Errors: ErrFormat, ErrHeaderMismatch, ErrCorrupt, those of Bucket.
func (a *Archive) ReadKeyring(ctx context.Context, item ObjectInfo) (h Header, sealState []byte, err error) {
	err = a.tryEachReplica(ctx, item, func(from Bucket) (_ bool, err error) {
		h, sealState, err = a.readKeyring(ctx, from, item)
		return true, err
	})
	return h, sealState, err
}

func (a *Archive) readKeyring(
	ctx context.Context, from Bucket, item ObjectInfo,
) (h Header, sealState []byte, err error) {
	h, raw, body, done, err := a.openObject(ctx, from, item)
	if err != nil {
		return h, nil, err
	}
	defer done()
	b, err := io.ReadAll(io.LimitReader(body, maxKeyringBytes+1))
	pb := new(archivepb.Keyring)
	switch {
	case err != nil:
	case len(b) > maxKeyringBytes || proto.Unmarshal(b, pb) != nil:
		err = ErrFormat
	case !bytes.Equal(pb.Sum, sha256Of(append(raw, pb.SealState...))) ||
		h.baseName(pb.SealState) != item.nameWithoutMAC():
		err = ErrCorrupt
	}
	if err != nil {
		return h, nil, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	}
	return h, pb.SealState, nil
}
