package snapshot_test

import (
	"archive/tar"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

func exported(t testing.TB) []byte {
	t.Helper()
	l := &log{last: 40, keyring: "sealed keyring"}
	var b bytes.Buffer
	said := int64(-1)
	item, err := snapshot.Export(t.Context(), snapshot.ShipperConfig{
		Source:      l,
		Cipher:      box(1),
		ClusterID:   [16]byte{1},
		Incarnation: 7,
		PeerID:      "nexus-1",
		Now:         func() time.Time { return time.Unix(1e9, 5) },
	},
		t.TempDir(), func(size int64) (io.Writer, error) {
			said = size
			return &b, nil
		})
	if err != nil || item.LastIndex != 40 || said != int64(b.Len()) {
		t.Fatalf("%+v, %v; %d bytes were announced, %d written", item, err, said, b.Len())
	}
	return b.Bytes()
}

// An exported single-file archive can be read and verified like any other.
func TestSingleFile(t *testing.T) {
	t.Parallel()
	name := filepath.Join(t.TempDir(), "archive.tar")
	if err := os.WriteFile(name, exported(t), 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := snapshot.OpenTar(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	a := snapshot.New(file, "", "")
	list, err := a.List(t.Context(), [16]byte{})
	if err != nil || len(list) != 2 || list[0].Kind != snapshot.KindKeyring || list[1].Kind != snapshot.KindSnapshot ||
		!list[1].Modified.Equal(time.Unix(1e9, 0)) {
		t.Fatalf("%+v, %v", list, err)
	}
	var state []byte
	if err := a.ReadSnapshot(t.Context(), list[1], box(1), func(_ snapshot.Header, r io.Reader) (err error) {
		state, err = io.ReadAll(r)
		return err
	}); err != nil || string(state) != wantState("empty", 1, 40) {
		t.Fatalf("%q, %v", state, err)
	}
	if _, b, err := a.ReadKeyring(t.Context(), list[0]); err != nil || string(b) != "sealed keyring" {
		t.Fatalf("%q, %v", b, err)
	}
	if err := file.Delete(t.Context(), list[0].Name); !errors.Is(err, snapshot.ErrForbidden) {
		t.Error(err)
	}
	if err := file.Create(t.Context(), "v1/x", 0, nil); !errors.Is(err, snapshot.ErrForbidden) {
		t.Error(err)
	}
	if _, _, err := file.Open(t.Context(), "v1/x"); !errors.Is(err, snapshot.ErrNotFound) {
		t.Error(err)
	}
	if _, _, err := file.Open(t.Context(), "../x"); !errors.Is(err, snapshot.ErrInvalidObjectName) {
		t.Error(err)
	}
}

// An export whose reader disconnects returns an error, and leaves no temporary files.
func TestExportFails(t *testing.T) {
	t.Parallel()
	spool, gone := t.TempDir(), errors.New("gone")
	cfg := snapshot.ShipperConfig{
		Source:      &log{last: 4, keyring: "k"},
		Cipher:      box(1),
		ClusterID:   [16]byte{1},
		Incarnation: 7,
		PeerID:      "nexus-1",
	}
	for _, begin := range []func(int64) (io.Writer, error){
		func(int64) (io.Writer, error) { return nil, gone },
		func(int64) (io.Writer, error) { return failing{gone}, nil },
	} {
		if _, err := snapshot.Export(t.Context(), cfg, spool, begin); !errors.Is(err, gone) {
			t.Error(err)
		}
	}
	if left, err := os.ReadDir(spool); err != nil || len(left) > 0 {
		t.Error(left, err)
	}
}

type failing struct{ err error }

func (f failing) Write([]byte) (int, error) { return 0, f.err }

// made returns a tar file with the given headers.
func made(t testing.TB, headers ...tar.Header) []byte {
	t.Helper()
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, h := range headers {
		if err := w.WriteHeader(&h); err != nil {
			t.Fatal(err)
		}
		if _, err := io.WriteString(w, strings.Repeat("x", int(h.Size))); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

const (
	aSnapshot = "v1/01000000000000000000000000000000/00000000000000000007/snapshot/00000000000000000040-0000000000000" +
		"0000003" + anyTag
	aSegment = "v1/01000000000000000000000000000000/00000000000000000007/log/00000000000000000041-00000000000000" +
		"000045" + anyTag
)

// checksum corrects the checksum of the first header.
func checksum(b []byte) {
	sum := 0
	copy(b[148:156], "        ")
	for _, c := range b[:512] {
		sum += int(c)
	}
	copy(b[148:], fmt.Sprintf("%06o\x00 ", sum))
}

func badTars(t testing.TB) map[string][]byte {
	good := exported(t)
	file := func(name string) tar.Header {
		return tar.Header{Typeflag: tar.TypeReg, Name: name, Size: 5, Mode: 0o600}
	}
	with := func(change func(*tar.Header)) []byte {
		h := file(aSnapshot)
		change(&h)
		return made(t, h)
	}
	many := []tar.Header{}
	for i := range 300 {
		many = append(many,
			file(fmt.Sprintf("v1/01000000000000000000000000000000/00000000000000000007/log/%020d-%020d%s", i+1, i+1,
				anyTag)))
	}
	lies := made(t, file(aSnapshot)) // claims a terabyte, with a correct checksum
	copy(lies[124:], "17777777777\x00")
	checksum(lies)
	endless := bytes.Clone(lies) // claims the largest number in base 256
	copy(endless[124:], "\x80\x00\x00\x00\x7f\xff\xff\xff\xff\xff\xff\xff")
	checksum(endless)
	return map[string][]byte{
		"an endless size": endless,
		"nothing":         nil, "no tar": []byte(strings.Repeat("spike", 500)), "cut in a header": good[:100],
		"cut in the keyring":  good[:600],
		"cut in the snapshot": good[:len(good)-1024-20], "without its end": good[:len(good)-1024],
		"with half its end": good[:len(good)-512],
		"another name":      made(t, file("etc/passwd")),
		"a way up":          made(t, file("v1/../../etc/passwd")),
		"an absolute one":   made(t, file("/"+aSnapshot)),
		"a link": with(func(h *tar.Header) {
			h.Typeflag, h.Linkname, h.Size = tar.TypeSymlink, "/etc/passwd", 0
		}),
		"a hard link":   with(func(h *tar.Header) { h.Typeflag, h.Linkname, h.Size = tar.TypeLink, aSegment, 0 }),
		"a linked file": with(func(h *tar.Header) { h.Linkname = "/etc/passwd" }),
		"a directory":   with(func(h *tar.Header) { h.Typeflag, h.Size = tar.TypeDir, 0 }),
		"a device":      with(func(h *tar.Header) { h.Typeflag, h.Size = tar.TypeChar, 0 }),
		"records of PAX": with(func(h *tar.Header) {
			h.Format, h.PAXRecords = tar.FormatPAX, map[string]string{"SPIKE.x": "y"}
		}),
		"twice":        made(t, file(aSnapshot), file(aSegment), file(aSnapshot)),
		"too many":     made(t, many...),
		"a false size": lies,
	}
}

// An invalid or incomplete single-file archive is refused when it is opened.
func TestBadTars(t *testing.T) {
	t.Parallel()
	for name, b := range badTars(t) {
		if _, err := snapshot.ReadTar(bytes.NewReader(b), int64(len(b)), "x.tar"); !errors.Is(err, snapshot.ErrFormat) {
			t.Errorf("%s: %v", name, err)
		}
	}
	for n := range exported(t) { // cut at every length
		if n%97 == 0 {
			if _, err := snapshot.ReadTar(bytes.NewReader(exported(t)[:n]), int64(n), "x.tar"); !errors.Is(err,
				snapshot.ErrFormat) {
				t.Errorf("cut at %d: %v", n, err)
			}
		}
	}
	if _, err := snapshot.OpenTar(t.TempDir()); err == nil {
		t.Error("a directory was opened")
	}
	if _, err := snapshot.ReadTar(bytes.NewReader(made(t)), int64(len(made(t))), "x.tar"); err != nil {
		t.Error("an empty one is nothing to begin with, and no more:", err)
	}
}

// FuzzTar gives random bytes to the reader of single-file archives. It must not panic, and must
// return a typed error. Listed objects must lie within the file.
func FuzzTar(f *testing.F) {
	f.Add(exported(f))
	for _, b := range badTars(f) {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		file, err := snapshot.ReadTar(bytes.NewReader(b), int64(len(b)), "x.tar")
		if err != nil {
			if !errors.Is(err, snapshot.ErrFormat) {
				t.Fatal(err)
			}
			return
		}
		total := int64(0)
		for o, err := range file.List(t.Context(), "v1/", "") {
			if err != nil {
				t.Fatal(err)
			}
			if _, ok := snapshot.ParseObjectName(o.Name); !ok {
				t.Fatal("listed:", o.Name)
			}
			r, again, err := file.Open(t.Context(), o.Name)
			if err != nil || again != o {
				t.Fatal(again, o, err)
			}
			n, err := io.Copy(io.Discard, r)
			if err != nil || n != o.Size {
				t.Fatal(n, o, err)
			}
			total += n
		}
		if total > int64(len(b)) {
			t.Fatalf("%d bytes of %d", total, len(b))
		}
	})
}

func TestSingleFileListsAndCloses(t *testing.T) {
	t.Parallel()
	name := filepath.Join(t.TempDir(), "archive.tar")
	b := made(t, tar.Header{Name: aSnapshot, Size: 512}, tar.Header{Name: aSegment})
	if err := os.WriteFile(name, b, 0o600); err != nil {
		t.Fatal(err)
	}
	file := must[*snapshot.Tarball](t)(snapshot.OpenTar(name))
	for _, c := range []struct{ prefix, after, want string }{
		{"", "", aSegment}, {"", aSegment, aSnapshot}, {aSnapshot, "", aSnapshot}, {"v2", "", ""},
	} {
		next, stop := iter.Pull2(file.List(ctx, c.prefix, c.after))
		if o, err, _ := next(); err != nil || o.Name != c.want {
			t.Errorf("%+v: the first is %q, %v", c, o.Name, err)
		}
		stop()
	}
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := snapshot.New(file, "", "").ClusterIDs(ended); !errors.Is(err, context.Canceled) {
		t.Error("canceled:", err)
	}
	if first, second := file.Close(), file.Close(); first != nil || !errors.Is(second, os.ErrClosed) {
		t.Error(first, second)
	}
	closed := must[*os.File](t)(os.Open(name))
	closed.Close()
	if _, err := snapshot.ReadTar(closed, int64(len(b)), name); !errors.Is(err, os.ErrClosed) {
		t.Error("unreadable:", err)
	}
}
