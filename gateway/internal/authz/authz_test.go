package authz_test

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
)

func TestEachActionNeedsItsRight(t *testing.T) {
	for action, least := range map[authz.Action]authz.Right{
		"GetObject":                 authz.RightRead,
		"ListBucket":                authz.RightRead,
		"PutObject":                 authz.RightWrite,
		"DeleteObject":              authz.RightWrite,
		"DeleteObjectVersion":       authz.RightOwner,
		"PutObjectLegalHold":        authz.RightOwner,
		"BypassGovernanceRetention": authz.RightOwner,
		"GetBucketPolicy":           authz.RightOwner,
		"PutBucketVersioning":       authz.RightOwner,
		"SomethingNew":              authz.RightOwner,
	} {
		for right := range authz.RightOwner + 1 {
			for _, tenants := range [][2]string{{"a", "a"}, {"a", "b"}, {"", ""}} {
				caller := authz.Caller{AccessKeyID: "k", Grant: authz.Grant{Tenant: tenants[0], Right: right}}
				if got, _ := caller.Authorize(authz.Request{Action: action, OwnerTenant: tenants[1]}); got !=
					(right >= least && tenants[1] == "a") {
					t.Errorf("%s with right %d, tenants %q: %t", action, right, tenants, got)
				}
			}
		}
	}
}

// A session opens only unchanged, with its own key, and before its end.
func FuzzSession(f *testing.F) {
	f.Add("spiffe://a/b", uint(0), byte(1))
	f.Add("spiffe://a/b", uint(25), byte(4))
	f.Fuzz(func(t *testing.T, id string, at uint, flip byte) {
		sessions, now := authz.SessionMasterKey("key"), time.Unix(1e9, 0)
		c := sessions.IssueCredentials(id, now.Add(time.Second))
		if got, secret, err := sessions.VerifySessionToken(c.AccessKeyID, c.SessionToken, now); err != nil ||
			got != id ||
			secret != c.SecretAccessKey {
			t.Fatalf("%q, %v", got, err)
		}
		fails := func(s authz.SessionMasterKey, key, token string, now time.Time, want error) {
			if _, _, err := s.VerifySessionToken(key, token, now); err != want {
				t.Fatalf("%q %q: %v instead of %v", key, token, err, want)
			}
		}
		fails(sessions, c.AccessKeyID, c.SessionToken, c.Expiration, authz.ErrSessionExpired)
		fails(authz.SessionMasterKey("other"), c.AccessKeyID, c.SessionToken, now, authz.ErrInvalidSessionToken)
		forged := authz.SessionMasterKey(nil).IssueCredentials(id, c.Expiration)
		fails(nil, forged.AccessKeyID, forged.SessionToken, now, authz.ErrInvalidSessionToken)
		both := []byte(c.AccessKeyID + c.SessionToken)
		both[at%uint(len(both))] ^= max(flip, 1)
		fails(sessions, string(both[:20]), string(both[20:]), now, authz.ErrInvalidSessionToken)
	})
}
