package seal_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"testing"
	"testing/iotest"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal"
)

const (
	streamHead  = 57
	streamChunk = seal.StreamChunkSize + 16
)

func sealStream(t testing.TB, s *seal.Seal, plain []byte) []byte {
	t.Helper()
	var out bytes.Buffer
	w, err := s.EncryptStream(&out)
	if err == nil {
		_, err = w.Write(plain)
	}
	if err == nil {
		err = w.Close()
	}
	if err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func openStream(s *seal.Seal, sealed []byte) ([]byte, error) {
	r, err := s.DecryptStream(bytes.NewReader(sealed))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(r)
}

func random(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

// Streams of all relevant lengths decrypt to their plaintext and have the documented length. No two
// streams have the same bytes.
func TestStreams(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	for _, n := range []int{
		0, 1, 100, seal.StreamChunkSize - 1, seal.StreamChunkSize, seal.StreamChunkSize + 1, 3 * seal.StreamChunkSize,
		3*seal.StreamChunkSize + 7,
	} {
		plain := random(n)
		sealed := sealStream(t, w.first, plain)
		if want := streamHead + n + 16*max(1, (n+seal.StreamChunkSize-1)/seal.StreamChunkSize); len(sealed) != want {
			t.Errorf("%d bytes became %d, want %d", n, len(sealed), want)
		}
		if got, err := openStream(w.first, sealed); err != nil || !bytes.Equal(got, plain) {
			t.Errorf("%d bytes: got %d, %v", n, len(got), err)
		}
		if bytes.Equal(sealed[streamHead:], sealStream(t, w.first, plain)[streamHead:]) {
			t.Errorf("%d bytes: the same ciphertext twice", n)
		}
	}
}

// The result does not depend on how a stream is written and read in pieces.
func TestStreamsInAnyPieces(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	plain := random(3*seal.StreamChunkSize + 100)
	rapid.Check(t, func(t *rapid.T) {
		end := rapid.OneOf(rapid.IntRange(0, len(plain)),
			rapid.SampledFrom([]int{0, seal.StreamChunkSize, 2 * seal.StreamChunkSize})).Draw(t, "length")
		piece := rapid.OneOf(rapid.IntRange(1, 100), rapid.IntRange(1, 3*seal.StreamChunkSize))
		var out bytes.Buffer
		e, err := w.first.EncryptStream(&out)
		for left := plain[:end]; len(left) > 0 && err == nil; {
			n := min(len(left), 500+piece.Draw(t, "written"))
			_, err = e.Write(left[:n])
			left = left[n:]
		}
		if err == nil {
			err = e.Close()
		}
		if err != nil {
			t.Fatal(err)
		}
		r, err := w.first.DecryptStream(iotest.HalfReader(&out))
		if err != nil {
			t.Fatal(err)
		}
		var got []byte
		for err == nil {
			b := make([]byte, 500+piece.Draw(t, "read"))
			var n int
			n, err = r.Read(b)
			got = append(got, b[:n]...)
		}
		if err != io.EOF || !bytes.Equal(got, plain[:end]) {
			t.Fatalf("%d bytes became %d, %v", end, len(got), err)
		}
	})
}

// Any change of the bytes ends in ErrDecrypt. The data returned before that is a prefix of the
// plaintext.
func TestStreamsRefuse(t *testing.T) {
	t.Parallel()
	w, other := newWorld(t, 1, 1), newWorld(t, 1, 1)
	plain := random(2*seal.StreamChunkSize + 5)
	whole := sealStream(t, w.first, plain)
	even := sealStream(t, w.first, plain[:2*seal.StreamChunkSize])
	empty := sealStream(t, w.first, nil)
	another := sealStream(t, w.first, plain)
	chunk := func(b []byte, i int) []byte {
		return b[streamHead+i*streamChunk : min(len(b), streamHead+(i+1)*streamChunk)]
	}
	flip := func(at int) []byte {
		b := bytes.Clone(whole)
		b[at] ^= 1
		return b
	}
	head := whole[:streamHead]
	cases := map[string][]byte{
		"nothing":                          nil,
		"half a header":                    head[:30],
		"a header alone":                   head,
		"an unknown format":                append([]byte{1}, whole[1:]...),
		"an unknown epoch":                 flip(3),
		"another process":                  flip(12),
		"another salt":                     flip(40),
		"an altered byte":                  flip(streamHead + 5),
		"an altered tag":                   flip(streamHead + streamChunk - 1),
		"an altered byte of the last":      flip(len(whole) - 20),
		"cut within the last chunk":        whole[:len(whole)-1],
		"cut within the last tag":          whole[:streamHead+2*streamChunk+7],
		"without the last chunk":           whole[:streamHead+2*streamChunk],
		"without the last of even ones":    even[:streamHead+streamChunk],
		"cut within a chunk":               whole[:streamHead+streamChunk+1000],
		"without the first chunk":          slices.Concat(head, whole[streamHead+streamChunk:]),
		"two chunks in each other's place": slices.Concat(head, chunk(whole, 1), chunk(whole, 0), chunk(whole, 2)),
		"a chunk twice": slices.Concat(head, chunk(whole, 0), chunk(whole, 0), chunk(whole, 1),
			chunk(whole, 2)),
		"the last chunk twice":             slices.Concat(whole, chunk(whole, 2)),
		"a byte more":                      append(bytes.Clone(whole), 0),
		"a stream more":                    slices.Concat(whole, whole),
		"an empty chunk more":              slices.Concat(even, empty[streamHead:]),
		"a tag of zeros more":              slices.Concat(even, make([]byte, 16)),
		"a chunk of another stream":        slices.Concat(head, chunk(another, 0), chunk(whole, 1), chunk(whole, 2)),
		"the last chunk of another stream": slices.Concat(head, chunk(whole, 0), chunk(whole, 1), chunk(another, 2)),
		"another cluster's":                sealStream(t, other.first, plain),
	}
	for about, sealed := range cases {
		got, err := openStream(w.first, sealed)
		if !errors.Is(err, seal.ErrDecrypt) || !bytes.HasPrefix(plain, got) || len(got)%seal.StreamChunkSize != 0 {
			t.Errorf("%s: %d bytes, %v", about, len(got), err)
		}
	}
	record, err := w.first.Encrypt(seal.PurposeCipherAPI, seal.AAD{}, plain)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := openStream(w.first, record); !errors.Is(err, seal.ErrDecrypt) {
		t.Errorf("a record: %v", err)
	}
}

func TestStreamsOpenAfterARotationAndOnOtherPeers(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	plain := random(2 * seal.StreamChunkSize)
	old := sealStream(t, w.first, plain)
	var out bytes.Buffer
	// Begins under the old key and ends under the new one.
	across, err := w.first.EncryptStream(&out)
	if err == nil {
		_, err = across.Write(plain)
	}
	if err == nil {
		err = rotate(w.first, w.ledger)
	}
	if err == nil {
		_, err = across.Write([]byte("more"))
	}
	if err == nil {
		err = across.Close()
	}
	if err != nil {
		t.Fatal(err)
	}
	peer := seal.New(seal.Config{Logger: quiet})
	if _, err := peer.Unseal(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err)
	}
	defer peer.DropKeys()
	fresh := sealStream(t, w.first, plain)
	if bytes.Equal(fresh[1:9], old[1:9]) {
		t.Error("a new stream is under the old key")
	}
	for _, s := range []*seal.Seal{w.first, peer} {
		for about, c := range map[string]struct{ sealed, want []byte }{
			"old":    {old, plain},
			"new":    {fresh, plain},
			"across": {out.Bytes(), append(bytes.Clone(plain), "more"...)},
		} {
			if got, err := openStream(s, c.sealed); err != nil || !bytes.Equal(got, c.want) {
				t.Errorf("%s: %d bytes, %v", about, len(got), err)
			}
		}
	}
}

// Lock ends streams at their next chunk, even if the process is unsealed again by then.
func TestLockEndsStreams(t *testing.T) {
	t.Parallel()
	for _, back := range []bool{false, true} {
		t.Run(fmt.Sprintf("unsealed again %v", back), func(t *testing.T) {
			w := newWorld(t, 1, 1)
			sealed := sealStream(t, w.first, random(3*seal.StreamChunkSize))
			r, err := w.first.DecryptStream(bytes.NewReader(sealed))
			if err != nil {
				t.Fatal(err)
			}
			if _, err := io.ReadFull(r, make([]byte, seal.StreamChunkSize)); err != nil {
				t.Fatal(err)
			}
			e, err := w.first.EncryptStream(io.Discard)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := e.Write(random(seal.StreamChunkSize + 1)); err != nil {
				t.Fatal(err)
			}
			w.first.DropKeys()
			if back {
				if _, err := w.first.Unseal(t.Context(), w.now(), w.all()); err != nil {
					t.Fatal(err)
				}
			} else {
				if _, err := w.first.EncryptStream(io.Discard); !errors.Is(err, seal.ErrSealed) {
					t.Errorf("a stream begun afterwards: %v", err)
				}
				if _, err := w.first.DecryptStream(bytes.NewReader(sealed)); !errors.Is(err, seal.ErrSealed) {
					t.Errorf("a stream opened afterwards: %v", err)
				}
			}
			if n, err := r.Read(make([]byte, 10)); n > 0 || !errors.Is(err, seal.ErrSealed) {
				t.Errorf("reading on: %d bytes, %v", n, err)
			}
			if err := e.Close(); !errors.Is(err, seal.ErrSealed) {
				t.Errorf("ending: %v", err)
			}
		})
	}
}

// Errors of the source or destination are returned, and repeated by later calls.
func TestStreamsPassErrorsOn(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	broken := errors.New("broken pipe")
	sealed := sealStream(t, w.first, random(3*seal.StreamChunkSize))
	for _, at := range []int{0, 10, streamHead, streamHead + 100, streamHead + streamChunk, len(sealed)} {
		r, err := w.first.DecryptStream(io.MultiReader(bytes.NewReader(sealed[:at]), iotest.ErrReader(broken)))
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if _, err := io.ReadAll(r); !errors.Is(err, broken) {
				t.Errorf("reading fails after %d bytes: %v", at, err)
			}
		}
	}
	in, out := io.Pipe()
	in.CloseWithError(broken)
	e, err := w.first.EncryptStream(out)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if _, err := e.Write(random(seal.StreamChunkSize + 1)); !errors.Is(err, broken) {
			t.Errorf("writing: %v", err)
		}
	}
	if err := e.Close(); !errors.Is(err, broken) {
		t.Errorf("ending: %v", err)
	}
}

func FuzzStream(f *testing.F) {
	w := newWorld(f, 1, 1)
	plain := random(seal.StreamChunkSize + 3)
	whole := sealStream(f, w.first, plain)
	f.Add(whole)
	f.Add(sealStream(f, w.first, nil))
	f.Add(sealStream(f, w.first, plain[:5]))
	f.Add(whole[:streamHead+streamChunk])
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := openStream(w.first, b)
		if err == nil && !bytes.HasPrefix(plain, got) {
			t.Fatalf("%d bytes that nobody sealed opened", len(b))
		}
		if err != nil && !errors.Is(err, seal.ErrDecrypt) {
			t.Fatal(err)
		}
	})
}

func BenchmarkStream(b *testing.B) {
	w := newWorld(b, 1, 1)
	plain := random(1 << 20)
	sealed := sealStream(b, w.first, plain)
	b.Run("encrypt", func(b *testing.B) {
		b.SetBytes(int64(len(plain)))
		for b.Loop() {
			e, _ := w.first.EncryptStream(io.Discard)
			e.Write(plain)
			e.Close()
		}
	})
	b.Run("decrypt", func(b *testing.B) {
		b.SetBytes(int64(len(plain)))
		for b.Loop() {
			r, _ := w.first.DecryptStream(bytes.NewReader(sealed))
			io.Copy(io.Discard, r)
		}
	})
}
