// Package recoveryfile reads and writes the file in which a person keeps one recovery share. People
// need these shares when all Keepers are lost. The file has a readable header and the share, which
// age encrypts for that person.
//
//	SPIKE HA recovery share, format 1
//	cluster: <id, 32 hexadecimal digits>
//	incarnation: 1
//	share-set: <id, 32 hexadecimal digits>
//	share: 2 of 5, 3 needed
//	fingerprint: <SHA-256 of share-set id, number and share>
//	created: 2026-11-22T18:00:00Z
//	for: <recipient>
//
//	-----BEGIN AGE ENCRYPTED FILE-----
//
// The header is repeated inside the encryption, before the share. So a reader notices an edited
// header, and a share that does not match its fingerprint, without asking a cluster. Encryption and
// its formats are those of age (https://age-encryption.org/v1): X25519, the hybrid of ML-KEM-768
// and X25519, or a passphrase.
//
// The package trusts nothing in its input, and its errors quote nothing from it. A file has exactly
// one valid form: the package accepts only text that it would write itself.
package recoveryfile

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"time"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/spike-ha/spike-ha/seal"
)

// MaxFileBytes is the longest accepted file, in bytes. A file for a hybrid recipient has about 3,000.
const MaxFileBytes = 16 << 10

const (
	fileTitle = "SPIKE HA recovery share, format 1"
	shareSize = 32
)

// Errors of this package, to be tested with errors.Is.
var (
	// ErrFormat means that the input is not a complete recovery file.
	ErrFormat = errors.New("not a complete SPIKE HA recovery file")
	// ErrWrongIdentity means that none of the identities, or not this passphrase, opens the file.
	ErrWrongIdentity = errors.New("the recovery file is not for this identity or passphrase")
	// ErrCorrupt means that the encrypted part was altered, or that it contradicts the header or
	// itself.
	ErrCorrupt = errors.New("the recovery file was altered or damaged")
)

// Header describes the share in a file. Nothing in it is secret.
type Header struct {
	Cluster          seal.ClusterRef
	ShareSetID       [16]byte // id of the share set; a rekey makes a new one
	ShareIndex       int      // index of the share, from 1
	ShareCount       int      // number of shares in the set
	Threshold        int      // number of shares that recover the root key
	ShareFingerprint [32]byte
	Created          time.Time // time of creation, to the second
	RecipientLabel   string    // recipient of the encryption, as text for people
}

// String returns the header as it is in the file.
func (h Header) String() string {
	return fmt.Sprintf("%s\ncluster: %x\nincarnation: %d\nshare-set: %x\nshare: %d of %d, %d needed\nfingerprint: "+
		"%x\ncreated: %s\nfor: %s\n",
		fileTitle, h.Cluster.ID, h.Cluster.Incarnation, h.ShareSetID, h.ShareIndex, h.ShareCount, h.Threshold,
		h.ShareFingerprint,
		h.Created.UTC().Format(time.RFC3339), h.RecipientLabel)
}

// FileName returns the usual name of the file.
func (h Header) FileName() string {
	return fmt.Sprintf("spike-ha-recovery-%x-share-%d-of-%d.age", h.ShareSetID[:4], h.ShareIndex, h.ShareCount)
}

var headerPattern = regexp.MustCompile(`^` + fileTitle + `
cluster: ([0-9a-f]{32})
incarnation: ([1-9][0-9]{0,19})
share-set: ([0-9a-f]{32})
share: ([1-9][0-9]{0,2}) of ([1-9][0-9]{0,2}), ([1-9][0-9]{0,2}) needed
fingerprint: ([0-9a-f]{64})
created: ([0-9TZ:-]{20})
for: ([!-~][ -~]{0,127})
`)

func parseHeader(text string) (h Header, rest string, err error) {
	m := headerPattern.FindStringSubmatch(text)
	if m == nil {
		return h, "", ErrFormat
	}
	var bad error
	number := func(s string, most uint64) uint64 {
		n, err := strconv.ParseUint(s, 10, 64)
		if err != nil || n > most {
			bad = ErrFormat
		}
		return n
	}
	hex.Decode(h.Cluster.ID[:], []byte(m[1])) // cannot fail: headerPattern accepts only digits here
	h.Cluster.Incarnation = number(m[2], 1<<64-1)
	hex.Decode(h.ShareSetID[:], []byte(m[3]))
	h.ShareIndex, h.ShareCount, h.Threshold = int(number(m[4], seal.MaxShares)), int(number(m[5], seal.MaxShares)),
		int(number(m[6], seal.MaxShares))
	hex.Decode(h.ShareFingerprint[:], []byte(m[7]))
	h.RecipientLabel = m[9]
	if h.Created, err = time.Parse(time.RFC3339, m[8]); err != nil || bad != nil || h.ShareIndex > h.ShareCount ||
		h.Threshold > h.ShareCount {
		return h, "", ErrFormat
	}
	if h.String() != m[0] {
		return h, "", ErrFormat
	}
	return h, text[len(m[0]):], nil
}

// Encode returns the recovery file of a share. h must describe the share, except for ShareFingerprint and
// For, which Encode sets.
func Encode(h Header, share []byte, recipient Recipient) ([]byte, error) {
	h.ShareFingerprint = seal.ShareFingerprint(h.ShareSetID, h.ShareIndex, share)
	h.Created, h.RecipientLabel = h.Created.UTC().Truncate(time.Second), recipient.label
	if _, _, err := parseHeader(h.String()); err != nil || len(share) != shareSize {
		return nil, fmt.Errorf("seal: cannot write a recovery file for share %d of %d: %w",
			h.ShareIndex, h.ShareCount, ErrFormat)
	}
	var out bytes.Buffer
	out.WriteString(h.String() + "\n")
	coat := armor.NewWriter(&out)
	w, err := age.Encrypt(coat, recipient.recipient)
	if err != nil {
		return nil, fmt.Errorf("seal: failed to encrypt a recovery share: %w", err)
	}
	inside := fmt.Appendf(nil, "%ssecret: %x\n", h, share)
	defer clear(inside)
	if _, err := w.Write(inside); err != nil {
		return nil, fmt.Errorf("seal: failed to encrypt a recovery share: %w", err)
	}
	if err := errors.Join(w.Close(), coat.Close()); err != nil {
		return nil, fmt.Errorf("seal: failed to encrypt a recovery share: %w", err)
	}
	return out.Bytes(), nil
}

// File is a recovery file with a parsed header.
type File struct {
	Header
	armoredCiphertext string
}

// Parse parses the header of a recovery file. Errors: ErrFormat.
func Parse(b []byte) (*File, error) {
	if len(b) > MaxFileBytes {
		return nil, ErrFormat
	}
	// Mail programs and editors may change line ends. Parse accepts no other change.
	text := strings.TrimSpace(strings.ReplaceAll(string(b), "\r\n", "\n")) + "\n"
	h, rest, err := parseHeader(text)
	if err != nil || !strings.HasPrefix(rest, "\n"+armor.Header+"\n") ||
		!strings.HasSuffix(rest, "\n"+armor.Footer+"\n") {
		return nil, ErrFormat
	}
	return &File{h, rest[1:]}, nil
}

// DecryptShare decrypts the share. The caller wipes it. Errors: ErrWrongIdentity, ErrCorrupt.
func (f *File) DecryptShare(identities ...age.Identity) ([]byte, error) {
	plain, err := age.Decrypt(armor.NewReader(strings.NewReader(f.armoredCiphertext)), identities...)
	if none := new(age.NoIdentityMatchError); errors.As(err, &none) {
		return nil, ErrWrongIdentity
	}
	if err != nil {
		return nil, ErrCorrupt
	}
	outer := f.Header.String()
	inside := make([]byte, len(outer)+len("secret: \n")+2*shareSize+1)
	defer clear(inside)
	n, err := io.ReadFull(plain, inside)
	// Exactly the expected length, and authenticated to the end.
	if !errors.Is(err, io.ErrUnexpectedEOF) || n != len(inside)-1 {
		return nil, ErrCorrupt
	}
	digits, ok := bytes.CutPrefix(inside[:n-1], []byte(outer+"secret: "))
	share := make([]byte, shareSize)
	if _, err := hex.Decode(share, digits); !ok || inside[n-1] != '\n' || err != nil ||
		seal.ShareFingerprint(f.ShareSetID, f.ShareIndex, share) != f.ShareFingerprint {
		clear(share)
		return nil, ErrCorrupt
	}
	return share, nil
}
