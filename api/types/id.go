package types

import (
	"crypto/rand"
	"encoding/hex"

	"github.com/spike-ha/spike-ha/secret"
)

// NewID returns 16 random bytes in hex.
func NewID() string {
	var id [16]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:])
}

// ParseID reads an id that NewID returned.
func ParseID(text string) (id [16]byte, err error) {
	b, err := hex.DecodeString(text)
	if err != nil || len(b) != len(id) || [16]byte(b) == id {
		return id, secret.Invalid("id", "must be 16 random bytes in hex, and the same in each retry")
	}
	return [16]byte(b), nil
}
