package policy_test

import (
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// A policy never grants a right outside the folder that FolderOf names.
func FuzzPolicyStaysInItsFolder(f *testing.F) {
	kinds := []secret.MatchKind{secret.Exact, secret.Prefix, secret.Glob, secret.Regexp}
	for _, seed := range [][2]string{
		{"team", "team-b/x"},
		{"team/", "team"},
		{"team*", "team-b"},
		{"team/**", "team/a/b"},
		{"team/x|other", "other"},
		{"^team/a$|^other$", "other"},
		{"(?i)team/.*", "TEAM/x"},
		{"team/?.*", "team-b"},
		{"team/x)|(.*", "other"},
		{"spike/system*/acl", "spike/system/acl"},
		{"spike/system/acl", "spike/system/acl"},
		{"spike/system/acl/team*", "spike/system/acl/team-b"},
		{"spike/system/acl/spike/system/acl/a", "spike/x"},
		{"spike/**", "spike/system/secret"},
		{"spike/system/acl/team/**", "spike/system/acl/team/a"},
	} {
		for kind := range kinds {
			f.Add(uint8(kind), seed[0], seed[1])
		}
	}
	f.Fuzz(func(t *testing.T, kind uint8, text, path string) {
		caller, pattern := secret.Caller{ID: "spiffe://example.org/a"}, secret.Pattern{Kind: kinds[kind%4], Text: text}
		compiled, err := policy.Compile(secret.Policy{
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: caller.ID},
			Path:        pattern,
			Permissions: secret.Super,
		})
		folder := policy.FolderOf(pattern)
		if err != nil || folder == "" ||
			!policy.NewSet(compiled).Decide(caller, secret.Read, secret.Path(path)).Allowed {
			return
		}
		inner := strings.TrimPrefix(path, "spike/system/acl/")
		if secret.Path(inner).IsReserved() && inner == path || !strings.HasPrefix(inner+"/", folder+"/") {
			t.Fatalf("%v is said to stay in %q, and matches %q", pattern, folder, path)
		}
	})
}
