package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/snapshot"
)

var update = flag.Bool("update", false,
	"write testdata/format-1 anew; archives lie in buckets for years, so what is there must stay readable")

// open is a Cipher without encryption: it writes the context and then the data.
type open struct{}

type openWriter struct{ io.Writer }

func (openWriter) Close() error { return nil }

func (open) Seal(w io.Writer, context []byte) (io.WriteCloser, error) {
	_, err := w.Write(context)
	return openWriter{w}, err
}

func (open) Open(r io.Reader, context []byte) io.Reader {
	return &lateReader{open: func() ([]byte, error) {
		b, err := io.ReadAll(r)
		if err == nil && !bytes.HasPrefix(b, context) {
			err = snapshot.ErrCorrupt
		}
		return bytes.TrimPrefix(b, context), err
	}}
}

func (open) NameMAC(name string) ([]byte, error) { return tagOf(0, name), nil }

func (open) VerifyNameMAC(name string, mac []byte) (bool, error) {
	return bytes.HasPrefix(tagOf(0, name), mac), nil
}

// writeGolden writes one object of each kind. The snapshot has all fields.
func writeGolden(t testing.TB, a *snapshot.Archive) {
	t.Helper()
	h := head(7, 0, 10)
	h.SecretsAndPoliciesHash, h.StateHash, h.PreviousSnapshotHash = [32]byte{1, 2, 3}, [32]byte{4, 5, 6},
		[32]byte{7, 8, 9}
	_, _, err := a.PutSnapshot(ctx, h, open{}, func(w io.Writer) error {
		_, err := io.WriteString(w, "the state")
		return err
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	must[snapshot.ObjectInfo](t)(a.PutSegment(ctx, head(7, 11, 20), open{}, entriesOf(11, 20), nil))
	must[snapshot.ObjectInfo](t)(a.PutKeyring(ctx, head(7, 0, 12), open{}, []byte("sealed keyring")))
	if err := a.ClaimIncarnation(ctx, claimed(7, 1)); err != nil {
		t.Fatal(err)
	}
	must[snapshot.ObjectInfo](t)(putAudit(a, open{}, 7, "nexus-1", 21, 30))
}

// Check the bytes of each kind of object, and that they can be read.
func TestGolden(t *testing.T) {
	t.Parallel()
	dir := filepath.Join("testdata", "format-1")
	m := newMemory()
	writeGolden(t, snapshot.New(m, "", t.TempDir()))
	files := func(name string) string { return filepath.Join(dir, strings.ReplaceAll(name, "/", "_")) }
	if *update {
		for name, b := range m.objects {
			if err := os.WriteFile(files(name), b, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	stored := newMemory()
	for name, b := range m.objects {
		stored.objects[name] = must[[]byte](t)(os.ReadFile(files(name)))
		if !bytes.Equal(b, stored.objects[name]) {
			t.Errorf("%s is written otherwise than it was released:\n%x\n%x", name, b, stored.objects[name])
		}
	}
	a := snapshot.New(stored, "", t.TempDir())
	for _, item := range must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster)) {
		h := must[snapshot.Header](t)(a.ReadHeader(ctx, item))
		want := head(7, 0, item.LastIndex)
		want.Kind = item.Kind
		got := ""
		switch item.Kind {
		case snapshot.KindSnapshot:
			want.SecretsAndPoliciesHash, want.StateHash, want.PreviousSnapshotHash = [32]byte{1, 2, 3},
				[32]byte{4, 5, 6},
				[32]byte{7, 8, 9}
			err := a.ReadSnapshot(ctx, item, open{}, func(_ snapshot.Header, r io.Reader) error {
				b, err := io.ReadAll(r)
				got = string(b)
				return err
			})
			if err != nil || got != "the state" {
				t.Errorf("%q, %v", got, err)
			}
		case snapshot.KindLogSegment:
			want.FirstIndex = 11
			var list []snapshot.LogEntry
			_, err := a.ReadSegment(ctx, item, open{}, func(e snapshot.LogEntry) error {
				list = append(list, e)
				return nil
			})
			if err != nil || !slices.EqualFunc(list, entriesOf(11, 20), func(x, y snapshot.LogEntry) bool {
				return x.Index == y.Index && x.Term == y.Term && bytes.Equal(x.Data, y.Data)
			}) {
				t.Errorf("%v, %v", list, err)
			}
		case snapshot.KindIncarnationClaim:
			want.LastIndex, want.Term, want.FormatLevel = 0, 0, 0
			if c, err := a.ReadIncarnationClaim(ctx, item); err != nil || !reflect.DeepEqual(c, claimed(7, 1)) {
				t.Errorf("%+v, %v", c, err)
			}
		case snapshot.KindAuditFile:
			want.FirstIndex, want.Term, want.FormatLevel = 21, 0, 0
			if got, err := readAudit(a, item, open{}); err != nil || got != "records 21 to 30" {
				t.Errorf("%q, %v", got, err)
			}
		case snapshot.KindKeyring:
			if _, b, err := a.ReadKeyring(ctx, item); err != nil || string(b) != "sealed keyring" {
				t.Errorf("%q, %v", b, err)
			}
		}
		if h != want {
			t.Errorf("%+v\n%+v", h, want)
		}
	}
}

// single is a bucket that returns one object for every name.
type single struct {
	snapshot.Bucket
	b []byte
}

func (s single) Open(context.Context, string) (io.ReadCloser, snapshot.Object, error) {
	return io.NopCloser(bytes.NewReader(s.b)), snapshot.Object{}, nil
}

// An object with random content is either read as what it is, or refused.
func FuzzObject(f *testing.F) {
	m := newMemory()
	a := snapshot.New(m, "", f.TempDir())
	writeGolden(f, a)
	items := must[[]snapshot.ObjectInfo](f)(a.List(ctx, cluster))
	for _, b := range m.objects {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		a := snapshot.New(single{newMemory(), b}, "", "")
		for _, item := range items {
			var err error
			switch item.Kind {
			case snapshot.KindSnapshot:
				err = a.ReadSnapshot(ctx, item, open{}, func(_ snapshot.Header, r io.Reader) error {
					_, err := io.Copy(io.Discard, r)
					return err
				})
			case snapshot.KindLogSegment:
				last := uint64(0)
				_, err = a.ReadSegment(ctx, item, open{}, func(e snapshot.LogEntry) error {
					if e.Index <= last || e.Index < item.FirstIndex || e.Index > item.LastIndex {
						t.Errorf("entry %d after %d", e.Index, last)
					}
					last = e.Index
					return nil
				})
			case snapshot.KindIncarnationClaim:
				_, err = a.ReadIncarnationClaim(ctx, item)
			case snapshot.KindAuditFile:
				_, err = readAudit(a, item, open{})
			case snapshot.KindKeyring:
				_, _, err = a.ReadKeyring(ctx, item)
			}
			if err != nil && !errors.Is(err, snapshot.ErrFormat) && !errors.Is(err, snapshot.ErrHeaderMismatch) &&
				!errors.Is(err, snapshot.ErrCorrupt) {
				t.Errorf("%s: %v", item.Kind, err)
			}
		}
	})
}
