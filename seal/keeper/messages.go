package keeper

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Routes, all with POST. The first two are SPIKE's. The protocol says "settle" for ActivateShare, and "holds" for
// ListShares.
const (
	routeSpikeStoreShare = "/v1/store/contribute"
	routeSpikeFetchShare = "/v1/store/shard"
	routePlaceShare      = "/v1/keeper/place"
	routeFetchShare      = "/v1/keeper/fetch"
	routeActivateShare   = "/v1/keeper/settle"
	routeListShares      = "/v1/keeper/holds"
	routeProveShare      = "/v1/keeper/prove"
	routeStatus          = "/v1/keeper/status"
)

// operationNameByRoute has a name for people for each route.
var operationNameByRoute = map[string]string{
	routeSpikeStoreShare: "contribute",
	routeSpikeFetchShare: "shard",
	routePlaceShare:      "place",
	routeFetchShare:      "fetch",
	routeActivateShare:   "settle",
	routeListShares:      "holds",
	routeProveShare:      "prove",
	routeStatus:          "status",
}

const (
	// maxRequestBytes bounds a request. The longest valid one has the largest roster.
	maxRequestBytes = 32 << 10
	nonceSize       = 32
	// maxJSONDepth bounds nesting. The deepest valid request has an array in an object.
	maxJSONDepth = 4
)

// Codes in the "err" field of an answer. The first two are SPIKE's.
const (
	codeBadRequest     = "api_bad_request"
	codeUnauthorized   = "access_unauthorized"
	codeNoShare        = "keeper_no_share"
	codeOtherShareSet  = "keeper_other_set"
	codeOtherCluster   = "keeper_foreign_cluster"
	codeStaleRequest   = "keeper_stale"
	codePeerNotAllowed = "keeper_not_a_member"
	codeThrottled      = "keeper_too_many_requests"
	codeSVIDExpired    = "keeper_svid_ended"
)

// errBadResponse does not wrap its cause, which could quote a share.
var errBadResponse = errors.New("keeper: cannot decode the Keeper's response; check that the versions match")

// errBadRequest does not describe the content, which may be a share.
var errBadRequest = errors.New("keeper: bad request")

// shareRefJSON is the JSON form of a slot on our routes. A []byte is base64 in JSON.
type shareRefJSON struct {
	Cluster     []byte `json:"cluster"`
	Incarnation uint64 `json:"incarnation"`
	Set         []byte `json:"set"`
	ShareIndex  int    `json:"index,omitempty"`
	Share       []byte `json:"share,omitempty"`
	Nonce       []byte `json:"nonce,omitempty"`
	StateIndex  uint64 `json:"as_of,omitempty"`
	Current     bool   `json:"current,omitempty"`
	// PeerAllowlist of the cluster; in requests that change what the Keeper holds, and in a status.
	PeerAllowlist *PeerAllowlist `json:"members,omitempty"`
}

func shareRefToJSON(s seal.ShareRef) shareRefJSON {
	return shareRefJSON{
		Cluster:     s.Cluster.ID[:],
		Incarnation: s.Cluster.Incarnation,
		Set:         s.Set[:],
		ShareIndex:  s.ShareIndex,
	}
}

func (w shareRefJSON) shareRef() (s seal.ShareRef, err error) {
	if len(w.Cluster) != 16 || len(w.Set) != 16 || w.Incarnation == 0 {
		return s, errBadRequest
	}
	s = seal.ShareRef{
		Cluster:    seal.ClusterRef{ID: [16]byte(w.Cluster), Incarnation: w.Incarnation},
		Set:        [16]byte(w.Set),
		ShareIndex: w.ShareIndex,
	}
	if s.Cluster.ID == [16]byte{} || s.Set == [16]byte{} || s.ShareIndex < 0 || s.ShareIndex > seal.MaxShares {
		return s, errBadRequest
	}
	return s, nil
}

// Exact fields of each request on our routes. All must be present, and no others.
var (
	placeRequestFields    = []string{"cluster", "incarnation", "set", "index", "share", "members"}
	fetchRequestFields    = placeRequestFields[:4]
	activateRequestFields = []string{"cluster", "incarnation", "set", "as_of", "members"}
	proveRequestFields    = []string{"cluster", "incarnation", "set", "index", "nonce"}
)

// parseShareRequest parses a request on our routes strictly. payload is the share or the nonce, if the
// request has one. The caller wipes it.
func parseShareRequest(body []byte, fields []string) (ref seal.ShareRef, payload []byte, err error) {
	erase.Do(func() { ref, payload, err = parseShareRequestWithoutErasure(body, fields) })
	return ref, payload, err
}

func parseShareRequestWithoutErasure(body []byte, fields []string) (ref seal.ShareRef, payload []byte, err error) {
	keys, err := checkJSONObject(body)
	if err != nil {
		return ref, nil, err
	}
	slices.Sort(keys)
	if want := slices.Sorted(slices.Values(fields)); !slices.Equal(keys, want) {
		return ref, nil, errBadRequest
	}
	var w shareRefJSON
	if err := json.Unmarshal(body, &w); err != nil {
		locked.Wipe(w.Share)
		return ref, nil, errBadRequest
	}
	ref, err = w.shareRef()
	if slices.Contains(fields, "index") && ref.ShareIndex == 0 {
		err = errBadRequest
	}
	payload = w.Share
	switch {
	case slices.Contains(fields, "share") && !isValidShare(w.Share):
		err = errBadRequest
	case slices.Contains(fields, "nonce"):
		if payload = w.Nonce; len(w.Nonce) != nonceSize {
			err = errBadRequest
		}
	}
	if err != nil {
		locked.Wipe(w.Share)
		return seal.ShareRef{}, nil, err
	}
	return ref, payload, nil
}

// parsePlaceShareRequest parses a request to place a share. The caller wipes the share.
func parsePlaceShareRequest(body []byte) (ref seal.ShareRef, share []byte, members PeerAllowlist, err error) {
	if ref, share, err = parseShareRequest(body, placeRequestFields); err != nil {
		return ref, nil, members, err
	}
	if members, err = parsePeerAllowlist(body); err != nil {
		locked.Wipe(share)
		return seal.ShareRef{}, nil, members, err
	}
	return ref, share, members, nil
}

// parseActivateRequest parses a request to activate a set. asOf is the log index of the state that shows the
// set as committed; it is never 0.
func parseActivateRequest(body []byte) (ref seal.ShareRef, stateIndex uint64, members PeerAllowlist, err error) {
	if ref, _, err = parseShareRequest(body, activateRequestFields); err != nil {
		return ref, 0, members, err
	}
	var w struct {
		AsOf uint64 `json:"as_of"`
	}
	if json.Unmarshal(body, &w) != nil || w.AsOf == 0 {
		return seal.ShareRef{}, 0, members, errBadRequest
	}
	if members, err = parsePeerAllowlist(body); err != nil {
		return seal.ShareRef{}, 0, members, err
	}
	return ref, w.AsOf, members, nil
}

func parsePeerAllowlist(body []byte) (PeerAllowlist, error) {
	var w struct {
		Members *PeerAllowlist `json:"members"`
	}
	if json.Unmarshal(body, &w) != nil || w.Members == nil || !w.Members.isValid() {
		return PeerAllowlist{}, errBadRequest
	}
	return *w.Members, nil
}

// parseEmptyRequest accepts a JSON object. If strict is true, the object must be empty.
func parseEmptyRequest(body []byte, strict bool) error {
	keys, err := checkJSONObject(body)
	if err == nil && strict && len(keys) > 0 {
		return errBadRequest
	}
	return err
}

// parseSpikeShare parses SPIKE's {"shard":[32 numbers]}. It ignores other fields, as SPIKE's
// servers do.
func parseSpikeShare(body []byte) (share []byte, err error) {
	erase.Do(func() { share, err = parseSpikeShareWithoutErasure(body) })
	return share, err
}

func parseSpikeShareWithoutErasure(body []byte) ([]byte, error) {
	if _, err := checkJSONObject(body); err != nil {
		return nil, err
	}
	var w struct {
		Shard []int `json:"shard"`
	}
	defer func() { clear(w.Shard) }()
	if err := json.Unmarshal(body, &w); err != nil || len(w.Shard) != shareSize {
		return nil, errBadRequest
	}
	share := make([]byte, shareSize)
	for i, n := range w.Shard {
		if n < 0 || n > 255 {
			locked.Wipe(share)
			return nil, errBadRequest
		}
		share[i] = byte(n)
	}
	if !isValidShare(share) {
		return nil, errBadRequest
	}
	return share, nil
}

// isValidShare reports whether b can be a share. An all-zero share means "none" to SPIKE.
func isValidShare(b []byte) bool {
	return len(b) == shareSize && !bytes.Equal(b, make([]byte, shareSize))
}

// checkJSONObject checks that body is one JSON object, not nested too deeply, without duplicate names in
// any object. It returns the names at the top level. It compares names without case, as
// encoding/json does. Otherwise two readers could understand "shard" and "Shard" differently.
func checkJSONObject(body []byte) (topLevelKeys []string, err error) {
	d := json.NewDecoder(bytes.NewReader(body))
	d.UseNumber()
	type jsonLevel struct {
		isObject   bool
		expectsKey bool // the next token is a name
		seenKeys   map[string]bool
	}
	var stack []jsonLevel
	for first := true; first || len(stack) > 0; first = false {
		token, err := d.Token()
		if err != nil {
			return nil, errBadRequest
		}
		if name, ok := token.(string); ok && len(stack) > 0 && stack[len(stack)-1].expectsKey {
			at := &stack[len(stack)-1]
			folded := strings.ToLower(strings.ToUpper(name)) // encoding/json also takes U+017F for an s
			if at.seenKeys[folded] {
				return nil, errBadRequest
			}
			at.seenKeys[folded], at.expectsKey = true, false
			if len(stack) == 1 {
				topLevelKeys = append(topLevelKeys, name)
			}
			continue
		}
		delim, isDelim := token.(json.Delim)
		switch {
		case first && (!isDelim || delim != '{'):
			return nil, errBadRequest
		case isDelim && (delim == '{' || delim == '['):
			if len(stack) == maxJSONDepth {
				return nil, errBadRequest
			}
			stack = append(stack, jsonLevel{
				isObject:   delim == '{',
				expectsKey: delim == '{',
				seenKeys:   make(map[string]bool),
			})
			continue
		case isDelim:
			stack = stack[:len(stack)-1]
		}
		if len(stack) > 0 && stack[len(stack)-1].isObject {
			stack[len(stack)-1].expectsKey = true // after a value, a name or the end follows
		}
	}
	if _, err := d.Token(); err != io.EOF {
		return nil, errBadRequest
	}
	return topLevelKeys, nil
}

// Answers that carry a share are built by hand, in one buffer that the caller wipes.

// appendSpikeShareResponse returns SPIKE's form of a share: an array of numbers, and "Err" with a capital.
func appendSpikeShareResponse(b []byte, share []byte) []byte {
	b = append(b, `{"shard":[`...)
	for i, n := range share {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendUint(b, uint64(n), 10)
	}
	return append(b, `],"Err":""}`...)
}

// appendFetchResponse returns the form of a share on our routes.
func appendFetchResponse(b []byte, share []byte) []byte {
	erase.Do(func() {
		b = append(b, `{"share":"`...)
		b = base64.StdEncoding.AppendEncode(b, share)
		b = append(b, `"}`...)
	})
	return b
}

// encodeListSharesResponse returns a list of slots, without shares.
func encodeListSharesResponse(shares []HeldShare) []byte {
	return mustJSON(map[string][]shareRefJSON{"slots": heldSharesToJSON(shares)})
}

func heldSharesToJSON(shares []HeldShare) []shareRefJSON {
	list := make([]shareRefJSON, len(shares))
	for i, h := range shares {
		list[i] = shareRefToJSON(h.ShareRef)
		list[i].Current = h.Current
	}
	return list
}

func heldSharesFromJSON(list []shareRefJSON) ([]HeldShare, error) {
	slots := make([]HeldShare, len(list))
	for i, w := range list {
		slot, err := w.shareRef()
		if err != nil {
			return nil, err
		}
		slots[i] = HeldShare{ShareRef: slot, Current: w.Current}
		if w.PeerAllowlist != nil {
			if !areValidPeerIDs(w.PeerAllowlist.IDs) {
				return nil, errBadResponse
			}
			slots[i].AllowedPeerIDs = w.PeerAllowlist.IDs
		}
	}
	return slots, nil
}

// Status is the status that a Keeper reports to Nexus peers.
type Status struct {
	Version    string
	StartedAt  time.Time
	HeldShares []HeldShare
	Callers    []CallerStats // latest clients, the newest first; bounded
}

type statusJSON struct {
	Version    string         `json:"version"`
	Started    time.Time      `json:"started"`
	HeldShares []shareRefJSON `json:"slots"`
	Callers    []CallerStats  `json:"askers"`
}

func encodeStatusResponse(s Status) []byte {
	slots := heldSharesToJSON(s.HeldShares)
	for i, h := range s.HeldShares {
		if len(h.AllowedPeerIDs) > 0 {
			slots[i].PeerAllowlist = &PeerAllowlist{IDs: h.AllowedPeerIDs}
		}
	}
	return mustJSON(statusJSON{s.Version, s.StartedAt, slots, s.Callers})
}

// parseStatus parses a status. It ignores unknown fields, which a later release may add. Because a
// Keeper may lie, the status is bounded and printable on a terminal, and no right depends on it.
func parseStatus(b []byte) (Status, error) {
	var w statusJSON
	if err := json.Unmarshal(b, &w); err != nil || len(w.HeldShares) > maxHeldShares ||
		len(w.Callers) > maxTrackedCallers ||
		!isPrintable(w.Version) || !canEncodeTime(w.Started) {
		return Status{}, errBadResponse
	}
	for _, a := range w.Callers {
		if !isPrintable(a.Peer) || !isPrintable(a.Op) || !canEncodeTime(a.Last) {
			return Status{}, errBadResponse
		}
	}
	slots, err := heldSharesFromJSON(w.HeldShares)
	if err != nil {
		return Status{}, errBadResponse
	}
	return Status{w.Version, w.Started, slots, w.Callers}, nil
}

// isPrintable reports whether s is short and has only visible ASCII characters.
func isPrintable(s string) bool {
	return len(s) <= 256 && !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}

// canEncodeTime reports whether Go can write t as JSON. Go parses some times that it cannot write, such
// as those with the offset +24:00. A peer's list of Keepers would fail with such a time in it.
func canEncodeTime(t time.Time) bool {
	_, err := t.MarshalJSON()
	return err == nil
}

// maxHeldShares bounds the slots in an answer: one current, and the pending ones.
const maxHeldShares = 1 + maxPendingShares

// encodeProofResponse returns the answer to a challenge.
func encodeProofResponse(proof [32]byte) []byte {
	return mustJSON(map[string][]byte{"proof": proof[:]})
}

func parseShareProof(b []byte) (proof [32]byte, err error) {
	var w struct {
		Proof []byte `json:"proof"`
	}
	if err := json.Unmarshal(b, &w); err != nil || len(w.Proof) != len(proof) {
		return proof, errBadResponse
	}
	return [32]byte(w.Proof), nil
}

func mustJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic("keeper: failed to encode a response: " + err.Error())
	}
	return b
}

// encodePlaceRequest returns the body of a request that places a share.
func encodePlaceRequest(ref seal.ShareRef, share []byte, roster PeerAllowlist) []byte {
	members := mustJSON(roster)
	b := make([]byte, 0, 512+len(members))
	b = append(b, `{"cluster":"`...)
	b = base64.StdEncoding.AppendEncode(b, ref.Cluster.ID[:])
	b = append(b, `","incarnation":`...)
	b = strconv.AppendUint(b, ref.Cluster.Incarnation, 10)
	b = append(b, `,"set":"`...)
	b = base64.StdEncoding.AppendEncode(b, ref.Set[:])
	b = append(b, `","index":`...)
	b = strconv.AppendInt(b, int64(ref.ShareIndex), 10)
	b = append(b, `,"share":"`...)
	b = base64.StdEncoding.AppendEncode(b, share)
	b = append(b, `","members":`...)
	return append(append(b, members...), '}')
}

// errorToCode returns the HTTP status and the code for an error of the shareStore.
func errorToCode(err error) (status int, code string) {
	switch {
	case errors.Is(err, seal.ErrNoShare):
		return 404, codeNoShare
	case errors.Is(err, seal.ErrOtherShareSet):
		return 409, codeOtherShareSet
	case errors.Is(err, seal.ErrOtherCluster):
		return 409, codeOtherCluster
	case errors.Is(err, seal.ErrStaleRequest):
		return 409, codeStaleRequest
	case errors.Is(err, seal.ErrPeerNotAllowed):
		return 403, codePeerNotAllowed
	case errors.Is(err, seal.ErrThrottled):
		return 429, codeThrottled
	}
	return 400, codeBadRequest
}

var errOwnSVIDExpired = errors.New("keeper: the Keeper reports that this connection's SVID has expired")

// errorFromCode returns the error for an HTTP status and a code.
func errorFromCode(status int, code string) error {
	switch code {
	case codeNoShare:
		return seal.ErrNoShare
	case codeOtherShareSet:
		return seal.ErrOtherShareSet
	case codeOtherCluster:
		return seal.ErrOtherCluster
	case codeStaleRequest:
		return seal.ErrStaleRequest
	case codePeerNotAllowed:
		return seal.ErrPeerNotAllowed
	case codeThrottled:
		return seal.ErrThrottled
	case codeSVIDExpired:
		return errOwnSVIDExpired
	case codeUnauthorized:
		return errors.New("keeper: the Keeper does not authorize this identity for this route; " +
			"check its trust domains, and that this is a Nexus peer")
	}
	return fmt.Errorf("keeper: unexpected response from the Keeper: %d %.40q", status, code)
}
