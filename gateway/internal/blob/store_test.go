package blob_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

var check = testkit.NoError

// fakeIndex has one blob.
type fakeIndex struct{ blob catalog.Blob }

func (i fakeIndex) Blob(context.Context, catalog.BlobID) (catalog.Blob, error) { return i.blob, nil }
func (fakeIndex) MarkForRepair(context.Context, catalog.Blob) error            { return nil }

func TestSlowBlobs(t *testing.T) {
	r, body := testkit.NewStorage(t, "de-1", "de-2", "ch-1", "us-1"), testkit.RandomBytes(5<<16+7)
	to := blob.WriteTarget{
		Folder:        blob.ObjectsFolder,
		WrappingKey:   blob.NewKeyEncryptionKey(),
		PlacementRule: placement.Rule{Class: placement.StorageClasses[0], RegionLock: "CH,DE"},
	}
	write := func(t *testing.T) blob.WriteResult {
		c, err := r.Blobs.Write(t.Context(), to, bytes.NewReader(body), int64(len(body)))
		check(t, err)
		return c
	}
	read := func(c blob.WriteResult, from, end int) ([]byte, error) {
		reader, err := r.Blobs.Read(t.Context(), blob.StoredBody{
			Folder:       to.Folder,
			BlobMetadata: fakeIndex{c.Blobs[0]},
			WrappingKey:  to.WrappingKey,
			Segments:     c.Segments,
		}, int64(from), int64(end-from))
		if err != nil {
			return nil, err
		}
		defer reader.Close()
		return io.ReadAll(reader)
	}
	file := func(c blob.WriteResult, i int) string {
		one := c.Blobs[0].Copies[i]
		return filepath.Join(r.Backends[one.Backend].Data,
			"blobs", blob.CopyObjectName{Folder: to.Folder, Blob: c.Blobs[0].ID, Tag: one.Tag}.String())
	}
	edit := func(path string, change func([]byte) []byte) {
		data, err := os.ReadFile(path)
		check(t, errors.Join(err, os.WriteFile(path, change(data), 0o600)))
	}

	t.Run("EachChunkNeedsOneGoodCopy", func(t *testing.T) {
		c := write(t)
		for i := range 3 {
			edit(file(c, i), func(data []byte) []byte { data[(i+1)*70000]++; return data })
		}
		rapid.Check(t, func(r *rapid.T) {
			from := rapid.IntRange(0, len(body)).Draw(r, "from")
			end := len(body) - rapid.IntRange(0, len(body)-from).Draw(r, "left out")
			if got, err := read(c, from, end); err != nil || !bytes.Equal(got, body[from:end]) {
				r.Fatalf("%d bytes, %v", len(got), err)
			}
		})
	})

	t.Run("NoWrongByteIsGivenOut", func(t *testing.T) {
		foreign, err := os.ReadFile(file(write(t), 0))
		check(t, err)
		const chunk = 1<<16 + 16
		for name, change := range map[string]func([]byte) []byte{
			"another blob":     func([]byte) []byte { return foreign },
			"a repeated chunk": func(data []byte) []byte { copy(data[2*chunk:], data[:chunk]); return data },
			"a missing end":    func(data []byte) []byte { return data[:5*chunk] },
		} {
			c := write(t)
			for i := range 3 {
				edit(file(c, i), change)
			}
			if got, err := read(c, 0, len(body)); !errors.Is(err, blob.ErrNoGoodCopy) || !bytes.HasPrefix(body, got) {
				t.Errorf("%s: %d bytes, %v", name, len(got), err)
			}
			if _, _, err := r.Blobs.Repair(t.Context(), c.Blobs[0]); !errors.Is(err, blob.ErrNoGoodCopy) {
				t.Errorf("%s is repaired: %v", name, err)
			}
		}
	})

	t.Run("ReadsLeaveStoresThatHang", func(t *testing.T) {
		c := write(t)
		for _, fault := range []s3server.Fault{s3server.Hang, s3server.HangInBody, s3server.TruncatedBody} {
			for _, names := range [][]string{{"de-1", "de-2"}, {"de-2", "ch-1"}} {
				for _, name := range names {
					r.Backends[name].SetRules(s3server.Rule{Fault: fault})
				}
				if got, err := read(c, 0, len(body)); err != nil || !bytes.Equal(got, body) {
					t.Errorf("%s: %d bytes, %v", fault, len(got), err)
				}
				for _, name := range names {
					r.Backends[name].SetRules()
				}
			}
		}
	})

	t.Run("ARepairStaysWithinTheLock", func(t *testing.T) {
		c := write(t)
		check(t, os.Remove(file(c, 0)))
		r.Backends["ch-1"].SetRules(s3server.Rule{Fault: s3server.Full, Method: "PUT"})
		if _, _, err := r.Blobs.Repair(t.Context(), c.Blobs[0]); !errors.Is(err, blob.ErrTooFewCopies) ||
			r.Backends["us-1"].AccessLogContains(t, "objects") {
			t.Errorf("a repair without room at home: %v", err)
		}
		r.Backends["ch-1"].SetRules()
		r.Backends["de-1"].SetRules(s3server.Rule{Fault: s3server.Internal})
		defer r.Backends["de-1"].SetRules()
		was := c.Blobs[0].Copies
		if now, found, err := r.Blobs.Repair(t.Context(), c.Blobs[0]); err != nil ||
			len(found.UnreachableBackends) != 1 ||
			now[0] == was[0] ||
			!slices.Equal(now[1:], was[1:]) {
			t.Errorf("%v became %v, %+v, %v", was, now, found, err)
		}
	})

	t.Run("ABodyMustEndWell", func(t *testing.T) {
		for want, reader := range map[error]io.Reader{
			io.ErrUnexpectedEOF: bytes.NewReader(body[:9]),
			blob.ErrBodyTooLong: bytes.NewReader(body[:11]),
			errors.ErrUnsupported: iotest.DataErrReader(io.MultiReader(bytes.NewReader(body[:10]),
				iotest.ErrReader(errors.ErrUnsupported))),
		} {
			if _, err := r.Blobs.Write(t.Context(), to, reader, 10); !errors.Is(err, want) {
				t.Errorf("%v instead of %v", err, want)
			}
		}
	})

	t.Run("StalledUploadsUseOnlyWhatHasArrived", func(t *testing.T) {
		var uploads sync.WaitGroup
		defer uploads.Wait()
		for range 100 { // they announce twenty times the memory
			reader, writer := io.Pipe()
			defer writer.Close()
			uploads.Go(func() {
				reader.CloseWithError(testkit.ErrOf(r.Blobs.Write(t.Context(), to, reader, blob.SegmentSize)))
			})
			check(t, testkit.ErrOf(writer.Write(body[:100000])))
		}
		write(t)
	})

	t.Run("BackupsAndRepairsNeedNoMemoryOfClients", func(t *testing.T) {
		full, backup := blob.New(r.Catalog.CopyTagOrigin(), spool.NewPool(spool.Config{}), r.Log), to
		defer full.Close()
		full.SetBackends(r.Blobs.Backends())
		if _, err := full.Write(t.Context(), to, bytes.NewReader(body), int64(len(body))); !errors.Is(err,
			spool.ErrFull) {
			t.Errorf("an upload without memory: %v", err)
		}
		backup.Folder = blob.BackupsFolder
		check(t, testkit.ErrOf(full.Write(t.Context(), backup, bytes.NewReader(body), int64(len(body)))))
		_, _, err := full.Repair(t.Context(), write(t).Blobs[0])
		check(t, err)
	})

	// The bytes were made by another implementation, from the description in cipher.go.
	t.Run("GoldenBlob", func(t *testing.T) {
		golden, err := os.ReadFile("testdata/blob") // the encrypted key, then the blob
		check(t, err)
		to.WrappingKey = blob.KeyEncryptionKey{1, 2, 3}
		id, where := catalog.BlobID{4, 5, 6}, catalog.Copy{
			Backend: "de-1",
			Tag:     catalog.CopyTag{OriginCatalog: 7, UnixHour: 8, Random: 9},
		}
		path := filepath.Join(r.Backends["de-1"].Data,
			"blobs/objects/04/04050600000000000000000000000000-00000007-00000008-00000009")
		check(t, errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, golden[48:], 0o600)))
		c := blob.WriteResult{
			Blobs:    []catalog.Blob{{ID: id, Copies: []catalog.Copy{where}}},
			Segments: []catalog.Segment{{Blob: id, Size: 65541, WrappedKey: [48]byte(golden)}},
		}
		if got, err := read(c, 0, 65541); err != nil || !bytes.Equal(got, bytes.Repeat([]byte("x"), 65541)) {
			t.Errorf("%d bytes, %v", len(got), err)
		}
	})
}

func TestAnObjectHasOneSetOfStoresAtSeveralProviders(t *testing.T) {
	r := testkit.NewStorage(t, "de-1.alpha", "de-2.alpha", "de-3.alpha", "ch-1", "ch-2")
	write := func(seed uint64, size int64) (blob.WriteResult, error) {
		to := blob.WriteTarget{Folder: blob.ObjectsFolder, PlacementSeed: seed}
		to.PlacementRule.Class = placement.StorageClasses[0]
		return r.Blobs.Write(t.Context(), to, io.LimitReader(testkit.Zeros{}, size), size)
	}
	setsOf := func(blobs []catalog.Blob) map[string]bool {
		sets := map[string]bool{}
		for _, b := range blobs {
			sets[strings.Join(b.BackendNames(), " ")] = true
		}
		return sets
	}
	var parts []catalog.Blob
	for range 12 {
		c, err := write(7, 1)
		check(t, err)
		parts = append(parts, c.Blobs...)
	}
	// A store that is late is replaced, so only most parts are sure to have one set.
	for set := range setsOf(parts) {
		check(t, testkit.Expect(strings.Contains(set, "ch-"), "one provider has all copies: %s", set))
	}
	check(t, testkit.Expect(len(setsOf(parts[:6])) == 1 || len(setsOf(parts[6:])) == 1, "%v", setsOf(parts)))

	r.Backends["ch-1"].SetRules(s3server.Rule{Fault: s3server.Internal})
	r.Backends["ch-2"].SetRules(s3server.Rule{Fault: s3server.Internal})
	if c, err := write(0, 1); !errors.Is(err, blob.ErrTooFewCopies) {
		t.Errorf("while only one provider answers: %v, %v", setsOf(c.Blobs), err)
	}
}

func FuzzParseName(f *testing.F) {
	f.Add("objects/04/04050600000000000000000000000000-00000007-00000008-00000009", uint32(1))
	f.Fuzz(func(t *testing.T, text string, number uint32) {
		if name, ok := blob.ParseCopyObjectName(text); ok && name.String() != text {
			t.Errorf("%q became %q", text, name)
		}
		want := blob.CopyObjectName{
			Folder: blob.BackupsFolder,
			Tag:    catalog.CopyTag{OriginCatalog: number, UnixHour: ^number, Random: number * 7},
		}
		copy(want.Blob[:], text)
		if got, ok := blob.ParseCopyObjectName(want.String()); !ok || got != want {
			t.Errorf("%q became %q", want, got)
		}
	})
}
