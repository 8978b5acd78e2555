package recoveryfile

import (
	"errors"
	"fmt"
	"strings"

	"filippo.io/age"
)

// Recipient is the person or key that a share is encrypted for.
type Recipient struct {
	recipient age.Recipient
	label     string
}

// String returns the recipient as it is in the header of a file.
func (r Recipient) String() string { return r.label }

// MaxRecipientLen is the longest accepted recipient. A hybrid one has 1,960 characters.
const MaxRecipientLen = 4096

// ErrInvalidRecipient means that the text is not a recipient of age.
var ErrInvalidRecipient = errors.New(
	"a recipient must be an age public key: age1pq1… (with the post-quantum hybrid) or age1…")

// ParseRecipient parses a native recipient of age: X25519, or the hybrid of ML-KEM-768 and X25519.
func ParseRecipient(s string) (Recipient, error) {
	if len(s) > MaxRecipientLen {
		return Recipient{}, ErrInvalidRecipient
	}
	var r age.Recipient
	var err error
	if strings.HasPrefix(s, "age1pq1") {
		r, err = age.ParseHybridRecipient(s)
	} else {
		r, err = age.ParseX25519Recipient(s)
	}
	if err != nil {
		return Recipient{}, ErrInvalidRecipient
	}
	label := s
	if len(label) > 96 {
		label = s[:24] + "..." + s[len(s)-16:]
	}
	return Recipient{r, label}, nil
}

// MinPassphraseLen is the least number of characters of a passphrase. A stolen file can be attacked
// offline, so a short passphrase would be found.
const MinPassphraseLen = 16

// scryptWorkFactor is log2 of scrypt's N. Each guess takes about a second and 256 MiB.
const scryptWorkFactor = 18

// NewPassphraseRecipient returns a recipient for people without a key. They open the file with the passphrase.
func NewPassphraseRecipient(passphrase string) (Recipient, error) {
	return newScryptRecipient(passphrase, scryptWorkFactor)
}

func newScryptRecipient(passphrase string, workFactor int) (Recipient, error) {
	if len(passphrase) < MinPassphraseLen {
		return Recipient{}, fmt.Errorf("a passphrase needs at least %d characters, for example several random words",
			MinPassphraseLen)
	}
	r, err := age.NewScryptRecipient(passphrase)
	if err != nil {
		return Recipient{}, errors.New("invalid passphrase")
	}
	r.SetWorkFactor(workFactor)
	return Recipient{r, "who knows the passphrase"}, nil
}

// IsPassphraseProtected reports whether the file opens with a passphrase.
func (f *File) IsPassphraseProtected() bool { return strings.Contains(f.RecipientLabel, " ") }
