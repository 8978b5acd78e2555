package seal_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal"
)

var aSecret = seal.AAD{RecordKind: "secret", LookupToken: []byte("token"), Version: 7}

func TestInitializeThenUnsealElsewhere(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 5, 3)
	sealed, err := w.first.Encrypt(seal.PurposeData, aSecret, []byte("hello"))
	if err != nil {
		t.Fatal(err)
	}
	other := seal.New(seal.Config{Logger: quiet})
	if !other.IsSealed() {
		t.Fatal("a new process is unsealed")
	}
	reports, err := other.Unseal(t.Context(), w.now(), w.all())
	if err != nil {
		t.Fatal(err, reports)
	}
	if got, err := other.Decrypt(seal.PurposeData, aSecret, sealed); err != nil || string(got) != "hello" {
		t.Fatalf("%q, %v", got, err)
	}
	one, id1, err1 := w.first.LookupToken("secret", "a/b")
	two, id2, err2 := other.LookupToken("secret", "a/b")
	if err1 != nil || err2 != nil || one != two || !bytes.Equal(id1, id2) {
		t.Fatal("two processes disagree on a token", err1, err2)
	}
	for _, k := range w.keepers {
		if len(k.settled) == 0 || k.settled[0] != w.now().CommittedShareSet.ID {
			t.Errorf("%s was not told to settle", k.name)
		}
	}
	if err := w.first.Initialize(t.Context(), w.ledger,
		seal.SplitOptions{Keepers: w.all(), ShareCount: 5, Threshold: 3}); !errors.Is(err, seal.ErrAlreadyInitialized) {
		t.Fatalf("again: %v", err)
	}
}

func TestLockedProcessDoesNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	s := w.first
	sealed, _ := s.Encrypt(seal.PurposeData, aSecret, []byte("x"))
	nonce, wire, _ := s.EncryptDetachedNonce([]byte("x"))
	st := w.now()
	s.DropKeys()
	s.DropKeys()
	_, e1 := s.Encrypt(seal.PurposeData, aSecret, nil)
	_, e2 := s.Decrypt(seal.PurposeData, aSecret, sealed)
	_, _, e3 := s.LookupToken("secret", "x")
	_, e4 := s.CurrentEpochID(seal.PurposeData)
	_, e5 := s.HashPath("x")
	_, e6 := s.Fingerprint([]byte("x"))
	_, _, e7 := s.EncryptDetachedNonce(nil)
	_, e8 := s.DecryptDetachedNonce(nonce[:], wire)
	_, e9 := s.RecoveryShares(st)
	_, e10 := s.RefillKeepers(t.Context(), st, w.all())
	_, e11 := s.DecryptDetachedNonce(nil, nil)
	_, e12 := s.RetiredEpochs(seal.PurposeData)
	_, e13 := s.Epochs(st)
	_, e14 := s.HashPaths("x")
	_, e15 := s.ArchiveNameMAC("x")
	_, e16 := s.VerifyArchiveNameMAC("x", nil)
	_, e17 := s.EncryptStream(io.Discard)
	_, _, e18 := s.WithArchivedKeys(st)
	e19 := s.RotateKeys(t.Context(), w.ledger, seal.RotatablePurposes)
	for i, err := range []error{e1, e2, e3, e4, e5, e6, e7, e8, e9, e10, e11, e12, e13, e14, e15, e16, e17, e18, e19} {
		if !errors.Is(err, seal.ErrSealed) {
			t.Errorf("operation %d: %v", i+1, err)
		}
	}
	if !s.IsSealed() {
		t.Error("not sealed")
	}
	if _, err := s.InspectKeepers(t.Context(), st, w.all()); err != nil {
		t.Errorf("inspecting needs no key: %v", err)
	}
	if _, err := s.Unseal(t.Context(), st, w.all()); err != nil {
		t.Fatal(err)
	}
	if got, err := s.Decrypt(seal.PurposeData, aSecret, sealed); err != nil || string(got) != "x" {
		t.Fatalf("%q, %v", got, err)
	}
}

func TestRecordsDecryptOnlyWithTheirAAD(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	foreign := newWorld(t, 1, 1)
	rapid.Check(t, func(t *rapid.T) {
		a := seal.AAD{
			RecordKind:  rapid.StringN(0, 20, 40).Draw(t, "kind"),
			LookupToken: rapid.SliceOfN(rapid.Byte(), 0, 40).Draw(t, "token"),
			Version:     rapid.Uint64().Draw(t, "version"),
		}
		plain := rapid.SliceOfN(rapid.Byte(), 0, 300).Draw(t, "plain")
		sealed, err := w.first.Encrypt(seal.PurposeData, a, plain)
		if err != nil {
			t.Fatal(err)
		}
		if len(sealed) != len(plain)+seal.CiphertextOverhead {
			t.Fatalf("overhead %d", len(sealed)-len(plain))
		}
		if got, err := w.first.Decrypt(seal.PurposeData, a, sealed); err != nil || !bytes.Equal(got, plain) {
			t.Fatal(got, err)
		}
		refused := func(what string, s *seal.Seal, p seal.KeyPurpose, a seal.AAD, b []byte) {
			t.Helper()
			if _, err := s.Decrypt(p, a, b); err != seal.ErrDecrypt {
				t.Fatalf("%s: %v", what, err)
			}
		}
		refused("other purpose", w.first, seal.PurposePath, a, sealed)
		refused("other cluster", foreign.first, seal.PurposeData, a, sealed)
		b := a
		b.Version++
		refused("other version", w.first, seal.PurposeData, b, sealed)
		b = a
		b.RecordKind += "x"
		refused("other kind", w.first, seal.PurposeData, b, sealed)
		b = a
		b.LookupToken = append(bytes.Clone(a.LookupToken), 0)
		refused("other token", w.first, seal.PurposeData, b, sealed)
		if len(a.LookupToken) > 0 { // the AAD separates kind and token
			b = seal.AAD{
				RecordKind:  a.RecordKind + string(a.LookupToken[:1]),
				LookupToken: a.LookupToken[1:],
				Version:     a.Version,
			}
			refused("moved border", w.first, seal.PurposeData, b, sealed)
		}
		bit := rapid.IntRange(0, 8*len(sealed)-1).Draw(t, "bit")
		flipped := bytes.Clone(sealed)
		flipped[bit/8] ^= 1 << (bit % 8)
		refused("flipped bit", w.first, seal.PurposeData, a, flipped)
		refused("cut", w.first, seal.PurposeData, a, sealed[:rapid.IntRange(0, len(sealed)-1).Draw(t, "cut")])
		refused("longer", w.first, seal.PurposeData, a, append(sealed, 0))
	})
}

func TestDetachedCiphertextRoundTrip(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	other := seal.New(seal.Config{Logger: quiet})
	if _, err := other.Unseal(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err)
	}
	for _, plain := range [][]byte{nil, []byte("x"), bytes.Repeat([]byte("spike"), 1000)} {
		nonce, ct, err := w.first.EncryptDetachedNonce(plain)
		if err != nil {
			t.Fatal(err)
		}
		if len(ct) != len(plain)+seal.DetachedNonceOverhead {
			t.Fatalf("overhead %d", len(ct)-len(plain))
		}
		if got, err := other.DecryptDetachedNonce(nonce[:], ct); err != nil || !bytes.Equal(got, plain) {
			t.Fatal(got, err)
		}
		for i := range ct {
			bad := bytes.Clone(ct)
			bad[i] ^= 0x80
			if _, err := other.DecryptDetachedNonce(nonce[:], bad); err != seal.ErrDecrypt {
				t.Fatalf("byte %d altered: %v", i, err)
			}
			if len(plain) > 10 && i > 60 {
				break
			}
		}
		nonce[3]++
		if _, err := other.DecryptDetachedNonce(nonce[:], ct); err != seal.ErrDecrypt {
			t.Fatalf("other nonce: %v", err)
		}
	}
	nonce, ct, _ := w.first.EncryptDetachedNonce([]byte("x"))
	for name, err := range map[string]error{
		"short nonce": second(other.DecryptDetachedNonce(nonce[:11], ct)),
		"no nonce":    second(other.DecryptDetachedNonce(nil, ct)),
		"short":       second(other.DecryptDetachedNonce(nonce[:], ct[:seal.DetachedNonceOverhead-1])),
	} {
		if err != seal.ErrDecrypt {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func second(_ []byte, err error) error { return err }

func TestMACsAreSeparate(t *testing.T) {
	t.Parallel()
	s := newWorld(t, 1, 1).first
	a, id, _ := s.LookupToken("secret", "x")
	b, _, _ := s.LookupToken("policy", "x")
	c, _, _ := s.LookupToken("secre", "tx")
	d, _ := s.Fingerprint([]byte("secret"), []byte("x"))
	e, _ := s.Fingerprint([]byte("secretx"))
	f, _ := s.Fingerprint([]byte("secret"), []byte("x"), nil)
	seen := make(map[[32]byte]int)
	for i, m := range [][32]byte{a, b, c, d, e, f} {
		if j, ok := seen[m]; ok {
			t.Errorf("%d and %d collide", i, j)
		}
		seen[m] = i
	}
	if under, err := s.LookupTokenWithKey(id, "secret", "x"); err != nil || under != a {
		t.Errorf("TokenUnder: %v", err)
	}
	if _, err := s.LookupTokenWithKey(make([]byte, 8), "secret", "x"); !errors.Is(err, seal.ErrNoKeyForPurpose) {
		t.Errorf("TokenUnder an unknown key: %v", err)
	}
	h1, _ := s.HashPath("a/b")
	h2, _ := s.HashPath("a/b")
	h3, _ := s.HashPath("a/c")
	if h1 != h2 || h1 == h3 || len(h1) != 16+1+32 {
		t.Errorf("HashPath: %q %q %q", h1, h2, h3)
	}
}

func TestLimits(t *testing.T) {
	t.Parallel()
	s := newWorld(t, 1, 1).first
	long := string(make([]byte, 10_000))
	_, e1 := s.Encrypt(seal.PurposeData, seal.AAD{RecordKind: long}, nil)
	_, _, e2 := s.LookupToken("k", long)
	_, e3 := s.HashPath(long)
	_, e4 := s.Encrypt(seal.PurposeData, aSecret, make([]byte, seal.MaxPlaintextBytes+1))
	for i, err := range []error{e1, e2, e3, e4} {
		if !errors.Is(err, seal.ErrTooLarge) {
			t.Errorf("%d: %v", i+1, err)
		}
	}
	if _, err := s.Encrypt("no such purpose", aSecret, nil); !errors.Is(err, seal.ErrNoKeyForPurpose) {
		t.Error(err)
	}
	if _, err := s.CurrentEpochID("no such purpose"); !errors.Is(err, seal.ErrNoKeyForPurpose) {
		t.Error(err)
	}
}

func TestLockAmongOperations(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	s := w.first
	sealed, err := s.Encrypt(seal.PurposeData, aSecret, []byte("hello"))
	if err != nil {
		t.Fatal(err)
	}
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				got, err := s.Decrypt(seal.PurposeData, aSecret, sealed)
				if err == nil && string(got) != "hello" || err != nil && !errors.Is(err, seal.ErrSealed) {
					t.Errorf("%q, %v", got, err)
					return
				}
				if _, err := s.Fingerprint([]byte("x")); err != nil && !errors.Is(err, seal.ErrSealed) {
					t.Error(err)
					return
				}
			}
		})
	}
	for range 30 {
		s.DropKeys()
		if _, err := s.Unseal(t.Context(), w.now(), w.all()); err != nil {
			t.Fatal(err)
		}
	}
	close(stop)
	wg.Wait()
}

// A DropKeys during an unsealing must win.
func TestLockCancelsUnsealInFlight(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	s := seal.New(seal.Config{Logger: quiet})
	gate := &gatedKeeper{Keeper: w.keepers[0], asked: make(chan struct{}), go_: make(chan struct{})}
	done := make(chan error, 1)
	go func() {
		_, err := s.Unseal(context.Background(), w.now(), []seal.Keeper{gate})
		done <- err
	}()
	<-gate.asked
	s.DropKeys()
	close(gate.go_)
	if err := <-done; !errors.Is(err, seal.ErrSealed) || !s.IsSealed() {
		t.Fatalf("err %v, sealed %v", err, s.IsSealed())
	}
}

// Every operation gives the keys back, also when it fails. Otherwise DropKeys would never wipe them.
func TestOperationsReleaseKeys(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	s, st := w.first, w.now()
	record, err := s.Encrypt(seal.PurposeData, aSecret, []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	nonce, wire, err := s.EncryptDetachedNonce([]byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	var archive, stream bytes.Buffer
	drain := func(r io.Reader, err error) {
		if err == nil {
			_, _ = io.Copy(io.Discard, r)
		}
	}
	fill := func(w io.WriteCloser, err error) {
		if err == nil {
			_, _ = w.Write([]byte("x"))
			_ = w.Close()
		}
	}
	foreign, forged, sealed, damaged := st, st, st, st
	foreign.CommittedShareSet = newWorld(t, 3, 2).now().CommittedShareSet
	set := *st.CommittedShareSet
	set.ShareFingerprints = foreign.CommittedShareSet.ShareFingerprints
	forged.CommittedShareSet = &set
	sealed.Sealed = true
	damaged.EncryptedKeyring = bytes.Repeat([]byte{1}, 99)
	_, id, err := s.LookupToken("k", "n")
	if err != nil {
		t.Fatal(err)
	}
	for name, do := range map[string]func(seal.State){
		"Encrypt": func(seal.State) {
			_, _ = s.Encrypt(seal.PurposeData, aSecret, nil)
			_, _ = s.Encrypt("none", aSecret, nil)
		},
		"Decrypt": func(seal.State) {
			_, _ = s.Decrypt(seal.PurposeData, aSecret, record)
			_, _ = s.Decrypt(seal.PurposeData, aSecret, record[:40])
			_, _ = s.Decrypt(seal.PurposeData, aSecret, nil)
			_, _ = s.Decrypt(seal.PurposeCipherAPI, aSecret, record)
		},
		"Epoch": func(seal.State) {
			_, _ = s.CurrentEpochID(seal.PurposeData)
			_, _ = s.CurrentEpochID("none")
		},
		"RetiredEpochs": func(seal.State) { _, _ = s.RetiredEpochs(seal.PurposeData) },
		"Token":         func(seal.State) { _, _, _ = s.LookupToken("k", "n") },
		"TokenUnder": func(seal.State) {
			_, _ = s.LookupTokenWithKey(id, "k", "n")
			_, _ = s.LookupTokenWithKey(make([]byte, len(id)), "k", "n")
		},
		"HashPaths": func(seal.State) {
			_, _ = s.HashPath("a")
			_, _ = s.HashPaths("a")
			_, _ = s.HashPaths(strings.Repeat("a", 1<<20))
		},
		"Fingerprint": func(seal.State) { _, _ = s.Fingerprint([]byte("a")) },
		"ArchiveTag": func(seal.State) {
			tag, _ := s.ArchiveNameMAC("a")
			_, _ = s.VerifyArchiveNameMAC("a", tag[:])
			_, _ = s.VerifyArchiveNameMAC("b", tag[:])
		},
		"EncryptWire": func(seal.State) { _, _, _ = s.EncryptDetachedNonce(nil) },
		"DecryptWire": func(seal.State) {
			_, _ = s.DecryptDetachedNonce(nonce[:], wire)
			_, _ = s.DecryptDetachedNonce(nonce[:], nil)
		},
		"streams": func(seal.State) {
			fill(s.EncryptStream(&stream))
			drain(s.DecryptStream(bytes.NewReader(stream.Bytes())))
			drain(s.DecryptStream(strings.NewReader("no stream")))
			fill(s.EncryptArchiveStream(&archive, nil))
			drain(s.DecryptArchiveStream(bytes.NewReader(archive.Bytes()), nil))
			drain(s.DecryptArchiveStream(bytes.NewReader(archive.Bytes()), []byte("another")))
		},
		"Recovery":      func(st seal.State) { _, _ = s.RecoveryShares(st) },
		"Inspect":       func(st seal.State) { _, _ = s.InspectKeepers(ctx, st, w.all()) },
		"Refill":        func(st seal.State) { _, _ = s.RefillKeepers(ctx, st, w.all()) },
		"Epochs":        func(st seal.State) { _, _ = s.Epochs(st) },
		"Reinstate":     func(st seal.State) { _, _, _ = s.ReactivateArchivedKeys(st) },
		"Follow":        func(st seal.State) { _ = s.ReloadKeyring(st) },
		"Unseal":        func(st seal.State) { _, _ = s.Unseal(ctx, st, w.all()) },
		"ShareSetInUse": func(seal.State) { s.ShareSetInUse(); s.HasKeysFromPreviousRoot() },
		"Reinstated": func(st seal.State) {
			if r, _, err := s.WithArchivedKeys(st); err == nil {
				r.DropKeys()
			}
		},
		"Rotate": func(st seal.State) {
			l := &ledger{state: st}
			_ = s.RotateKeys(ctx, l, []seal.KeyPurpose{seal.PurposeCipherAPI})
			_ = s.MarkKeysArchived(ctx, l, seal.PurposeData, [][]byte{seal.CiphertextEpochID(record)},
				l.now().SealGeneration)
			_, _ = s.PruneKeys(ctx, l, time.Now())
		},
	} {
		for what, state := range map[string]seal.State{
			"its state":           st,
			"another share set":   foreign,
			"forged fingerprints": forged,
			"a sealed state":      sealed,
			"a damaged keyring":   damaged,
			"no share set":        {},
		} {
			if do(state); s.IsSealed() || s.Users() != 0 {
				t.Fatalf("%s with %s: sealed %t, and %d have the keys", name, what, s.IsSealed(), s.Users())
			}
		}
	}
}

// Lock may come at any moment while keys for an archive are made. They never outlive it.
func TestLockAlsoLocksChildSeals(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	st := w.now()
	for range 60 {
		s := seal.New(seal.Config{Logger: quiet})
		if _, err := s.Unseal(t.Context(), st, w.all()); err != nil {
			t.Fatal(err)
		}
		var wait sync.WaitGroup
		began := make(chan struct{})
		wait.Go(func() {
			<-began
			for range rand.IntN(40) {
				_, _ = w.first.HashPath("n") // takes a little time
			}
			s.DropKeys()
		})
		close(began)
		reader, _, err := s.WithArchivedKeys(st)
		wait.Wait()
		if err == nil && !reader.IsSealed() {
			reader.DropKeys()
			t.Fatal("the keys for an archive outlived the lock")
		}
	}
}

type gatedKeeper struct {
	seal.Keeper
	asked, go_ chan struct{}
}

func (k *gatedKeeper) FetchShare(ctx context.Context, s seal.ShareRef) ([]byte, error) {
	close(k.asked)
	<-k.go_
	return k.Keeper.FetchShare(ctx, s)
}

func BenchmarkEncryptDecrypt256(b *testing.B) {
	s := newWorld(b, 1, 1).first
	plain := make([]byte, 256)
	b.ReportAllocs()
	for b.Loop() {
		sealed, err := s.Encrypt(seal.PurposeData, aSecret, plain)
		if err != nil {
			b.Fatal(err)
		}
		if _, err := s.Decrypt(seal.PurposeData, aSecret, sealed); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkToken(b *testing.B) {
	s := newWorld(b, 1, 1).first
	for b.Loop() {
		if _, _, err := s.LookupToken("secret", "tenants/acme/db/creds"); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkHashPath hashes a name again and again, as the audit records of a busy secret do.
func BenchmarkHashPath(b *testing.B) {
	s := newWorld(b, 1, 1).first
	b.ReportAllocs()
	for b.Loop() {
		if _, err := s.HashPath("tenants/acme/db/creds"); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkUnseal(b *testing.B) {
	for _, c := range [][2]int{{5, 3}, {9, 5}} {
		b.Run(fmt.Sprintf("%d of %d", c[1], c[0]), func(b *testing.B) {
			w := newWorld(b, c[0], c[1])
			s := seal.New(seal.Config{Logger: quiet, KeeperCallTimeout: time.Second})
			for b.Loop() {
				if _, err := s.Unseal(context.Background(), w.now(), w.all()); err != nil {
					b.Fatal(err)
				}
				s.DropKeys()
			}
		})
	}
}

func TestNamesAtTheirLimits(t *testing.T) {
	t.Parallel()
	s := newWorld(t, 1, 1).first
	for over, want := range []error{nil, seal.ErrTooLarge} {
		name, path := strings.Repeat("n", 4096+over), strings.Repeat("n", 8192+over)
		errs := map[string]error{}
		_, errs["kind"] = s.Encrypt(seal.PurposeData, seal.AAD{RecordKind: name}, nil)
		_, errs["token"] = s.Encrypt(seal.PurposeData, seal.AAD{LookupToken: []byte(name)}, nil)
		_, _, errs["Token"] = s.LookupToken(name[:4096], name)
		_, errs["HashPath"] = s.HashPath(path)
		_, errs["HashPaths"] = s.HashPaths(path)
		for what, err := range errs {
			if !errors.Is(err, want) {
				t.Errorf("%s, %d over the limit: %v", what, over, err)
			}
		}
		_, err := s.Fingerprint([]byte(path)) // a request may be longer than a name
		noError(t, err)
	}
	if hashed, err := s.HashPath(""); hashed == "" {
		t.Error("a refusal was cached:", err)
	}
	if _, err := s.Fingerprint(slices.Repeat([][]byte{make([]byte, 64<<10)}, 1025)...); !errors.Is(err,
		seal.ErrTooLarge) {
		t.Error("more than 64 MiB:", err)
	}
	for _, id := range [][]byte{nil, make([]byte, 7)} {
		if _, err := s.LookupTokenWithKey(id, "k", "n"); !errors.Is(err, seal.ErrNoKeyForPurpose) {
			t.Errorf("key id %x: %v", id, err)
		}
	}
}
