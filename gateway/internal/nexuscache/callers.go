package nexuscache

import (
	"errors"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

type accessKey struct {
	secret string
	grant  authz.Grant
}

// workloadGrant gives a grant to one SPIFFE id, or to all ids below a prefix.
type workloadGrant struct {
	spiffeIDOrPrefix string // ends with "/" if it is a prefix
	grant            authz.Grant
}

func (w workloadGrant) matches(spiffeID string) bool {
	return w.spiffeIDOrPrefix == spiffeID ||
		strings.HasSuffix(w.spiffeIDOrPrefix, "/") && strings.HasPrefix(spiffeID, w.spiffeIDOrPrefix)
}

var rightsByName = map[string]authz.Right{
	"none":  authz.RightNone,
	"read":  authz.RightRead,
	"write": authz.RightWrite,
	"own":   authz.RightOwner,
}

// parseGrant reads a grant from a secret that has one other field.
func parseGrant(fields map[string]string, extraField string) (g authz.Grant, err error) {
	if err := rejectUnknownFields(fields, extraField, "tenant", "right", "countries", "class"); err != nil {
		return g, err
	}
	right, ok := rightsByName[fields["right"]]
	if g.Tenant, g.Right = fields["tenant"], right; g.Tenant == "" || !ok {
		return g, errors.New("an S3 access grant needs a tenant and a right: none, read, write or own")
	}
	if g.PlacementRule.RegionLock, err = placement.ParseRegionLock(fields["countries"]); err != nil {
		return g, err
	}
	g.PlacementRule.Class, err = placement.ClassByName(fields["class"])
	return g, err
}

func parseAccessKey(fields map[string]string) (k accessKey, err error) {
	if k.secret = fields["secret"]; len(k.secret) < 16 {
		return k, errors.New("an access key needs a secret of at least 16 characters")
	}
	k.grant, err = parseGrant(fields, "secret")
	return k, err
}

func parseWorkloadGrant(fields map[string]string) (w workloadGrant, err error) {
	kind, id, _ := strings.Cut(fields["spiffeid"], ":")
	want := "exact"
	if strings.HasSuffix(id, "/") {
		want = "prefix"
	}
	if w.spiffeIDOrPrefix = id; kind != want || !strings.HasPrefix(id, "spiffe://") {
		return w, errors.New("the field spiffeid must be exact:spiffe://DOMAIN/PATH, or prefix:spiffe://DOMAIN/PATH/ " +
			"with a slash at the end")
	}
	w.grant, err = parseGrant(fields, "spiffeid")
	return w, err
}

// LookupCaller returns the holder of an access key or a session, and the secret that it signs with. A session
// must not have expired before now. Errors: ErrStale, and those of package authz.
func (s *Cache) LookupCaller(key, token string, now time.Time) (c authz.Caller, secret string, err error) {
	if err := s.CheckFresh(); err != nil {
		return c, "", err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	if token == "" {
		k, ok := s.secrets.accessKeysByID[key]
		if !ok {
			return c, "", authz.ErrUnknownAccessKey
		}
		return authz.Caller{AccessKeyID: strings.Clone(key), Grant: k.grant}, k.secret, nil
	}
	if c.SPIFFEID, secret, err = s.secrets.sessionKey.VerifySessionToken(key, token, now); err == nil {
		c.Grant = s.secrets.grantOf(c.SPIFFEID)
	}
	return c, secret, err
}

// LookupIdentity returns a caller that has proven a SPIFFE id, with its grant. Error: ErrStale.
func (s *Cache) LookupIdentity(spiffeID string) (authz.Caller, error) {
	if err := s.CheckFresh(); err != nil {
		return authz.Caller{}, err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	return authz.Caller{SPIFFEID: spiffeID, Grant: s.secrets.grantOf(spiffeID)}, nil
}

// grantOf returns the grant with the longest pattern that covers an id. Among equals, the first name
// decides.
func (s *cachedSecrets) grantOf(spiffeID string) authz.Grant {
	var best workloadGrant
	var bestName string
	for name, w := range s.workloadGrantsByName {
		if w.matches(spiffeID) &&
			(len(w.spiffeIDOrPrefix) > len(best.spiffeIDOrPrefix) ||
				w.spiffeIDOrPrefix == best.spiffeIDOrPrefix && name < bestName) {
			best, bestName = w, name
		}
	}
	return best.grant
}

// IssueCredentials returns temporary credentials for an identity.
func (s *Cache) IssueCredentials(spiffeID string, expiresAt time.Time) (objects.Credentials, error) {
	if err := s.CheckFresh(); err != nil {
		return objects.Credentials{}, err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.secrets.sessionKey == nil {
		return objects.Credentials{}, secret.Errorf(secret.CodeUnavailable,
			"the gateway has no session signing key; an operator can create one: "+
				"openssl rand -hex 32 | spikectl secret put %ssessions key=-", s.secretPrefix)
	}
	return s.secrets.sessionKey.IssueCredentials(spiffeID, expiresAt), nil
}
