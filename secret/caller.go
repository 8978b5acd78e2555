package secret

import (
	"strings"
	"time"
)

// Role is the set of rights that an identity has without any policy.
type Role string

// The roles. A caller without a role is an application and needs policies.
const (
	RoleNone      Role = ""
	RoleSuperuser Role = "superuser" // everything except recover and restore
	RoleAdmin     Role = "admin"     // manages policies
	RoleOperator  Role = "operator"  // manages secrets
	RoleRecover   Role = "recover"   // exports recovery shares
	RoleRestore   Role = "restore"   // feeds recovery shares back
	RoleAuditor   Role = "auditor"   // searches the audit logs
	RoleLite      Role = "lite"      // uses the cipher
	RoleBootstrap Role = "bootstrap" // initializes and verifies the cluster
	RoleNexus     Role = "nexus"
	RoleKeeper    Role = "keeper"
)

// IsOperator reports whether identities with this role look after the cluster. They must reach it
// while others overload it.
func (r Role) IsOperator() bool { return r != RoleNone && r != RoleLite }

// Caller is an authenticated identity. Its SPIFFE id comes from the verified chain of the
// connection or from a verified token, and its role from the path of that id.
type Caller struct {
	ID      string // spiffe://trust-domain/path
	Role    Role
	Session *Session // nil without a token
}

// Session is what a token says about its login.
type Session struct {
	ID        string   `json:"id"`
	ParentIDs []string `json:"parents,omitempty"` // sessions whose end also ends this one
	// Rule is the login rule. It is empty for a token that works only with the certificate of its identity.
	Rule      string    `json:"rule,omitempty"`
	Login     string    `json:"login,omitempty"` // the person or CI run, for the audit log
	IssuedAt  time.Time `json:"issued"`
	ExpiresAt time.Time `json:"expires"`

	// The state of the cluster at the login. Some later changes end the session.
	PolicyRevision uint64 `json:"revision"`
	SealGeneration uint64 `json:"generation"`
	KeyID          string `json:"-"` // of the key that encrypts the token
}

// TrustDomains lists the trust domains that are accepted for each kind of identity. They
// correspond to SPIKE's SPIKE_TRUST_ROOT_* variables, which separate several domains by commas.
type TrustDomains struct {
	Nexus, Keeper, Pilot, Bootstrap, Lite []string
	// Login is the domain of the ids that login rules make. No certificate of it is ever accepted.
	Login string
}

// rolePaths maps paths of SPIFFE ids to roles. An entry matches its own path and every path
// below it, by whole segments.
var rolePaths = []struct {
	path string
	role Role
	of   func(TrustDomains) []string
}{
	{"/spike/nexus", RoleNexus, func(t TrustDomains) []string { return t.Nexus }},
	{"/spike/keeper", RoleKeeper, func(t TrustDomains) []string { return t.Keeper }},
	{"/spike/bootstrap", RoleBootstrap, func(t TrustDomains) []string { return t.Bootstrap }},
	{"/spike/pilot/role/superuser", RoleSuperuser, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/pilot/role/admin", RoleAdmin, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/pilot/role/operator", RoleOperator, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/pilot/role/recover", RoleRecover, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/pilot/role/restore", RoleRestore, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/pilot/role/auditor", RoleAuditor, func(t TrustDomains) []string { return t.Pilot }},
	{"/spike/workload/role/lite", RoleLite, func(t TrustDomains) []string { return t.Lite }},
}

// RolePath returns the path of the SPIFFE ids that have a role. It returns "" for an unknown role.
func RolePath(role Role) string {
	for _, r := range rolePaths {
		if r.role == role {
			return r.path
		}
	}
	return ""
}

// ParseCaller returns the caller of a verified SPIFFE id, given as trust domain and path (with
// the leading slash). The caller has a role only if its trust domain is configured for that
// role.
func (t TrustDomains) ParseCaller(trustDomain, path string) Caller {
	c := Caller{ID: "spiffe://" + trustDomain + path}
	if trustDomain == t.Login {
		c.Role = LoginRole(path)
		return c
	}
	for _, r := range rolePaths {
		if path != r.path && !strings.HasPrefix(path, r.path+"/") {
			continue
		}
		for _, d := range r.of(t) {
			if d == trustDomain {
				c.Role = r.role
			}
		}
		return c
	}
	return c
}

// LoginRole returns the role of an id with this path in the login domain. No login gets a role that handles shares of
// the root key, or that of a server.
func LoginRole(path string) Role {
	for _, role := range []Role{RoleSuperuser, RoleAdmin, RoleOperator, RoleAuditor, RoleLite} {
		if strings.HasPrefix(path+"/", RolePath(role)+"/") {
			return role
		}
	}
	return RoleNone
}

// All returns every trust domain of certificates once.
func (t TrustDomains) All() []string {
	var all []string
	seen := map[string]bool{}
	for _, list := range [][]string{t.Nexus, t.Keeper, t.Pilot, t.Bootstrap, t.Lite} {
		for _, d := range list {
			if !seen[d] {
				seen[d] = true
				all = append(all, d)
			}
		}
	}
	return all
}
