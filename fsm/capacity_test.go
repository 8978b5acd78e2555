package fsm_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A command may fill the state to its last byte. One that does not grow it works above the limit too.
func TestLastByteOfTheState(t *testing.T) {
	t.Parallel()
	from := after(t, put("z", 0, 1, strings.Repeat("x", 2000))).View()
	before := []*fsmpb.Command{
		put("a", 0, 1, "x"), putPolicy("p", 0, "x"), putQuota("q", 0, 9, 9), anchor("n", 1), drill(1, ""),
		begin(1, nil), commit(1), beginRestore(1, from), chunks(1, from, 1<<20)[0],
	}
	finish := commitRestore(1, from, after(t, before...))
	finish.GetCommitRestore().Keyring = replace(1, "sealed keyring", "second keyring", 2).GetReplaceKeyring()
	for i, c := range []*fsmpb.Command{
		put("b", 0, 1, "x"), put("a", 2, 2, "x"), configure("a", 2, &fsmpb.Operation{Custom: []byte("x")}), del("a", 2),
		all(purge("a", 2), put("b", 0, 1, "x")), all(purge("a", 2), put("b", 0, 1, "xx")),
		putPolicy("o", 0, "x"), putPolicy("p", 3, "xx"), putPolicy("p", 3, "y"), putQuota("r", 4, 1, 1),
		putQuota("q", 4, 1, 1),
		reseal(resealed("a", 2, 1, "xx")), reseal(resealed("a", 2, 1, "y")), resealPolicy("p", 3, "xx"),
		resealPolicy("p", 3, "y"), finish,
	} {
		free := after(t, before...)
		was, _ := free.View().SizeBytes()
		want(t, do(t, free, c), fsmpb.Code_OK)
		size, _ := restarted(t, free).View().SizeBytes()
		for _, limit := range []uint64{size - 1, size} {
			m := after(t, before...)
			want(t, do(t, m, putSettings(1, &fsmpb.Settings{StateLimitBytes: limit})), fsmpb.Code_OK)
			hash := second(m.View().StateHashes())
			r := do(t, m, c)
			if applied := second(m.View().StateHashes()) != hash; applied != (limit == size || size <= was) {
				t.Errorf("command %d, from %d to %d of %d bytes: %v", i, was, size, limit, r.Code)
			}
		}
	}
	size, _ := from.SizeBytes()
	for limit, code := range map[uint64]fsmpb.Code{size: fsmpb.Code_OK, size - 1: fsmpb.Code_STATE_FULL} {
		m := after(t, putSettings(1, &fsmpb.Settings{StateLimitBytes: limit}), beginRestore(1, from))
		want(t, do(t, m, chunks(1, from, 1<<20)[0]), code)
	}
}

func TestLastByteOfAQuota(t *testing.T) {
	t.Parallel()
	a := in(2, put("a", 0, 1, "x"))
	size, _ := after(t, a).View().SizeBytes()
	want(t, do(t, after(t, putQuota("q", 0, size-1, 0)), a), fsmpb.Code_QUOTA_FULL)
	m := after(t, putQuota("q", 0, size, 0), a)
	if part := m.View().FullestQuotaFraction(); part != 1 {
		t.Error(part)
	}
	if r := do(t, m, all(del("a", 3), put("c", 0, 1, "x"),
		in(2, put("b", 0, 1, "x")))); r.Code != fsmpb.Code_QUOTA_FULL || r.Operation != 3 {
		t.Error(r)
	}
	want(t, do(t, m, putQuota("q", 2, 1, 0)), fsmpb.Code_OK)
	want(t, do(t, m, all(purge("a", 3), in(2, put("b", 0, 1, "xx")))), fsmpb.Code_QUOTA_FULL)
	want(t, do(t, m, all(purge("a", 3), in(2, put("b", 0, 1, "x")))), fsmpb.Code_OK)
}

// Chunks are as full as their size allows.
func TestSizeOfChunks(t *testing.T) {
	t.Parallel()
	secrets := after(t, put("a", 0, 1, "x"), put("b", 0, 1, "x"), put("c", 0, 1, "x"), put("d", 0, 1, "x"))
	policies := after(t, putPolicy("a", 0, "x"), putPolicy("b", 0, "x"), putPolicy("c", 0, "x"), putPolicy("d", 0, "x"))
	policy, _ := policies.View().Policy(fsm.LookupToken(token("a")))
	for v, one := range map[*fsm.View]int{
		secrets.View():  proto.Size(secret(secrets, "a")) + 8,
		policies.View(): proto.Size(policy) + 8,
	} {
		for size, n := range map[int]int{1: 4, 2*one - 1: 4, 2 * one: 2, 4*one - 1: 2, 4 * one: 1} {
			if got := len(chunks(1, v, size)); got != n {
				t.Errorf("%d chunks of %d bytes, want %d", got, size, n)
			}
			for range v.RestoreChunks(restoreID(1), size) {
				break // the runtime panics if another chunk follows
			}
		}
	}
	long := strings.Repeat("x", 500)
	wide := after(t, put("a", 0, 1, long), put("a", 2, 2, long), put("a", 3, 3, long), put("a", 4, 4, long)).View()
	for size, n := range map[int]int{1: 4, 1050: 4, 1200: 2, 2500: 1} {
		if got := len(chunks(1, wide, size)); got != n {
			t.Errorf("one secret in %d chunks of %d bytes, want %d", got, size, n)
		}
	}
}

// A snapshot cannot hold more than commands can store.
func TestSnapshotsBeyondTheLimits(t *testing.T) {
	t.Parallel()
	good := snapshot(t,
		after(t, with(1, 1, put("a", 0, 1, "x")), with(2, 1, putQuota("q", 0, 1, 1)), putQuota("r", 3, 1, 1)).View())
	type recs = []*fsmpb.SnapshotRecord
	for why, forge := range map[string]func(*fsmpb.SnapshotHeader, *recs){
		"quotas out of order": func(h *fsmpb.SnapshotHeader, _ *recs) { h.Quotas[1].Token = h.Quotas[0].Token },
		"too many quotas, or a wrong revision": func(h *fsmpb.SnapshotHeader, _ *recs) {
			h.Quotas = slices.Repeat(h.Quotas[:1], fsm.MaxQuotas+1)
		},
		"more write-id results than the settings allow": func(h *fsmpb.SnapshotHeader, _ *recs) {
			h.Settings.WindowEntries = 1
		},
		"write-id results out of order": func(h *fsmpb.SnapshotHeader, _ *recs) { h.WindowFloor = 3 },
		"bad identity or settings in the header": func(h *fsmpb.SnapshotHeader, _ *recs) {
			h.Revision, h.SettingsRevision = 0, 0
		},
		"too many versions": func(_ *fsmpb.SnapshotHeader, r *recs) {
			*r = (*r)[:2]
			for _, n := range numbers(fsm.MaxVersionsPerSecret + 1) {
				v := &fsmpb.Version{Version: n, Value: []byte("x")}
				*r = append(*r, &fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Version{Version: v}})
			}
		},
		"anchors out of order or too many": func(_ *fsmpb.SnapshotHeader, r *recs) {
			*r = (*r)[:1]
			for n := range fsm.MaxAuditAnchors + 1 {
				a := &fsmpb.Anchor{Peer: fmt.Sprint(1000 + n), Count: 1, Head: token("head"), Index: 1}
				*r = append(*r, &fsmpb.SnapshotRecord{Record: &fsmpb.SnapshotRecord_Anchor{Anchor: a}})
			}
		},
	} {
		list := records(t, good)
		forge(list[0].GetHeader(), &list)
		if got := restoring(t, assemble(t, good[:magicLen], list)); got != why {
			t.Errorf("%s, want %s", got, why)
		}
	}
}
