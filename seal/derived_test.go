package seal

import (
	"errors"
	"os"
	"strings"
	"testing"
)

// Applications keep these ciphertexts for years, so testdata pins one.
func TestDerivedKeyVector(t *testing.T) {
	const file, plaintext = "testdata/derived-1.golden", "under a named key"
	s, a := streamKeys(t), AAD{RecordKind: "transit", LookupToken: []byte("name"), Version: 2}
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	sealed := unhex(t, strings.TrimSpace(string(text)))
	if got, err := s.DecryptWithDerivedKey(a, sealed); err != nil || string(got) != plaintext {
		t.Fatalf("%q, %v", got, err)
	}
	if _, err := s.Decrypt(PurposeCipherAPI, a, sealed); !errors.Is(err, ErrDecrypt) {
		t.Errorf("the cipher key itself has opened it: %v", err)
	}
	for i := range sealed {
		sealed[i] ^= 1
		_, changedErr := s.DecryptWithDerivedKey(a, sealed)
		sealed[i] ^= 1
		if _, cutErr := s.DecryptWithDerivedKey(a, sealed[:i]); !errors.Is(changedErr, ErrDecrypt) ||
			!errors.Is(cutErr, ErrDecrypt) {
			t.Errorf("byte %d: changed: %v; cut: %v", i, changedErr, cutErr)
		}
	}
}
