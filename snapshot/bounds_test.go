package snapshot_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"
)

// split returns the beginning of an object up to the end of its header, and its body.
func split(object []byte) (header, body []byte) {
	n := 20 + binary.BigEndian.Uint32(object[16:])
	return object[:n:n], object[n:]
}

// padded returns a message of the given size. Its beginning is a field that the message overrides.
func padded(t *testing.T, message []byte, size int, field func([]byte) proto.Message) []byte {
	for n := size - len(message); ; n-- {
		if pad := must[[]byte](t)(proto.Marshal(field(make([]byte, n)))); len(pad)+len(message) == size {
			return append(pad, message...)
		}
	}
}

func TestSizesAtTheirLimits(t *testing.T) {
	t.Parallel()
	for over := range 2 {
		m := newMemory()
		a := snapshot.New(m, "", "")
		segment := putSegment(t, a, 1, 1, 1)
		header, _ := split(m.objects[segment.Name])
		long := padded(t, header[20:], 4096+over, func(b []byte) proto.Message {
			return &archivepb.Header{ClusterId: b}
		})
		m.objects[segment.Name] = append(binary.BigEndian.AppendUint32(header[:16], uint32(len(long))), long...)

		claim := must[snapshot.ObjectInfo](t)(itemOf("claim"))
		if err := a.ClaimIncarnation(ctx, claimed(1, 1)); err != nil {
			t.Fatal(err)
		}
		header, body := split(m.objects[claim.Name])
		m.objects[claim.Name] = append(header, padded(t, body, 64<<10+over, func(b []byte) proto.Message {
			return &archivepb.Claim{Nonce: b}
		})...)

		many, named := claimed(2, 1), head(1, 0, 1)
		many.InitialPeers, named.WriterPeerID = make([]string, 100+over), strings.Repeat("n", 64+over)
		for name, err := range map[string]error{
			"header":              errOf(a.ReadHeader(ctx, segment)),
			"claim":               errOf(a.ReadIncarnationClaim(ctx, claim)),
			"peers":               a.ClaimIncarnation(ctx, many),
			"name of a peer":      errOf(a.PutKeyring(ctx, named, box(1), nil)),
			"name of an object":   snapshot.ValidateObjectName(strings.Repeat("n", 1024+over)),
			"segment of a prefix": errOf(snapshot.ParsePrefix(strings.Repeat("n", 128+over))),
			"depth of a prefix":   errOf(snapshot.ParsePrefix(strings.Repeat("/n", 8+over))),
			"dots as a prefix":    errOf(snapshot.ParsePrefix(strings.Repeat("..", over))),
		} {
			if (err == nil) != (over == 0) {
				t.Errorf("%s, %d beyond its limit: %v", name, over, err)
			}
		}
	}
}

// Entries out of order or range are neither stored nor read, even under the right key.
func TestEntriesStayInTheirSegment(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", "")
	item := putSegment(t, a, 1, 11, 12)
	header, _ := split(m.objects[item.Name])
	context := sha256.Sum256(header)
	for _, indexes := range [][]uint64{{10}, {13}, {11, 11}, {12, 11}} {
		var entries []snapshot.LogEntry
		var body bytes.Buffer
		for _, i := range indexes {
			entries = append(entries, snapshot.LogEntry{Index: i})
			must[int](t)(protodelim.MarshalTo(&body, &archivepb.Entry{Index: i}))
		}
		m.objects[item.Name] = append(header, box(1).aead().Seal(nil, nil, body.Bytes(), context[:])...)
		_, stored := a.PutSegment(ctx, head(2, 11, 12), box(1), entries, nil)
		if read := readAll(ctx, a, item); stored == nil || !errors.Is(read, snapshot.ErrFormat) {
			t.Errorf("%v: stored: %v, read: %v", indexes, stored, read)
		}
	}
}

func TestUnreadSnapshotIsNotAuthentic(t *testing.T) {
	t.Parallel()
	a := snapshot.New(newMemory(), "", t.TempDir())
	item := putSnapshot(t, a, 1, 10, "s")
	for key, want := range map[box]error{1: snapshot.ErrFormat, 2: snapshot.ErrCorrupt} {
		if err := a.ReadSnapshot(ctx, item, key, func(snapshot.Header, io.Reader) error { return nil }); !errors.Is(err,
			want) {
			t.Errorf("%v, want %v", err, want)
		}
	}
}

// Segments that differ in an index, a term or a command take one name each, up to sixteen.
func TestPutFailsWhenAllNamesAreTaken(t *testing.T) {
	t.Parallel()
	a := snapshot.New(newMemory(), "", "")
	for n := range uint64(17) {
		item, err := a.PutSegment(ctx, head(1, 1, 2), box(1), []snapshot.LogEntry{
			{Index: 1 + n&1, Term: n & 2, Data: fmt.Append(nil, n/4)},
		}, nil)
		if n < 16 && (err != nil || uint64(item.NameCollisionCount) != n) ||
			n == 16 && !errors.Is(err, snapshot.ErrObjectNamesTaken) {
			t.Errorf("segment %d: %+v, %v", n, item, err)
		}
	}
}

func TestIndexAtATime(t *testing.T) {
	t.Parallel()
	a := snapshot.New(newMemory(), "", t.TempDir())
	putSnapshot(t, a, 1, 15, "state")
	putSnapshot(t, a, 2, 10, "state")
	must[snapshot.ObjectInfo](t)(a.PutKeyring(ctx, head(2, 0, 12), box(1), nil))
	h := head(2, 11, 20)
	began := h.Created
	h.Created = began.Add(2)
	must[snapshot.ObjectInfo](t)(a.PutSegment(ctx, h, box(1), nil, nil))
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	for incarnation, indexes := range [][]uint64{{0, 10, 10, 20}, {0, 15, 15, 15}} {
		for i, want := range indexes {
			got, err := a.LogIndexAtTime(ctx, list, uint64(incarnation), began.Add(time.Duration(i-1)))
			if got != want || errors.Is(err, snapshot.ErrNoSnapshot) != (want == 0) {
				t.Errorf("incarnation %d after %d ns: %d, %v", incarnation, i-1, got, err)
			}
		}
	}
}

func TestClustersOfAnArchive(t *testing.T) {
	t.Parallel()
	m := newMemory()
	m.objects["p/v1/0"] = nil
	a, want := snapshot.New(m, "p", ""), [][16]byte{{1}, {2}}
	for i := range uint64(4) {
		c := claimed(1+i, 1)
		c.ClusterID = want[i%2]
		if err := a.ClaimIncarnation(ctx, c); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := a.ClusterIDs(ctx); err != nil || !slices.Equal(got, want) {
		t.Error(got, err)
	}
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, want[0]))
	if kept, f, err := snapshot.VerifyObjectNames(list, box(1), 1, 0); err != nil || len(kept) != 2 || f.IsNonEmpty() {
		t.Error("the claims of one cluster: ", kept, f, err)
	}
}

func TestPositiveIntervalOverridesTheDefault(t *testing.T) {
	t.Parallel()
	for set, want := range map[time.Duration]time.Duration{-1: time.Hour, 0: time.Hour, 1: 1} {
		if got := snapshot.NewShipper(snapshot.ShipperConfig{
			SnapshotIntervalOverride: func() time.Duration { return set },
		}).
			SnapshotInterval(); got != want {
			t.Errorf("%v gives %v", set, got)
		}
	}
}

func TestNumbersOfANameAtTheirLimits(t *testing.T) {
	t.Parallel()
	name := func(incarnation int, kind string, first, last uint64, attempt int) string {
		const form = "v1/%x/%020d/%s/%020d-%020d-%02x%030d"
		return fmt.Sprintf(form, cluster, incarnation, kind, first, last, attempt, 0)
	}
	for _, kind := range []string{"log", "audit/a"} {
		largest := name(1, kind, 1, 1<<64-1, 0)
		for name, want := range map[string]bool{
			name(1, kind, 1, 1, 15): true, name(1, kind, 1, 1, 16): false, name(0, kind, 1, 1, 0): false,
			name(1, kind, 0, 1, 0): false, name(1, kind, 2, 1, 0): false,
			largest: true, strings.Replace(largest, "615-", "616-", 1): false,
			fmt.Sprintf("v1/%x/%020d/claim", cluster, 0): false,
		} {
			if _, ok := snapshot.ParseObjectName(name); ok != want {
				t.Errorf("%s: %t", name, ok)
			}
		}
	}
}

func TestMalformedEntriesAreFormatErrors(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", "")
	item := putSegment(t, a, 1, 11, 12)
	header, _ := split(m.objects[item.Name])
	context := sha256.Sum256(header)
	for name, body := range map[string][]byte{
		"cut": {2, 8}, "no message": {1, 0}, "too large": binary.AppendUvarint(nil, 128<<20+1),
	} {
		m.objects[item.Name] = append(header, box(1).aead().Seal(nil, nil, body, context[:])...)
		err := readAll(ctx, a, item)
		isLarge := errors.As(err, new(*protodelim.SizeTooLargeError))
		if !errors.Is(err, snapshot.ErrFormat) || isLarge != (name == "too large") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
