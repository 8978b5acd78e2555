package s3policy

import (
	"regexp"
	"strings"
)

const (
	spiffeScheme    = "spiffe://"
	spiffeARNPrefix = "arn:aws:iam:::spiffe/"
)

var (
	accessKeyPattern = regexp.MustCompile(`^[\w.+=@-]{1,128}$`)
	tenantARNPattern = regexp.MustCompile(`^arn:aws:iam::([\w.+=@-]{1,128}):root$`)
	spiffeIDPattern  = regexp.MustCompile(`^spiffe://[a-z0-9._-]+(/[\w.*?-]+)+$`)
)

type principalKind int

const (
	everyCaller principalKind = iota
	principalByAccessKey
	principalByTenant
	principalBySPIFFEID
)

type principal struct {
	kind principalKind
	name string // the key id, the tenant, or a pattern that begins with spiffeScheme
}

// CheckPrincipal returns an error unless text is one of:
//
//   - "*", for every caller
//   - an access key id
//   - arn:aws:iam::TENANT:root, for every caller of a tenant
//   - arn:aws:iam:::spiffe/DOMAIN/PATH or spiffe://DOMAIN/PATH, where PATH may have "*" and "?"
func CheckPrincipal(text string) error {
	_, err := parsePrincipal(text)
	return err
}

func parsePrincipal(text string) (principal, error) {
	id := text
	if rest, ok := strings.CutPrefix(text, spiffeARNPrefix); ok {
		id = spiffeScheme + rest
	}
	switch tenant := tenantARNPattern.FindStringSubmatch(text); {
	case text == "*":
		return principal{everyCaller, text}, nil
	case accessKeyPattern.MatchString(text):
		return principal{principalByAccessKey, text}, nil
	case tenant != nil:
		return principal{principalByTenant, tenant[1]}, nil
	case spiffeIDPattern.MatchString(id):
		return principal{principalBySPIFFEID, id}, nil
	}
	return principal{}, invalidErrorf(`%q is not a principal; use "*", an access key id, `+
		"arn:aws:iam::TENANT:root or spiffe://DOMAIN/PATH", text)
}

// String returns the principal as a policy writes it.
func (p principal) String() string {
	switch p.kind {
	case principalByTenant:
		return "arn:aws:iam::" + p.name + ":root"
	case principalBySPIFFEID:
		return spiffeARNPrefix + strings.TrimPrefix(p.name, spiffeScheme)
	}
	return p.name
}

func (p principal) matchesCaller(r Request) bool {
	switch p.kind {
	case principalByAccessKey:
		return r.AccessKeyID == p.name
	case principalByTenant:
		return r.Tenant == p.name
	case principalBySPIFFEID:
		return matchesWildcard(p.name, r.SPIFFEID)
	}
	return true
}

// RequestFromPrincipal returns a request of the caller that a principal names. "*" gives a caller without a name.
func RequestFromPrincipal(text string) (r Request, err error) {
	p, err := parsePrincipal(text)
	switch p.kind {
	case principalByAccessKey:
		r.AccessKeyID = p.name
	case principalByTenant:
		r.Tenant = p.name
	case principalBySPIFFEID:
		if hasWildcard(p.name) {
			return r, invalidErrorf("the principal %q is a pattern; name one SPIFFE id", text)
		}
		r.SPIFFEID = p.name
	}
	return r, err
}
