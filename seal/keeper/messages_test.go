package keeper

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal"
)

var someSlot = seal.ShareRef{
	Cluster:    seal.ClusterRef{ID: [16]byte{1, 2}, Incarnation: 3},
	Set:        [16]byte{4},
	ShareIndex: 5,
}

func TestPlaceRequestRoundTrip(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		s := seal.ShareRef{
			Cluster: seal.ClusterRef{
				ID:          [16]byte(rapid.SliceOfN(rapid.Byte(), 16, 16).Draw(t, "cluster")),
				Incarnation: rapid.Uint64Min(1).Draw(t, "incarnation"),
			},
			Set:        [16]byte(rapid.SliceOfN(rapid.Byte(), 16, 16).Draw(t, "set")),
			ShareIndex: rapid.IntRange(1, seal.MaxShares).Draw(t, "index"),
		}
		s.Cluster.ID[0] |= 1
		s.Set[0] |= 1
		share := rapid.SliceOfN(rapid.Byte(), 32, 32).Draw(t, "share")
		share[31] |= 1
		got, back, err := parseShareRequest(encodePlaceRequest(s, share, PeerAllowlist{}), placeRequestFields)
		if err != nil || got != s || !bytes.Equal(back, share) {
			t.Fatal(got, back, err)
		}
	})
}

func TestParseSlotIsStrict(t *testing.T) {
	t.Parallel()
	good := string(encodePlaceRequest(someSlot, bytes.Repeat([]byte{7}, 32), PeerAllowlist{}))
	if _, _, err := parseShareRequest([]byte(good), placeRequestFields); err != nil {
		t.Fatal(err)
	}
	change := func(old, new string) string {
		out := strings.Replace(good, old, new, 1)
		if out == good {
			t.Fatalf("%q is not in the request", old)
		}
		return out
	}
	for name, body := range map[string]string{
		"unknown field":      change(`{`, `{"x":1,`),
		"another case":       change(`"index"`, `"Index"`),
		"twice":              change(`"index":5`, `"index":5,"index":5`),
		"twice, by case":     change(`"index":5`, `"index":5,"INDEX":5`),
		"missing":            change(`"index":5,`, ``),
		"index 0":            change(`"index":5`, `"index":0`),
		"index 256":          change(`"index":5`, `"index":256`),
		"negative index":     change(`"index":5`, `"index":-1`),
		"half an index":      change(`"index":5`, `"index":1.5`),
		"incarnation 0":      change(`"incarnation":3`, `"incarnation":0`),
		"huge incarnation":   change(`"incarnation":3`, `"incarnation":18446744073709551616`),
		"null":               change(`"incarnation":3`, `"incarnation":null`),
		"no base64":          change(`"set":"B`, `"set":"!`),
		"empty set":          change(`"set":"BAAAAAAAAAAAAAAAAAAAAA=="`, `"set":""`),
		"zero set":           change(`"set":"BA`, `"set":"AA`),
		"trailing":           good + `{}`,
		"trailing bracket":   good + `]`,
		"an array around it": `[` + good + `]`,
		"nested":             change(`"index":5`, `"index":[[[[[5]]]]]`),
		"short share":        change(`Bwc=`, `BwcH`),
		"empty":              ``,
		"null body":          `null`,
		"a string":           `"cluster"`,
		"unterminated":       good[:len(good)-1],
	} {
		if slot, share, err := parseShareRequest([]byte(body), placeRequestFields); err == nil {
			t.Errorf("%s: accepted as %+v %x", name, slot, share)
		}
	}
	zero := string(encodePlaceRequest(someSlot, make([]byte, 32), PeerAllowlist{}))
	if _, _, err := parseShareRequest([]byte(zero), placeRequestFields); err == nil {
		t.Error("a share of zeros was accepted")
	}
}

// Parser errors must not quote their input.
func TestParserErrorsQuoteNothing(t *testing.T) {
	t.Parallel()
	for _, body := range []string{`{"shard":"CANARY"}`, `{"shard":[CANARY]}`, `CANARY`, `{"share":CANARY}`} {
		_, e1 := parseSpikeShare([]byte(body))
		_, _, e2 := parseShareRequest([]byte(body), placeRequestFields)
		e3 := parseEmptyRequest([]byte(body), true)
		for _, err := range []error{e1, e2, e3} {
			if err != nil && strings.Contains(err.Error(), "CANARY") {
				t.Errorf("%s: %v", body, err)
			}
		}
	}
}

func TestShareStoreRemembersRetiredSets(t *testing.T) {
	t.Parallel()
	v := newShareStore([16]byte{})
	if err := v.placeShare("", someSlot, bytes.Repeat([]byte{1}, 32), PeerAllowlist{}); err != nil {
		t.Fatal(err)
	}
	v.storeSpikeShare(bytes.Repeat([]byte{2}, 32))
	v.wipe()
	if len(v.list()) != 0 || v.withSpikeShare("", func([]byte) {}) {
		t.Error("a share survived the wipe")
	}
	for i := range 3 * maxRetiredShareSets { // one set after another, as with many rekeys
		s := someSlot
		s.Set = [16]byte{1, byte(i), byte(i >> 8)}
		if err := v.placeShare("", s, bytes.Repeat([]byte{1}, 32), PeerAllowlist{}); err != nil {
			t.Fatal(err)
		}
		if err := v.activateShare("", s.Cluster, s.Set, 0, PeerAllowlist{}); err != nil {
			t.Fatal(err)
		}
	}
	if len(v.shares) != 1 || len(v.retiredShareSetIDs) != maxRetiredShareSets {
		t.Errorf("%d shares, %d retired", len(v.shares), len(v.retiredShareSetIDs))
	}
}

func FuzzRequests(f *testing.F) {
	f.Add(encodePlaceRequest(someSlot, bytes.Repeat([]byte{7}, 32), PeerAllowlist{}))
	f.Add([]byte(`{"shard":[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31,32]}`))
	f.Add([]byte(`{"a":{"b":[1,{"c":null}]},"A":1}`))
	f.Add([]byte(`{}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		if slot, share, err := parseShareRequest(b, placeRequestFields); err == nil {
			again, back, err := parseShareRequest(encodePlaceRequest(slot, share, PeerAllowlist{}), placeRequestFields)
			if err != nil || again != slot || !bytes.Equal(back, share) {
				t.Fatal("what was accepted does not survive a round trip", err)
			}
		}
		if share, err := parseSpikeShare(b); err == nil {
			back, err := parseSpikeShare(bytes.Replace(appendSpikeShareResponse(nil, share), []byte(`"Err":""`),
				[]byte(`"x":""`), 1))
			if err != nil || !bytes.Equal(back, share) {
				t.Fatal("a contribution does not survive a round trip", err)
			}
		}
		if err := parseEmptyRequest(b, false); err == nil && !json.Valid(b) {
			t.Fatal("accepted what is not JSON")
		}
	})
}

func FuzzTrust(f *testing.F) {
	td := spiffeid.RequireTrustDomainFromString("spike.ist")
	trust := TrustPolicy{NexusDomains: []spiffeid.TrustDomain{td}, BootstrapDomains: []spiffeid.TrustDomain{td}}
	for _, seed := range []string{
		"/spike/nexus", "/spike/nexus/a", "/spike/nexus/a/b", "/spike/nexusx", "/spike/bootstrap/a/b", "",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, path string) {
		id, err := spiffeid.FromPath(td, path)
		if err != nil {
			return
		}
		segments := strings.Split(path, "/")
		role := strings.Join(segments[:min(len(segments), 3)], "/")
		want := role == "/spike/nexus" && len(segments) <= 4 || role == "/spike/bootstrap"
		if got := trust.authorize(id) == nil; got != want {
			t.Fatalf("%q: admitted %v", path, got)
		}
	})
}

func FuzzProveRequest(f *testing.F) {
	w := shareRefToJSON(someSlot)
	w.Nonce = bytes.Repeat([]byte{9}, nonceSize)
	f.Add(mustJSON(w))
	f.Add(encodePlaceRequest(someSlot, bytes.Repeat([]byte{7}, 32), PeerAllowlist{}))
	f.Add([]byte(`{}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		slot, nonce, err := parseShareRequest(b, proveRequestFields)
		if err != nil {
			return
		}
		w := shareRefToJSON(slot)
		w.Nonce = nonce
		again, back, err := parseShareRequest(mustJSON(w), proveRequestFields)
		if err != nil || again != slot || !bytes.Equal(back, nonce) || len(nonce) != nonceSize {
			t.Fatal("what was accepted does not survive a round trip", err)
		}
	})
}

// The client must survive any answer of a Keeper, because Keepers may lie.
func FuzzAnswers(f *testing.F) {
	f.Add(encodeProofResponse([32]byte{1}))
	f.Add(encodeStatusResponse(Status{
		Version:    "v1",
		StartedAt:  time.Unix(1, 0).UTC(),
		HeldShares: []HeldShare{{someSlot, true, []string{"a", "b"}}},
		Callers: []CallerStats{
			{Peer: "spiffe://spike.ist/spike/nexus/n", Op: "fetch", Count: 3, Refused: 1, Last: time.Unix(2, 0).UTC()},
		},
	}))
	f.Add([]byte(`{"slots":[{}]}`))
	f.Add([]byte(`{"started":"2000-01-01T00:00:00+24:00"}`))
	f.Add([]byte(`{"askers":[{"last":"2000-01-01T00:00:00+24:00"}]}`))
	f.Add([]byte("{\"version\":\"\\u001b[2J\"}"))
	f.Fuzz(func(t *testing.T, b []byte) {
		if proof, err := parseShareProof(b); err == nil {
			if again, err := parseShareProof(encodeProofResponse(proof)); err != nil || again != proof {
				t.Fatal("a proof does not survive a round trip", err)
			}
		}
		s, err := parseStatus(b)
		if err != nil {
			return
		}
		if len(s.HeldShares) > maxHeldShares || len(s.Callers) > maxTrackedCallers || len(s.Version) > 256 {
			t.Fatal("an answer without bounds")
		}
		for _, a := range append(s.Callers, CallerStats{Peer: s.Version}) {
			if strings.ContainsAny(a.Peer+a.Op, "\x00\x07\x1b\n\r\t") {
				t.Fatalf("%+q could do something to a terminal", a.Peer+a.Op)
			}
		}
		if _, err := parseStatus(encodeStatusResponse(s)); err != nil {
			t.Fatal("a status does not survive a round trip", err)
		}
	})
}

func TestProveRequestIsStrict(t *testing.T) {
	t.Parallel()
	w := shareRefToJSON(someSlot)
	for n, want := range map[int]bool{32: true, 31: false, 33: false, 0: false} {
		w.Nonce = bytes.Repeat([]byte{1}, n)
		if _, _, err := parseShareRequest(mustJSON(w), proveRequestFields); (err == nil) != want {
			t.Errorf("a nonce of %d bytes: %v", n, err)
		}
	}
	w.Nonce = bytes.Repeat([]byte{1}, 32)
	w.Share = bytes.Repeat([]byte{1}, 32)
	if _, _, err := parseShareRequest(mustJSON(w), proveRequestFields); err == nil {
		t.Error("a share in a challenge was accepted")
	}
	if _, _, err := parseShareRequest(mustJSON(w), placeRequestFields); err == nil {
		t.Error("a nonce beside a share was accepted")
	}
}

// A request to activate names a whole slot, a log index and a possible roster.
func TestSettleRequestIsStrict(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*shareRefJSON){
		"":                       func(*shareRefJSON) {},
		"short cluster":          func(w *shareRefJSON) { w.Cluster = w.Cluster[:15] },
		"zero cluster":           func(w *shareRefJSON) { clear(w.Cluster) },
		"short set":              func(w *shareRefJSON) { w.Set = w.Set[:15] },
		"zero set":               func(w *shareRefJSON) { clear(w.Set) },
		"incarnation 0":          func(w *shareRefJSON) { w.Incarnation = 0 },
		"no log index":           func(w *shareRefJSON) { w.StateIndex = 0 },
		"no roster":              func(w *shareRefJSON) { w.PeerAllowlist = nil },
		"only an incarnation":    func(w *shareRefJSON) { w.PeerAllowlist = &PeerAllowlist{Incarnation: 1} },
		"only an index":          func(w *shareRefJSON) { w.PeerAllowlist = &PeerAllowlist{LogIndex: 1} },
		"members, incarnation 0": func(w *shareRefJSON) { w.PeerAllowlist.Incarnation = 0 },
		"members, index 0":       func(w *shareRefJSON) { w.PeerAllowlist.LogIndex = 0 },
		"too many members":       func(w *shareRefJSON) { w.PeerAllowlist.IDs = append(w.PeerAllowlist.IDs, "n") },
		"long id":                func(w *shareRefJSON) { w.PeerAllowlist.IDs[0] += "n" },
		"id with a slash":        func(w *shareRefJSON) { w.PeerAllowlist.IDs[0] = "a/b" },
	} {
		w := shareRefToJSON(seal.ShareRef{Cluster: someSlot.Cluster, Set: someSlot.Set})
		w.StateIndex, w.PeerAllowlist = 1, &PeerAllowlist{
			IDs:         slices.Repeat([]string{strings.Repeat("n", 64)}, maxAllowlistPeers),
			Incarnation: 1,
			LogIndex:    1,
		}
		change(&w)
		if _, _, _, err := parseActivateRequest(mustJSON(w)); (err == nil) != (name == "") {
			t.Errorf("%q: %v", name, err)
		}
	}
	if _, _, _, err := parsePlaceShareRequest(encodePlaceRequest(someSlot, bytes.Repeat([]byte{7}, 32),
		PeerAllowlist{LogIndex: 1})); err == nil {
		t.Error("a share with an impossible roster was accepted")
	}
}

func TestStatusIsBoundedAndPrintable(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*Status){
		"":                    func(*Status) {},
		"long version":        func(s *Status) { s.Version += "x" },
		"too many slots":      func(s *Status) { s.HeldShares = append(s.HeldShares, s.HeldShares[0]) },
		"too many askers":     func(s *Status) { s.Callers = make([]CallerStats, maxTrackedCallers+1) },
		"control in a member": func(s *Status) { s.HeldShares[0].AllowedPeerIDs = []string{"\x1b"} },
		"impossible slot":     func(s *Status) { s.HeldShares[0].ShareIndex++ },
		"space in a peer":     func(s *Status) { s.Callers = []CallerStats{{Peer: " "}} },
		"control in an op":    func(s *Status) { s.Callers = []CallerStats{{Op: "\x7f"}} },
	} {
		s := Status{
			Version:    strings.Repeat("!~", 128),
			HeldShares: slices.Repeat([]HeldShare{{ShareRef: someSlot}}, 1+maxPendingShares),
		}
		s.HeldShares[0].Current, s.HeldShares[0].ShareIndex = true, seal.MaxShares
		change(&s)
		if got, err := parseStatus(encodeStatusResponse(s)); (err == nil) != (name == "") ||
			err == nil && !reflect.DeepEqual(got.HeldShares, s.HeldShares) {
			t.Errorf("%q: %v, %v", name, got.HeldShares, err)
		}
	}
}

func TestRequestIsOneShallowObject(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]bool{
		`{"a":[[[1]]]}`: true, `{"a":[[[[1]]]]}`: false,
		`{"a":{"a":"a"}}`: true, `{"a":{"b":1,"B":1}}`: false,
		`{"a":["b","b","b"]}`: true, `{"a":[],"a":1}`: false,
		`{"a":1e999}`: true, `{}{}`: false, `[]`: false, `1`: false, `{`: false,
	} {
		if err := parseEmptyRequest([]byte(body), false); (err == nil) != want {
			t.Errorf("%s: %v", body, err)
		}
	}
}
