package snapshot_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"
)

// Headers with an impossible value in any field are refused.
func TestInvalidHeadersAreRejected(t *testing.T) {
	t.Parallel()
	hash := make([]byte, 32)
	kinds := map[string]*archivepb.Header{
		"snapshot/00000000000000000010-00000000000000000003": {
			Kind:     archivepb.Kind_SNAPSHOT,
			Last:     10,
			Term:     3,
			Level:    1,
			DataHash: hash,
			AllHash:  hash,
		},
		"log/00000000000000000001-00000000000000000010": {
			Kind:  archivepb.Kind_SEGMENT,
			First: 1,
			Last:  10,
			Term:  3,
		},
		"keyring/00000000000000000010-00000000": {Kind: archivepb.Kind_KEYRING, Last: 10},
		"claim":                                 {Kind: archivepb.Kind_CLAIM, Peer: "nexus-1"},
		"audit/nexus-1/00000000000000000001-00000000000000000010": {
			Kind:  archivepb.Kind_AUDIT,
			First: 1,
			Last:  10,
			Peer:  "nexus-1",
		},
	}
	const snap, seg, ring = archivepb.Kind_SNAPSHOT, archivepb.Kind_SEGMENT, archivepb.Kind_KEYRING
	const claim, log = archivepb.Kind_CLAIM, archivepb.Kind_AUDIT
	type change struct {
		what string
		of   []archivepb.Kind // kinds of objects to test; nil means all
		do   func(*archivepb.Header)
	}
	changes := []change{
		{"no kind", nil, func(h *archivepb.Header) { h.Kind = 0 }},
		{"a short cluster", nil, func(h *archivepb.Header) { h.ClusterId = h.ClusterId[:15] }},
		{"no cluster", nil, func(h *archivepb.Header) { h.ClusterId = make([]byte, 16) }},
		{"no incarnation", nil, func(h *archivepb.Header) { h.Incarnation = 0 }},
		{"a long peer", nil, func(h *archivepb.Header) { h.Peer = string(make([]byte, 65)) }},
		{"a first index", []archivepb.Kind{snap, ring, claim}, func(h *archivepb.Header) { h.First = 1 }},
		{"no first index", []archivepb.Kind{seg, log}, func(h *archivepb.Header) { h.First = 0 }},
		{"an end before its beginning", []archivepb.Kind{seg, log}, func(h *archivepb.Header) { h.First = h.Last + 1 }},
		{"a last index", []archivepb.Kind{claim}, func(h *archivepb.Header) { h.Last = 1 }},
		{"no level", []archivepb.Kind{snap}, func(h *archivepb.Header) { h.Level = 0 }},
		{"a level", []archivepb.Kind{log}, func(h *archivepb.Header) { h.Level = 1 }},
		{"a term", []archivepb.Kind{log}, func(h *archivepb.Header) { h.Term = 1 }},
		{"a peer that has no log", []archivepb.Kind{log}, func(h *archivepb.Header) { h.Peer = ".x" }},
		{"a short hash of the data", nil, func(h *archivepb.Header) { h.DataHash = hash[:31] }},
		{"a short hash of all", nil, func(h *archivepb.Header) { h.AllHash = hash[:31] }},
		{"a short hash of the one before", nil, func(h *archivepb.Header) { h.Previous = hash[:31] }},
		{"hashes", []archivepb.Kind{seg, ring, claim, log}, func(h *archivepb.Header) {
			h.DataHash, h.AllHash = hash, hash
		}},
	}
	for name, good := range kinds {
		good.ClusterId, good.Incarnation, good.Created = cluster[:], 1, time.Unix(1700000000, 0).UnixNano()
		for _, c := range append(changes, change{"good", nil, func(*archivepb.Header) {}}) {
			applies := c.of == nil
			for _, kind := range c.of {
				applies = applies || kind == good.Kind
			}
			if !applies {
				continue
			}
			m := newMemory()
			a := snapshot.New(m, "", "")
			h := proto.Clone(good).(*archivepb.Header)
			c.do(h)
			body := must[[]byte](t)(proto.Marshal(h))
			object := binary.BigEndian.AppendUint32([]byte("spike-ha arc\x00\x01\r\n"), uint32(len(body)))
			place := must[snapshot.ObjectInfo](t)(itemOf(name))
			m.objects[place.Name] = append(object, body...)
			if _, err := a.ReadHeader(ctx, place); (c.what == "good") != (err == nil) ||
				err != nil && !errors.Is(err, snapshot.ErrFormat) {
				t.Errorf("%s with %s: %v", name, c.what, err)
			}
		}
	}
}

// The beginning of an object names its format. No other one is read, whatever follows.
func TestObjectsOfAnotherFormat(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", t.TempDir())
	item := putSegment(t, a, 1, 11, 20)
	for i := range 16 {
		m.objects[item.Name][i] ^= 2
		if h, err := a.ReadHeader(ctx, item); !errors.Is(err, snapshot.ErrFormat) {
			t.Errorf("byte %d: %+v, %v", i, h, err)
		}
		m.objects[item.Name][i] ^= 2
	}
}

func itemOf(rest string) (snapshot.ObjectInfo, error) {
	if rest != "claim" {
		rest += anyTag
	}
	item, ok := snapshot.ParseObjectName(fmt.Sprintf("v1/%x/%020d/%s", cluster, 1, rest))
	if !ok {
		return item, errors.New("no name of an object: " + rest)
	}
	return item, nil
}

// LogIndexAtTime returns an error if the backend does not answer.
func TestIndexAtNeedsTheStore(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", t.TempDir())
	putSnapshot(t, a, 1, 10, "state")
	putSegment(t, a, 1, 11, 20)
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	clear(m.objects)
	if index, err := a.LogIndexAtTime(ctx, list, 0, time.Now()); !errors.Is(err, snapshot.ErrNotFound) {
		t.Errorf("index %d, %v", index, err)
	}
}

func TestEachPartOfANameMustFitTheHeader(t *testing.T) {
	t.Parallel()
	a := snapshot.New(newMemory(), "", t.TempDir())
	state, segment := putSnapshot(t, a, 1, 10, ""), putSegment(t, a, 1, 11, 20)
	records := must[snapshot.ObjectInfo](t)(putAudit(a, box(1), 1, "nexus-1", 1, 1))
	for name, c := range map[string]struct {
		item   snapshot.ObjectInfo
		change func(*snapshot.ObjectInfo)
	}{
		"term":         {state, func(i *snapshot.ObjectInfo) { i.Term++ }},
		"kind":         {state, func(i *snapshot.ObjectInfo) { i.Kind = snapshot.KindKeyring }},
		"cluster":      {state, func(i *snapshot.ObjectInfo) { i.ClusterID[15]++ }},
		"first index":  {segment, func(i *snapshot.ObjectInfo) { i.FirstIndex++ }},
		"last index":   {segment, func(i *snapshot.ObjectInfo) { i.LastIndex++ }},
		"first record": {records, func(i *snapshot.ObjectInfo) { i.FirstIndex++ }},
	} {
		c.change(&c.item)
		if _, err := a.ReadHeader(ctx, c.item); !errors.Is(err, snapshot.ErrHeaderMismatch) {
			t.Errorf("another %s: %v", name, err)
		}
	}
}
