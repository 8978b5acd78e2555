package seal_test

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/seal"
)

// An archive stream opens on every peer, under every archive key so far, and only with its own
// context.
func TestArchiveStreams(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	other := w.peer(t)
	plain := random(3*seal.StreamChunkSize + 5)
	var out bytes.Buffer
	stream, err := w.first.EncryptArchiveStream(&out, []byte("context"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Write(plain); err != nil {
		t.Fatal(err)
	}
	if err := stream.Close(); err != nil {
		t.Fatal(err)
	}
	if err := w.first.RotateKeys(ctx, w.ledger, seal.RotatablePurposes); err != nil {
		t.Fatal(err)
	}
	if err := other.ReloadKeyring(w.now()); err != nil {
		t.Fatal(err)
	}
	open := func(context string, sealed []byte) ([]byte, error) {
		r, err := other.DecryptArchiveStream(bytes.NewReader(sealed), []byte(context))
		if err != nil {
			return nil, err
		}
		return io.ReadAll(r)
	}
	if got, err := open("context", out.Bytes()); err != nil || !bytes.Equal(got, plain) {
		t.Fatal(err)
	}
	for _, context := range []string{"", "another", "context and more"} {
		if _, err := open(context, out.Bytes()); !errors.Is(err, seal.ErrDecrypt) {
			t.Errorf("with the context %q: %v", context, err)
		}
	}
	if _, err := openStream(w.first, out.Bytes()); !errors.Is(err, seal.ErrDecrypt) {
		t.Errorf("as a stream of the cipher API: %v", err)
	}
	asArchive := sealStream(t, w.first, plain)
	asArchive[0] = out.Bytes()[0]
	if _, err := open("", asArchive); !errors.Is(err, seal.ErrDecrypt) {
		t.Errorf("a stream of the cipher API as an archive: %v", err)
	}
	w.first.DropKeys()
	if _, err := w.first.DecryptArchiveStream(&out, nil); !errors.Is(err, seal.ErrSealed) {
		t.Error(err)
	}
}

// Records of an older state decrypt again, although the live peers have archived their key.
func TestReactivateArchivedKeys(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	aad := seal.AAD{RecordKind: "value", Version: 1}
	var records [][]byte
	for range 3 {
		record, err := w.first.Encrypt(seal.PurposeData, aad, []byte("x"))
		if err != nil {
			t.Fatal(err)
		}
		records = append(records, record)
		w.retire(t)
	}
	peer := w.peer(t) // never had the archived keys
	for _, r := range records {
		if _, err := peer.Decrypt(seal.PurposeData, aad, r); !errors.Is(err, seal.ErrDecrypt) {
			t.Fatal("an archived key is live:", err)
		}
	}
	st := w.now()
	keyring, epochs, err := peer.ReactivateArchivedKeys(st)
	if err != nil {
		t.Fatal(err)
	}
	current, err := peer.CurrentEpochID(seal.PurposeData)
	if err != nil {
		t.Fatal(err)
	}
	// In a separate Seal, the archived keys work beside the live ones. They are dropped together
	// with them.
	other := w.peer(t)
	reader, with, err := other.WithArchivedKeys(st)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range records {
		if _, err := reader.Decrypt(seal.PurposeData, aad, r); err != nil {
			t.Error(err)
		}
		if _, err := other.Decrypt(seal.PurposeData, aad, r); !errors.Is(err, seal.ErrDecrypt) {
			t.Error("an archived key is live:", err)
		}
	}
	if len(with.CurrentEpochs) != len(st.CurrentEpochs) || bytes.Equal(with.EncryptedKeyring, st.EncryptedKeyring) {
		t.Error("not the state with another keyring")
	}
	if other.DropKeys(); !reader.IsSealed() {
		t.Error("a seal left the keys of a restore")
	}
	st.EncryptedKeyring, st.CurrentEpochs = keyring, epochs
	if err := peer.ReloadKeyring(st); err != nil {
		t.Fatal(err)
	}
	for _, r := range records {
		if _, err := peer.Decrypt(seal.PurposeData, aad, r); err != nil {
			t.Error(err)
		}
	}
	if now, err := peer.CurrentEpochID(seal.PurposeData); err != nil || !bytes.Equal(now, current) {
		t.Error("another key is current", err)
	}
	if retired, err := peer.RetiredEpochs(seal.PurposeData); err != nil || len(retired) != 3 {
		t.Errorf("%d retired keys, %v", len(retired), err)
	}
	peer.DropKeys()
	if _, _, err := peer.ReactivateArchivedKeys(st); !errors.Is(err, seal.ErrSealed) {
		t.Error(err)
	}
}

// A tag of 12 to 32 bytes is valid for its own name only, also after a rotation.
func TestArchiveTagsFitOneName(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	old, err := w.first.ArchiveNameMAC("a")
	noError(t, err)
	noError(t, rotate(w.first, w.ledger))
	tag, err := w.first.ArchiveNameMAC("a")
	if err != nil || tag == old {
		t.Fatal("the new key is not used:", err)
	}
	for i, c := range []struct {
		name string
		tag  []byte
		want bool
		err  error
	}{
		{"a", tag[:], true, nil},
		{"a", old[:], true, nil},
		{"a", tag[:12], true, nil},
		{"a", tag[:11], false, nil},
		{"a", nil, false, nil},
		{"a", append(tag[:], 0), false, nil},
		{"a", append(tag[:31:31], ^tag[31]), false, nil},
		{"b", tag[:], false, nil},
		{strings.Repeat("a", 8193), tag[:], false, seal.ErrTooLarge},
	} {
		if got, err := w.first.VerifyArchiveNameMAC(c.name, c.tag); got != c.want || !errors.Is(err, c.err) {
			t.Errorf("%d: %t, %v", i, got, err)
		}
	}
}
