package secret_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/secret"
)

func TestParsePath(t *testing.T) {
	t.Parallel()
	for _, s := range []string{
		"a", "a/b", "tenants/acme/db-1", "a.b/c_d", "x(y)?+*|[z]{1}\\", ".hidden", "...", "a b", "a%2fb",
		"user@host:5432,x=1~", "á", "a\u0301", "漢字/🔑", "a$", "^a", " a",
		"a\u2215..\u2215b", "\ufffd", strings.Repeat("é", 250), strings.Repeat("a", 500),
	} {
		if p, err := secret.ParsePath(s); err != nil || string(p) != s {
			t.Errorf("%q: %v", s, err)
		}
	}
	for _, s := range []string{
		"", "/", "/a", "a/", "a//b", ".", "..", "a/./b", "a/../b", "../a", "a/..", "a\x00b", "a\nb", "a\x7f", "a\u0085",
		"a\u00a0b", "a\u200bb", "a\u202eb", "\ufeffa", "a\xff", "a\xed\xa0\x80", strings.Repeat("a", 501),
		strings.Repeat("é", 251),
	} {
		if _, err := secret.ParsePath(s); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%q was accepted", s)
		} else if len(s) > 5 && strings.Contains(err.Error(), s) {
			t.Errorf("%q stands in the error text", s)
		}
	}
}

func FuzzParsePath(f *testing.F) {
	f.Add("a/b")
	f.Add("a//b/../c")
	f.Fuzz(func(t *testing.T, s string) {
		p, err := secret.ParsePath(s)
		if err != nil {
			return
		}
		if string(p) != s {
			t.Fatal("a path was changed by parsing")
		}
		for _, segment := range strings.Split(s, "/") {
			if segment == "" || segment == "." || segment == ".." {
				t.Fatalf("%q has the segment %q", s, segment)
			}
		}
	})
}

func TestReserved(t *testing.T) {
	t.Parallel()
	for p, want := range map[secret.Path]bool{
		"spike/system/acl":   true,
		"spike/system/x":     true,
		"spike/system":       true,
		"spike/systemx":      false,
		"spike":              false,
		"a/spike/system/acl": false,
	} {
		if p.IsReserved() != want {
			t.Errorf("%q: reserved %v", p, !want)
		}
	}
}

func TestParseCaller(t *testing.T) {
	t.Parallel()
	domains := secret.TrustDomains{
		Nexus:     []string{"a.org"},
		Keeper:    []string{"a.org"},
		Pilot:     []string{"a.org", "b.org"},
		Bootstrap: []string{"a.org"},
		Lite:      []string{"a.org"},
	}
	for _, c := range []struct {
		domain, path string
		role         secret.Role
	}{
		{"a.org", "/spike/pilot/role/superuser", secret.RoleSuperuser},
		{"b.org", "/spike/pilot/role/superuser", secret.RoleSuperuser},
		{"c.org", "/spike/pilot/role/superuser", secret.RoleNone},
		{"a.org", "/spike/pilot/role/superuser/alice", secret.RoleSuperuser},
		{"a.org", "/spike/pilot/role/superuserx", secret.RoleNone},
		{"a.org", "/spike/pilot/role/SUPERUSER", secret.RoleNone},
		{"a.org", "/spike/pilot/role", secret.RoleNone},
		{"a.org", "/spike/nexus/nexus-1", secret.RoleNexus},
		{"b.org", "/spike/nexus/nexus-1", secret.RoleNone},
		{"a.org", "/x/spike/nexus", secret.RoleNone},
		{"a.org", "/workload/web", secret.RoleNone},
		{"a.org", "/spike/workload/role/lite", secret.RoleLite},
	} {
		if got := domains.ParseCaller(c.domain, c.path); got.Role != c.role || got.ID != "spiffe://"+c.domain+c.path {
			t.Errorf("%s%s: %+v, want role %q", c.domain, c.path, got, c.role)
		}
	}
}

func TestPermissions(t *testing.T) {
	t.Parallel()
	p, err := secret.ParsePermissions([]string{"list", "read"})
	if err != nil || p.String() != "read,list" {
		t.Errorf("%v %v", p, err)
	}
	if !p.Grants(secret.Read) || p.Grants(secret.Write) || p.Grants(secret.Read|secret.Write) ||
		!secret.Super.Grants(secret.Read|secret.Write) {
		t.Error("grants")
	}
	for _, bad := range [][]string{nil, {}, {"Read"}, {"read", "all"}} {
		if _, err := secret.ParsePermissions(bad); err == nil {
			t.Errorf("%v was accepted", bad)
		}
	}
}

// Each role belongs to one path of SPIFFE ids, and only in the trust domains of its kind.
func TestRolesHavePaths(t *testing.T) {
	t.Parallel()
	domains := secret.TrustDomains{
		Nexus:     []string{"nexus.org"},
		Keeper:    []string{"keeper.org"},
		Pilot:     []string{"pilot.org", "nexus.org"},
		Bootstrap: []string{"bootstrap.org"},
		Lite:      []string{"lite.org"},
	}
	all := []string{"nexus.org", "keeper.org", "pilot.org", "bootstrap.org", "lite.org"}
	if got := domains.All(); !slices.Equal(got, all) {
		t.Errorf("all domains: %q", got)
	}
	for role, of := range map[secret.Role]string{
		secret.RoleNexus:     "nexus.org",
		secret.RoleKeeper:    "keeper.org",
		secret.RoleBootstrap: "bootstrap.org",
		secret.RoleLite:      "lite.org",
		secret.RoleSuperuser: "pilot.org nexus.org",
		secret.RoleAdmin:     "pilot.org nexus.org",
		secret.RoleOperator:  "pilot.org nexus.org",
		secret.RoleRecover:   "pilot.org nexus.org",
		secret.RoleRestore:   "pilot.org nexus.org",
		secret.RoleAuditor:   "pilot.org nexus.org",
	} {
		path := secret.RolePath(role)
		for _, domain := range all {
			want := secret.RoleNone
			if slices.Contains(strings.Fields(of), domain) {
				want = role
			}
			for _, below := range []string{"", "/x"} {
				if got := domains.ParseCaller(domain, path+below).Role; got != want {
					t.Errorf("%s%s in %s has the role %q, want %q", path, below, domain, got, want)
				}
			}
		}
		if role.IsOperator() != (role != secret.RoleLite) {
			t.Errorf("%q operates: %t", role, role.IsOperator())
		}
	}
	if path := secret.RolePath("none"); path != "" || secret.RoleNone.IsOperator() {
		t.Error("an unknown role has the path ", path)
	}
}

func TestParseName(t *testing.T) {
	t.Parallel()
	good := "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_ "
	for c := range 256 {
		name := string([]byte{'x', byte(c)})
		if got, err := secret.ParseName("policy name", name); (err == nil) != strings.Contains(good, name[1:]) ||
			err == nil && got != name {
			t.Errorf("%q: %q, %v", name, got, err)
		}
	}
	for n, ok := range map[int]bool{0: false, 1: true, 250: true, 251: false} {
		if _, err := secret.ParseName("policy name", strings.Repeat("a", n)); (err == nil) != ok {
			t.Errorf("%d bytes: %v", n, err)
		}
	}
}

func TestParsePrefix(t *testing.T) {
	t.Parallel()
	for prefix, ok := range map[string]bool{
		"":      true,
		"a":     true,
		"a/":    true,
		"a/b/":  true,
		"/":     false,
		"a//":   false,
		"/a":    false,
		"..":    false,
		"a/../": false,
	} {
		if got, err := secret.ParsePrefix(prefix); (err == nil) != ok || ok && got != prefix {
			t.Errorf("%q: %q, %v", prefix, got, err)
		}
	}
}

// Callers see the text of an error, and operators also its cause. An error without a code is a defect.
func TestErrors(t *testing.T) {
	t.Parallel()
	cause := errors.New("the disk is full")
	e := &secret.Error{Code: secret.CodeUnavailable, Subject: "path", Message: "not stored", Cause: cause}
	wrapped := fmt.Errorf("put: %w", e)
	if e.Error() != "path: not stored" || !errors.Is(wrapped, cause) || secret.InternalCause(wrapped) != cause ||
		e.LogValue().String() != "path: not stored: the disk is full" {
		t.Error(e, secret.InternalCause(wrapped), e.LogValue())
	}
	plain := secret.Errorf(secret.CodeStateFull, "%d bytes", 7)
	if plain.Error() != "7 bytes" || secret.InternalCause(plain) != error(plain) ||
		plain.LogValue().String() != "7 bytes" {
		t.Error(plain, secret.InternalCause(plain), plain.LogValue())
	}
	for err, code := range map[error]secret.Code{
		nil:                      "",
		wrapped:                  "unavailable",
		plain:                    "full",
		cause:                    "internal",
		secret.Invalid("a", "b"): "invalid",
	} {
		if got := secret.CodeOf(err); got != code {
			t.Errorf("%v: code %q, want %q", err, got, code)
		}
	}
}
