package access_test

import (
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/access"
)

func TestEachActionNeedsItsRight(t *testing.T) {
	for action, least := range map[access.Action]access.Right{
		"GetObject": access.Read, "ListBucket": access.Read, "PutObject": access.Write, "DeleteObject": access.Write,
		"DeleteObjectVersion": access.Own, "PutObjectLegalHold": access.Own, "BypassGovernanceRetention": access.Own,
		"GetBucketPolicy": access.Own, "PutBucketVersioning": access.Own, "SomethingNew": access.Own,
	} {
		for right := range access.Own + 1 {
			for _, tenants := range [][2]string{{"a", "a"}, {"a", "b"}, {"", ""}} {
				caller := access.Caller{Key: "k", Grant: access.Grant{Tenant: tenants[0], Right: right}}
				if got, _ := caller.Decide(access.Request{Action: action, Owner: tenants[1]}); got != (right >= least && tenants[1] == "a") {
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
		sessions, now := access.Sessions("key"), time.Unix(1e9, 0)
		c := sessions.Begin(id, now.Add(time.Second))
		if got, secret, err := sessions.Open(c.AccessKeyID, c.SessionToken, now); err != nil || got != id || secret != c.SecretAccessKey {
			t.Fatalf("%q, %v", got, err)
		}
		fails := func(s access.Sessions, key, token string, now time.Time, want error) {
			if _, _, err := s.Open(key, token, now); err != want {
				t.Fatalf("%q %q: %v instead of %v", key, token, err, want)
			}
		}
		fails(sessions, c.AccessKeyID, c.SessionToken, c.Expiration, access.ErrExpired)
		fails(access.Sessions("other"), c.AccessKeyID, c.SessionToken, now, access.ErrToken)
		forged := access.Sessions(nil).Begin(id, c.Expiration)
		fails(nil, forged.AccessKeyID, forged.SessionToken, now, access.ErrToken)
		both := []byte(c.AccessKeyID + c.SessionToken)
		both[at%uint(len(both))] ^= max(flip, 1)
		fails(sessions, string(both[:20]), string(both[20:]), now, access.ErrToken)
	})
}
