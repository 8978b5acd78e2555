package authz

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
)

// Errors about credentials.
var (
	ErrUnknownAccessKey    = errors.New("unknown access key")
	ErrInvalidSessionToken = errors.New("the session token is not valid")
	ErrSessionExpired      = errors.New("the session has expired for these temporary S3 credentials")
)

// SessionMasterKey is the key from which all gateways derive temporary credentials, so none has to store them.
//
// A token has the SPIFFE id and the end of its session, and a MAC of both with the access key's id.
// The secret is another MAC of the same. A token alone is therefore worth nothing.
type SessionMasterKey []byte

var sessionTokenEncoding = base64.RawURLEncoding

// MAC returns the HMAC-SHA-256 of a text.
func MAC(key []byte, text string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

func (s SessionMasterKey) derive(purpose, key, claims string) string {
	return sessionTokenEncoding.EncodeToString(MAC(s, fmt.Sprintf("%s %q %q", purpose, key, claims)))
}

// IssueCredentials returns the credentials of a new session.
func (s SessionMasterKey) IssueCredentials(spiffeID string, expiresAt time.Time) objects.Credentials {
	key := "ASIA" + rand.Text()[:16] // as AWS names temporary keys
	claims := sessionTokenEncoding.EncodeToString(fmt.Appendf(nil, "%d %s", expiresAt.Unix(), spiffeID))
	return objects.Credentials{
		Version:         1,
		AccessKeyID:     key,
		SecretAccessKey: s.derive("secret", key, claims),
		SessionToken:    claims + "." + s.derive("token", key, claims),
		Expiration:      time.Unix(expiresAt.Unix(), 0).UTC(),
	}
}

// VerifySessionToken returns the identity and the secret of a session. Errors: ErrInvalidSessionToken,
// ErrSessionExpired.
func (s SessionMasterKey) VerifySessionToken(key, token string, now time.Time) (spiffeID, secret string, err error) {
	claims, mac, _ := strings.Cut(token, ".")
	if len(s) == 0 || !hmac.Equal([]byte(mac), []byte(s.derive("token", key, claims))) {
		return "", "", ErrInvalidSessionToken
	}
	text, _ := sessionTokenEncoding.DecodeString(claims) // IssueCredentials has written it
	seconds, spiffeID, _ := strings.Cut(string(text), " ")
	if end, _ := strconv.ParseInt(seconds, 10, 64); now.Unix() >= end {
		return "", "", ErrSessionExpired
	}
	return spiffeID, s.derive("secret", key, claims), nil
}
