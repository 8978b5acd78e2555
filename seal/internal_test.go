package seal

import (
	"bytes"
	"encoding/hex"
	"errors"
	"io"
	"log/slog"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cloudflare/circl/group"
	"github.com/cloudflare/circl/secretsharing"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

func drawPoints(shares []*locked.Buffer, order []int) []indexedShare {
	points := make([]indexedShare, len(order))
	for i, at := range order {
		points[i] = indexedShare{at + 1, shares[at].Bytes()}
	}
	return points
}

func TestAnyThresholdRecoversAndFewerDoNot(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(1, 12).Draw(t, "n")
		k := rapid.IntRange(1, n).Draw(t, "t")
		root := newRootKey()
		defer root.Destroy()
		set := newID()
		shares, err := splitRootKey(root.Bytes(), set, n, k)
		if err != nil {
			t.Fatal(err)
		}
		defer destroyAll(shares)
		again, err := splitRootKey(root.Bytes(), set, n, k)
		if err != nil {
			t.Fatal(err)
		}
		defer destroyAll(again)
		for i := range shares {
			if !bytes.Equal(shares[i].Bytes(), again[i].Bytes()) {
				t.Fatal("the same root key and set gave two different shares")
			}
		}
		order := rapid.Permutation(indexes(n)).Draw(t, "order")
		got, err := combineShares(drawPoints(shares, order[:k]))
		if err != nil || !bytes.Equal(got.Bytes(), root.Bytes()) {
			t.Fatal("a threshold of shares did not recover the root key", err)
		}
		got.Destroy()
		if k > 1 {
			few, err := combineShares(drawPoints(shares, order[:k-1]))
			if err != nil {
				t.Fatal(err)
			}
			if bytes.Equal(few.Bytes(), root.Bytes()) {
				t.Fatal("fewer shares than the threshold recovered the root key")
			}
			few.Destroy()
		}
		// SPIKE's own arithmetic gives the same result. The threshold of circl is one lower than
		// ours.
		var theirs []secretsharing.Share
		for _, at := range order {
			value := group.P256.NewScalar()
			if err := value.UnmarshalBinary(shares[at].Bytes()); err != nil {
				t.Fatal(err)
			}
			theirs = append(theirs, secretsharing.Share{
				ID:    group.P256.NewScalar().SetUint64(uint64(at + 1)),
				Value: value,
			})
		}
		secret, err := secretsharing.Recover(uint(k-1), theirs)
		if err != nil {
			t.Fatal(err)
		}
		if b, _ := secret.MarshalBinary(); !bytes.Equal(b, root.Bytes()) {
			t.Fatal("circl recovers another root key")
		}
		// A fingerprint matches one share, at one index, of one set.
		f := ShareSet{ID: set, ShareCount: n, Threshold: k}
		for i, s := range shares {
			f.ShareFingerprints = append(f.ShareFingerprints, shareFingerprint(set, i+1, s.Bytes()))
		}
		at := order[0]
		bit := rapid.IntRange(0, 255).Draw(t, "bit")
		flipped := bytes.Clone(shares[at].Bytes())
		flipped[bit/8] ^= 1 << (bit % 8)
		other := f
		other.ID = newID()
		switch {
		case !f.matchesShare(at+1, shares[at].Bytes()):
			t.Fatal("a share does not fit its fingerprint")
		case f.matchesShare(at+1, flipped), other.matchesShare(at+1, shares[at].Bytes()),
			f.matchesShare(0, shares[at].Bytes()),
			f.matchesShare(n+1, shares[at].Bytes()), f.matchesShare(at+1, nil),
			n > 1 && k > 1 && f.matchesShare(order[1]+1, shares[at].Bytes()):
			t.Fatal("a wrong share fits")
		case !f.matchesRootKey(root.Bytes()):
			t.Fatal("the set is not made from its root key")
		}
		f.ShareFingerprints[at][0] ^= 1
		if f.matchesRootKey(root.Bytes()) {
			t.Fatal("an altered set is made from the root key")
		}
	})
}

func indexes(n int) []int {
	out := make([]int, n)
	for i := range out {
		out[i] = i
	}
	return out
}

func TestJoinRefusesWhatWouldPanic(t *testing.T) {
	t.Parallel()
	root := newRootKey()
	shares, err := splitRootKey(root.Bytes(), newID(), 3, 2)
	if err != nil {
		t.Fatal(err)
	}
	s := shares[0].Bytes()
	tooBig := bytes.Repeat([]byte{0xff}, 32)
	for name, points := range map[string][]indexedShare{
		"twice":        {{1, s}, {1, s}},
		"index 0":      {{0, s}, {1, s}},
		"negative":     {{-1, s}, {1, s}},
		"index 256":    {{256, s}, {1, s}},
		"none":         {},
		"no scalar":    {{1, tooBig}, {2, s}},
		"short":        {{1, s[:31]}, {2, s}},
		"empty share":  {{1, nil}, {2, s}},
		"longer share": {{1, append(bytes.Clone(s), 0)}, {2, s}},
	} {
		if _, err := combineShares(points); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}

func quietSeal(c Config) *Seal {
	c.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
	return New(c)
}

// unsealedFor returns a Seal with new keys, without Keepers.
func unsealedFor(t testing.TB, c Config) *Seal {
	t.Helper()
	s := quietSeal(c)
	root := newRootKey()
	cluster, set := ClusterRef{ID: newID(), Incarnation: 1}, ShareSet{ID: newID(), ShareCount: 1, Threshold: 1}
	ring, err := sealKeyring(root.Bytes(), cluster, set.ID, newKeyring(time.Now()))
	if err != nil {
		t.Fatal(err)
	}
	k, err := newUnsealedKeys(root, State{
		Cluster:           cluster,
		CommittedShareSet: &set,
		EncryptedKeyring:  ring,
	}, s.cfg.maxEncryptionsPerProcessID)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.installKeys(k, 0); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.DropKeys)
	return s
}

func TestProcessIDIsReplacedAtEncryptionLimit(t *testing.T) {
	t.Parallel()
	s := unsealedFor(t, Config{maxEncryptionsPerProcessID: 10})
	processes := make(map[string]int)
	var blobs [][]byte
	for range 35 {
		b, err := s.Encrypt(PurposeData, AAD{}, []byte("x"))
		if err != nil {
			t.Fatal(err)
		}
		processes[string(b[1+epochIDSize:ciphertextHeaderSize])]++
		blobs = append(blobs, b)
	}
	if len(processes) != 4 {
		t.Errorf("%d process ids for 35 encryptions of 10 each", len(processes))
	}
	for p, n := range processes {
		if n > 10 {
			t.Errorf("%x was used %d times", p, n)
		}
	}
	for _, b := range blobs {
		if _, err := s.Decrypt(PurposeData, AAD{}, b); err != nil {
			t.Fatal(err)
		}
	}
}

func TestCipherCacheIsBoundedAndUnpolluted(t *testing.T) {
	t.Parallel()
	s := unsealedFor(t, Config{maxEncryptionsPerProcessID: 1}) // each record has a new process id
	k := s.keys.Load()
	for range maxCachedCiphers + 50 {
		b, err := s.Encrypt(PurposeData, AAD{}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.Decrypt(PurposeData, AAD{}, b); err != nil {
			t.Fatal(err)
		}
		b[10] ^= 1 // process id that was never used
		if _, err := s.Decrypt(PurposeData, AAD{}, b); err != ErrDecrypt {
			t.Fatal(err)
		}
	}
	if n := len(k.decryptionCipherCache.entries); n != maxCachedCiphers {
		t.Errorf("%d cached ciphers", n)
	}
}

// HashPath remembers a bounded number of names, however many callers ask for. A remembered hash equals
// a computed one.
func TestHashCacheIsBounded(t *testing.T) {
	t.Parallel()
	s := unsealedFor(t, Config{})
	k := s.keys.Load()
	hash := func(name string) string {
		t.Helper()
		hashed, err := s.HashPath(name)
		if err != nil {
			t.Fatal(err)
		}
		return hashed
	}
	first := hash("first")
	for i := range maxPathCacheEntries + 50 {
		hash(strconv.Itoa(i))
	}
	hash(strings.Repeat("x", maxCachedPathLen+1))
	size := 0
	for name := range k.pathHashCache.entries {
		size += len(name)
	}
	if n := len(k.pathHashCache.entries); n != maxPathCacheEntries || size > maxPathCacheEntries*len("12345") {
		t.Errorf("%d names with %d bytes are kept", n, size)
	}
	for _, name := range []string{"first", "first", "50", strconv.Itoa(maxPathCacheEntries)} {
		all, err := s.HashPaths(name)
		if err != nil || !slices.Equal(all, []string{hash(name)}) {
			t.Errorf("%s: %s, not %s: %v", name, hash(name), all, err)
		}
	}
	if hash("first") != first {
		t.Error("a name got another hash")
	}
}

// Keys are wiped when the last operation has ended, not earlier.
func TestKeysAreWipedAfterTheLastUse(t *testing.T) {
	t.Parallel()
	s := unsealedFor(t, Config{})
	k, err := s.acquireKeys()
	if err != nil {
		t.Fatal(err)
	}
	s.DropKeys()
	if bytes.Equal(k.rootKey.Bytes(), make([]byte, keySize)) {
		t.Fatal("wiped under a user")
	}
	k.release()
	if k.rootKey.Bytes() != nil || k.keyMemory.Bytes() != nil || k.retain() {
		t.Fatal("key memory survived its last user")
	}
}

// After another peer has rotated the keyring, an unsealed process follows with its root key. Older
// records still decrypt, and new ones use the new epoch.
func TestFollowsARotatedKeyring(t *testing.T) {
	t.Parallel()
	s := quietSeal(Config{})
	defer s.DropKeys()
	root := newRootKey()
	secret := bytes.Clone(root.Bytes())
	st := State{Cluster: ClusterRef{ID: newID(), Incarnation: 1}, CommittedShareSet: &ShareSet{
		ID:                newID(),
		ShareCount:        1,
		Threshold:         1,
		ShareFingerprints: make([][32]byte, 1),
		KeeperNames:       []string{"none that could be asked"},
	}}
	ring := newKeyring(time.Now())
	wrap := func() []byte {
		sealed, err := sealKeyring(secret, st.Cluster, st.CommittedShareSet.ID, ring)
		if err != nil {
			t.Fatal(err)
		}
		return sealed
	}
	st.EncryptedKeyring = wrap()
	k, err := newUnsealedKeys(root, st, maxEncryptionsPerProcessID)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.installKeys(k, 0); err != nil {
		t.Fatal(err)
	}
	old, err := s.Encrypt(PurposeData, AAD{}, []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	token, oldKey, _ := s.LookupToken("k", "n")

	next := newKeyring(time.Now())
	for i, r := range ring.Rings {
		r.Epochs = append(next.Rings[i].Epochs, r.Epochs...)
	}
	good := st
	good.EncryptedKeyring = wrap()
	bad := good
	bad.EncryptedKeyring = append(bytes.Clone(good.EncryptedKeyring), 0)
	if err := s.ReloadKeyring(bad); !errors.Is(err, ErrKeyringDecrypt) || s.IsSealed() {
		t.Fatalf("a bad keyring: %v, sealed %v", err, s.IsSealed())
	}
	for range 2 {
		if err := s.ReloadKeyring(good); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.Unseal(t.Context(), good, nil); err != nil { // no Keeper is asked
		t.Fatal(err)
	}
	if got, err := s.Decrypt(PurposeData, AAD{}, old); err != nil || string(got) != "x" {
		t.Fatal(got, err)
	}
	fresh, err := s.Encrypt(PurposeData, AAD{}, nil)
	if err != nil || bytes.Equal(CiphertextEpochID(fresh), CiphertextEpochID(old)) {
		t.Fatal("the new epoch is not used", err)
	}
	if id, err := s.CurrentEpochID(PurposeData); err != nil || !bytes.Equal(id, CiphertextEpochID(fresh)) {
		t.Fatal(id, err)
	}
	newToken, newKey, _ := s.LookupToken("k", "n")
	if newToken == token || bytes.Equal(newKey, oldKey) {
		t.Fatal("the new path key is not used")
	}
	if back, err := s.LookupTokenWithKey(oldKey, "k", "n"); err != nil || back != token {
		t.Fatal("the old path key is lost", err)
	}
}

func TestKeyringIsStrict(t *testing.T) {
	t.Parallel()
	ring := newKeyring(time.Now())
	good, err := encodeKeyring(ring)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := decodeKeyring(good); err != nil {
		t.Fatal(err)
	}
	short := newKeyring(time.Now())
	short.Rings = short.Rings[1:]
	twice := newKeyring(time.Now())
	twice.Rings[1].Epochs[0].Id = twice.Rings[0].Epochs[0].Id
	weak := newKeyring(time.Now())
	weak.Rings[1].Epochs[0].Key = weak.Rings[1].Epochs[0].Key[:16]
	bare := newKeyring(time.Now())
	bare.Rings[1].Epochs = nil
	encode := func(ring *sealpb.Keyring) []byte {
		b, err := encodeKeyring(ring)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	for name, b := range map[string][]byte{
		"a purpose is missing": encode(short),
		"an id twice":          encode(twice),
		"a short key":          encode(weak),
		"no epoch":             encode(bare),
		"an unknown field":     append(bytes.Clone(good), 0x78, 1),
		"rubbish":              []byte("rubbish"),
		"empty":                nil,
		"cut":                  good[:len(good)-1],
	} {
		if _, err := decodeKeyring(b); !errors.Is(err, ErrKeyringDecrypt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func FuzzKeyring(f *testing.F) {
	good, err := encodeKeyring(newKeyring(time.Unix(1, 0)))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(good)
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		ring, err := decodeKeyring(b)
		if err != nil {
			return
		}
		again, err := encodeKeyring(ring)
		if err != nil || !bytes.Equal(again, b) {
			t.Fatal("what was accepted encodes differently", err)
		}
	})
}

func FuzzSealedKeyring(f *testing.F) {
	root := newRootKey()
	c, set := ClusterRef{Incarnation: 1}, newID()
	good, err := sealKeyring(root.Bytes(), c, set, newKeyring(time.Unix(1, 0)))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(good)
	f.Add(good[:40])
	f.Fuzz(func(t *testing.T, b []byte) {
		if _, err := openKeyring(root.Bytes(), c, set, b); err == nil && !bytes.Equal(b, good) {
			t.Fatal("a forged keyring opened")
		}
	})
}

func FuzzRecord(f *testing.F) {
	s := unsealedFor(f, Config{})
	good, err := s.Encrypt(PurposeData, AAD{RecordKind: "k"}, []byte("x"))
	if err != nil {
		f.Fatal(err)
	}
	nonce, ct, err := s.EncryptDetachedNonce([]byte("x"))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(good, nonce[:])
	f.Add(ct, nonce[:])
	f.Fuzz(func(t *testing.T, b, n []byte) {
		if _, err := s.Decrypt(PurposeData, AAD{RecordKind: "k"}, b); err == nil && !bytes.Equal(b, good) {
			t.Fatal("a forged record opened")
		}
		if _, err := s.DecryptDetachedNonce(n, b); err == nil && !(bytes.Equal(b, ct) && bytes.Equal(n, nonce[:])) {
			t.Fatal("a forged wire ciphertext opened")
		}
		CiphertextEpochID(b)
	})
}

func FuzzJoin(f *testing.F) {
	f.Add(bytes.Repeat([]byte{1}, 33*3))
	f.Fuzz(func(t *testing.T, b []byte) {
		var points []indexedShare
		for len(b) >= 33 && len(points) < 20 {
			points = append(points, indexedShare{int(b[0]), b[1:33]})
			b = b[33:]
		}
		if root, err := combineShares(points); err == nil {
			if new(big.Int).SetBytes(root.Bytes()).BitLen() > 256 {
				t.Fatal("impossible root key")
			}
			root.Destroy()
		}
	})
}

// archivedKeyring is the plaintext of a keyring with an archived data key. Its encoding must never
// change.
func archivedKeyring() *sealpb.Keyring {
	ring := &sealpb.Keyring{}
	for i, p := range keyPurposes {
		ring.Rings = append(ring.Rings, &sealpb.Ring{Purpose: string(p), Epochs: []*sealpb.Epoch{
			{
				Id:              bytes.Repeat([]byte{byte(i + 1)}, epochIDSize),
				Key:             bytes.Repeat([]byte{byte(0x10 + i)}, keySize),
				CreatedUnixNano: int64(1000 + i),
			},
		}})
	}
	ring.Archived = []*sealpb.Ring{{Purpose: string(PurposeData), Epochs: []*sealpb.Epoch{
		{Id: bytes.Repeat([]byte{0xa1}, epochIDSize), Key: bytes.Repeat([]byte{0xa2}, keySize), CreatedUnixNano: 7},
	}}}
	return ring
}

const archivedKeyringSum = "ba234363be951204e6f1034f0cc1039678281aa961f4e863a7e904045f9537ed"

func TestKeyringWithArchivedKeys(t *testing.T) {
	t.Parallel()
	plain, err := encodeKeyring(archivedKeyring())
	if err != nil {
		t.Fatal(err)
	}
	if got := hex.EncodeToString(sha256Sum(plain)); got != archivedKeyringSum {
		t.Errorf("the encoding changed: %s", got)
	}
	if _, err := decodeKeyring(bytes.Clone(plain)); err != nil {
		t.Fatal(err)
	}
	for name, edit := range map[string]func(*sealpb.Keyring){
		"an archived key twice": func(r *sealpb.Keyring) {
			r.Archived[0].Epochs = append(r.Archived[0].Epochs, r.Archived[0].Epochs[0])
		},
		"live and archived":      func(r *sealpb.Keyring) { r.Archived[0].Epochs[0].Id = r.Rings[3].Epochs[0].Id },
		"a purpose without keys": func(r *sealpb.Keyring) { r.Archived[0].Epochs = nil },
		"a short archived key":   func(r *sealpb.Keyring) { r.Archived[0].Epochs[0].Key = []byte("short") },
		"archived purposes twice": func(r *sealpb.Keyring) {
			r.Archived = append(r.Archived, archivedKeyring().Archived...)
		},
	} {
		ring := archivedKeyring()
		edit(ring)
		plain, err := encodeKeyring(ring)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := decodeKeyring(plain); !errors.Is(err, ErrKeyringDecrypt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The previous keys are wiped when no operation can need them any more.
func TestPreviousKeysStayBriefly(t *testing.T) {
	t.Parallel()
	s := quietSeal(Config{previousKeysTTL: time.Hour})
	defer s.DropKeys()
	st := State{Cluster: ClusterRef{ID: newID(), Incarnation: 1}, CommittedShareSet: &ShareSet{ID: newID()}}
	make := func() *unsealedKeys {
		root := newRootKey()
		sealed, err := sealKeyring(root.Bytes(), st.Cluster, st.CommittedShareSet.ID, newKeyring(time.Now()))
		if err != nil {
			t.Fatal(err)
		}
		st.EncryptedKeyring = sealed
		k, err := newUnsealedKeys(root, st, maxEncryptionsPerProcessID)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.installKeys(k, 0); err != nil {
			t.Fatal(err)
		}
		return k
	}
	first := make()
	old, err := s.Encrypt(PurposeData, AAD{}, []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	second := make()
	if _, err := s.Decrypt(PurposeData, AAD{}, old); err != nil {
		t.Fatal(err)
	}
	second.releasePreviousKeys()
	if _, err := s.Decrypt(PurposeData, AAD{}, old); !errors.Is(err, ErrDecrypt) || first.rootKey.Bytes() != nil {
		t.Fatal("the previous keys are still there: ", err)
	}
	third := make()
	s.DropKeys()
	if second.rootKey.Bytes() != nil || third.rootKey.Bytes() != nil {
		t.Fatal("previous keys outlive a lock")
	}
}
