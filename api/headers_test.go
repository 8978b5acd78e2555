package api_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func FuzzParseWriteID(f *testing.F) {
	for _, s := range []string{
		"", "0123456789abcdef0123456789abcdef.7", "0123456789abcdef0123456789abcdef.7.retry",
		"0123456789abcdef0123456789abcdef.0.retry", "0123.7", ".", "00000000000000000000000000000000.1",
		"0123456789abcdef0123456789abcdef.", "é",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		w, err := api.ParseWriteID(s)
		if err != nil {
			if w != (store.WriteID{}) || secret.CodeOf(err) != secret.CodeInvalid {
				t.Fatalf("%q: %+v %v", s, w, err)
			}
			return
		}
		if s == "" {
			if w != (store.WriteID{}) {
				t.Fatal("an id from nothing")
			}
			return
		}
		id, index, _ := strings.Cut(s, ".")
		index, retry := strings.CutSuffix(index, types.WriteIDRetrySuffix)
		if w.ID == ([16]byte{}) || w.IsRetry != retry || retry && w.IndexBeforeFirstAttempt == 0 ||
			fmt.Sprintf("%x", w.ID) != strings.ToLower(id) ||
			fmt.Sprint(w.IndexBeforeFirstAttempt) != strings.TrimLeft(index[:len(index)-1], "0")+index[len(index)-1:] {
			t.Fatalf("%q was read as %+v", s, w)
		}
	})
}

// FuzzParseIdempotencyKey checks that a key is used unchanged or refused, and that only equal keys give
// equal ids.
func FuzzParseIdempotencyKey(f *testing.F) {
	for _, s := range []string{"", "a", "order 7", "é", "a\tb", strings.Repeat("x", 129)} {
		f.Add(s, "7")
	}
	f.Fuzz(func(t *testing.T, key, index string) {
		w, err := api.ParseIdempotencyKey(key, []string{index})
		if err != nil {
			if w != (store.WriteID{}) || secret.CodeOf(err) != secret.CodeInvalid {
				t.Fatalf("%q: %+v %v", key, w, err)
			}
			return
		}
		if !w.IsIdempotencyKey || len(key) == 0 || len(key) > 128 || strings.Trim(key, "\x00\x7f") != key {
			t.Fatalf("%q was read as %+v", key, w)
		}
		if other, err := api.ParseIdempotencyKey("x"+key, []string{index}); err == nil && other.ID == w.ID {
			t.Fatal("two keys, one id")
		}
	})
}
