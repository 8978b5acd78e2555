package snapshot

import (
	"archive/tar"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strings"
	"time"
)

// A single-file archive is a tar file with a keyring object and a snapshot object. Each has the
// same name and the same bytes as in a bucket.

// maxTarEntries bounds the objects of a single-file archive. Export writes fewer, but people may also
// build such a file by hand.
const maxTarEntries = 256

// maxTarEntryBytes bounds the size of an object: eleven octal digits.
const maxTarEntryBytes = 1<<33 - 1

// Tarball is a single-file archive as a read-only Bucket. It is safe for concurrent use.
type Tarball struct {
	file    io.ReaderAt
	name    string
	entries []tarEntry // sorted by name
}

type tarEntry struct {
	Object
	offset int64
}

// OpenTar opens a single-file archive, which stays open until Close. Errors: ErrFormat if the file
// is no such archive, those of os.Open.
func OpenTar(name string) (*Tarball, error) {
	file, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	info, err := file.Stat()
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%s is not a file, so it cannot be a single-file archive", name)
	}
	var t *Tarball
	if err == nil {
		t, err = ReadTar(file, info.Size(), name)
	}
	if err != nil {
		file.Close()
		return nil, err
	}
	return t, nil
}

// ReadTar finds the objects in a single-file archive of size bytes. It returns ErrFormat for
// everything that an archive cannot contain: links, directories, other names, duplicate names,
// extended headers, and objects beyond the end. It only compares names and unpacks nothing, so no
// name can cause a write outside the archive.
func ReadTar(file io.ReaderAt, size int64, name string) (*Tarball, error) {
	t := &Tarball{file: file, name: name}
	bad := func(why string) error { return fmt.Errorf("%w: %s: %s", ErrFormat, name, why) }
	in := io.NewSectionReader(file, 0, size)
	r := tar.NewReader(in)
	end := int64(0)
	for {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		switch {
		case errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, tar.ErrHeader), errors.Is(err, tar.ErrFieldTooLong),
			errors.Is(err, tar.ErrInsecurePath):
			return nil, bad("not a complete tar file")
		case err != nil:
			return nil, err
		}
		if len(t.entries) == maxTarEntries {
			return nil, bad("the tar file has too many objects")
		}
		offset, err := in.Seek(0, io.SeekCurrent)
		if err != nil {
			return nil, err
		}
		_, ours := ParseObjectName(h.Name)
		switch {
		case !ours || h.Typeflag != tar.TypeReg || len(h.PAXRecords) > 0 || h.Linkname != "":
			return nil, bad(fmt.Sprintf("%.100q is not an object of an archive", h.Name))
		case h.Size < 0 || h.Size > size-offset:
			return nil, bad("the tar file is truncated")
		}
		t.entries = append(t.entries, tarEntry{Object{Name: h.Name, Size: h.Size, Modified: h.ModTime}, offset})
		end = offset + (h.Size+511)/512*512
	}
	if size < end+1024 {
		return nil, bad("the end of the tar file is missing")
	}
	slices.SortFunc(t.entries, func(x, y tarEntry) int { return cmp.Compare(x.Name, y.Name) })
	for i := 1; i < len(t.entries); i++ {
		if t.entries[i].Name == t.entries[i-1].Name {
			return nil, bad("the tar file contains an object twice")
		}
	}
	return t, nil
}

// Close closes the file.
func (t *Tarball) Close() error {
	if c, ok := t.file.(io.Closer); ok {
		return c.Close()
	}
	return nil
}

// String implements Bucket.
func (t *Tarball) String() string { return t.name }

var errReadOnly = fmt.Errorf("%w: a single-file archive is read-only", ErrForbidden)

// Create implements Bucket. It always returns ErrForbidden.
func (t *Tarball) Create(context.Context, string, int64, io.ReadSeeker) error { return errReadOnly }

// Delete implements Bucket. It always returns ErrForbidden.
func (t *Tarball) Delete(context.Context, string) error { return errReadOnly }

// Open implements Bucket.
func (t *Tarball) Open(ctx context.Context, name string) (io.ReadCloser, Object, error) {
	if err := ValidateObjectName(name); err != nil {
		return nil, Object{}, err
	}
	at, there := slices.BinarySearchFunc(t.entries, name, func(m tarEntry, name string) int {
		return cmp.Compare(m.Name, name)
	})
	if !there {
		return nil, Object{}, ErrNotFound
	}
	m := t.entries[at]
	return io.NopCloser(contextReader{ctx, io.NewSectionReader(t.file, m.offset, m.Size)}), m.Object, nil
}

// List implements Bucket.
func (t *Tarball) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		for _, m := range t.entries {
			if !strings.HasPrefix(m.Name, prefix) || m.Name <= after {
				continue
			}
			if err := ctx.Err(); err != nil {
				yield(Object{}, err)
				return
			}
			if !yield(m.Object, nil) {
				return
			}
		}
	}
}

// Export writes the current state of cfg.Source and its keyring as a single-file archive. It
// ignores cfg.Archive. It first writes the state to a temporary file in the directory spool, so
// that its memory does not grow with the state.
//
// When the size is known, Export calls begin once, which returns the writer for the archive. After
// an error the written data is not a valid archive. Errors: those of SaveSnapshot, begin and the writer.
func Export(
	ctx context.Context, cfg ShipperConfig, spoolDir string, begin func(size int64) (io.Writer, error),
) (ObjectInfo, error) {
	cfg.Archive = New(&tarBucket{openWriter: begin, now: cfg.Now}, "", spoolDir)
	h, write := cfg.Source.State()
	return NewShipper(cfg).putSnapshot(ctx, h, write)
}

// tarBucket is a Bucket that turns created keyrings and the first created snapshot into a tar file.
type tarBucket struct {
	Bucket           // nil, because the bucket is write-only
	openWriter       func(size int64) (io.Writer, error)
	now              func() time.Time
	bufferedKeyrings []tarFile // keyrings, held in memory until the size of the file is known
}

type tarFile struct {
	name string
	size int64
	body io.Reader
}

func (t *tarBucket) String() string { return "a single file" }

func (t *tarBucket) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if item, _ := ParseObjectName(name); item.Kind == KindKeyring {
		b, err := io.ReadAll(body)
		t.bufferedKeyrings = append(t.bufferedKeyrings, tarFile{name, size, bytes.NewReader(b)})
		return err
	}
	if size > maxTarEntryBytes {
		return fmt.Errorf("%w: %d bytes exceed the limit of a single-file archive; use a directory or bucket",
			ErrFormat, size)
	}
	parts := append(t.bufferedKeyrings, tarFile{name, size, body})
	total := int64(1024) // end of a tar file
	for _, p := range parts {
		total += 512 + (p.size+511)/512*512
	}
	out, err := t.openWriter(total)
	if err != nil {
		return err
	}
	w := tar.NewWriter(out)
	for _, p := range parts {
		h := &tar.Header{
			Typeflag: tar.TypeReg,
			Name:     p.name,
			Size:     p.size,
			Mode:     0o600,
			ModTime:  t.time(),
			Format:   tar.FormatUSTAR,
		}
		if err := w.WriteHeader(h); err != nil {
			return fmt.Errorf("%w: %s does not fit into a tar file: %w", ErrFormat, p.name, err)
		}
		if _, err := io.Copy(w, contextReader{ctx, p.body}); err != nil {
			return err
		}
	}
	return w.Close()
}

func (t *tarBucket) time() time.Time {
	if t.now == nil {
		return time.Now().Truncate(time.Second)
	}
	return t.now().Truncate(time.Second)
}
