package policy_test

import (
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// newPolicy returns a policy from two patterns in the form KIND:TEXT.
func newPolicy(id, path string) secret.Policy {
	pattern := func(s string) secret.Pattern {
		kind, text, _ := strings.Cut(s, ":")
		return secret.Pattern{Kind: secret.MatchKind(kind), Text: text}
	}
	return secret.Policy{Name: "p", SPIFFEID: pattern(id), Path: pattern(path), Permissions: secret.Super}
}

func TestPatternsMustMatchAsMeant(t *testing.T) {
	t.Parallel()
	for isTaken, ids := range map[bool][]string{
		true: {
			"exact:spiffe://a.org/Web", "prefix:spiffe://", "prefix:spiffe://a.org/", "glob:spiffe://*/web",
			`regexp:^spiffe://a\.org/(x|y)$`, "regexp:(?i)SPIFFE://A/B",
		},
		false: {
			"exact:workload/acme", "prefix:/workload", "exact:spiffe://a.org", "exact:spiffe://a.org/web/",
			"exact:spiffe://A.org/web", "prefix:spiffe://a.org/*", "glob:*", "glob:spiffe://*", "glob:spiffe:/a/**",
			"regexp:workload/.*", "exact:spiffe://a.org/a b", "exact:https://a.org/web", "exact:spiffe://a.org:1/b",
		},
	} {
		for _, id := range ids {
			if _, err := policy.Validate(newPolicy(id, "exact:a")); (err == nil) != isTaken {
				t.Errorf("%s: %v", id, err)
			}
		}
	}
	for isTaken, paths := range map[bool][]string{
		true: {
			"exact:a/.../é", "prefix:a/", "glob:*", "glob:a/**/b", `regexp:a/\*`, "regexp:/?a", `regexp:\pL+`,
			"prefix:spike/system", "regexp:spike/system/(acl|secret)", "exact:a/spike/system/acl",
		},
		false: {
			"prefix:/tenants/acme/", "prefix:tenants/acme/*", "exact:a/*", "exact:a/", "prefix:a//", "glob:/**",
			"glob:a/*/", "exact:./a", "glob:a/../*", "glob:a/{b,c}", "glob:a/?", "prefix:^a/.*$", "prefix:a ",
			"regexp:^/a/.*$", "regexp:^a/$", "regexp:^$", "regexp:a$b", "regexp:a^b", "exact:spiffe://a.org/web",
			"exact:spike/system/acls", "exact:spike/system/cipher", "regexp:a|spike/system/acl",
		},
	} {
		for _, path := range paths {
			if _, err := policy.Validate(newPolicy("glob:**", path)); (err == nil) != isTaken {
				t.Errorf("%s: %v", path, err)
			}
		}
	}
}

func TestReservedPathsMustBeNamed(t *testing.T) {
	t.Parallel()
	for path, isGranted := range map[string]bool{
		"glob:**": false, "regexp:.*": false, "prefix:spike": false, "glob:*/system/**": false, "glob:spike/s**": false,
		"prefix:spike/system": true, "glob:spike/system/**": true, `regexp:^spike\/system\/.+$`: true,
	} {
		compiled, err := policy.Compile(newPolicy("glob:**", path))
		if err != nil {
			t.Fatal(err)
		}
		for _, reserved := range secret.SystemPaths {
			d := policy.NewSet(compiled).Decide(secret.Caller{ID: "spiffe://a.org/web"}, secret.Write, reserved)
			if d.Allowed != isGranted {
				t.Errorf("%s on %s: %v", path, reserved, d)
			}
		}
	}
}

// FuzzExactPatterns compares the grammars with the parsers of names.
func FuzzExactPatterns(f *testing.F) {
	for _, s := range []string{"a", "a/..", "spiffe://a/b", "spiffe://a/./b", "spiffe:///b", "é/\u00a0"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, name string) {
		if strings.ContainsAny(name, "*^ ") || secret.Path(name).IsReserved() || len(name) > policy.MaxPatternBytes {
			return
		}
		_, invalid := secret.ParsePath(name)
		if _, err := policy.Validate(newPolicy("glob:**", "exact:"+name)); (err == nil) != (invalid == nil) {
			t.Errorf("path %q: %v, but %v", name, err, invalid)
		}
		id, invalid := spiffeid.FromString(name)
		isID := invalid == nil && id.Path() != ""
		if _, err := policy.Validate(newPolicy("exact:"+name, "exact:a")); (err == nil) != isID {
			t.Errorf("id %q: %v, but %v", name, err, invalid)
		}
	})
}
