package vaultpolicy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/vaultpolicy"
	"github.com/spike-ha/spike-ha/secret"
)

// inputOf returns an input with the policy "p", and with the policy "other" for the identities of otherID.
func inputOf(text, other, otherID string) vaultpolicy.Input {
	return vaultpolicy.Input{
		Policies: map[string]string{"p": text, "other": other},
		Identities: map[string][]secret.Pattern{
			"p":     {{Kind: secret.Exact, Text: "spiffe://a/web"}},
			"other": {{Kind: secret.Prefix, Text: "spiffe://a/" + otherID}},
		},
		Mounts: []vaultpolicy.Mount{
			{Path: "kv", Folder: "two", KVVersion: 2},
			{Path: "old", Folder: "one", KVVersion: 1},
		},
	}
}

func rule(path, capabilities string) string {
	return fmt.Sprintf("path %q { capabilities = [\"%s\"] }\n", path, strings.ReplaceAll(capabilities, " ", `","`))
}

func TestTranslate(t *testing.T) {
	t.Parallel()
	readAll := rule("kv/+/a/*", "read")
	for _, x := range []struct {
		text, other, otherID string
		allowWider           bool
		want, finding        string
	}{
		{text: readAll, want: "glob:two/a/** [read]"},
		{text: `{"path":{"kv/+/a":{"capabilities":["read"]}}}`, want: "exact:two/a [read]"},
		{text: `path "kv/*" { policy = "write" }`, want: "glob:two/** [read write list]"},
		{text: rule("kv/+/+/db", "read"), want: "glob:two/*/db [read]"},
		{text: rule("kv/data/a", "read"), finding: "--allow-wider-read"},
		{
			text:       rule("kv/data/a", "read"),
			allowWider: true,
			want:       "exact:two/a [read]",
			finding:    "read on kv/metadata/a",
		},
		{text: rule("kv/data/a", "create update"), finding: "update on kv/destroy/a"},
		{text: rule("kv/data/a", "create"), allowWider: true, finding: `needs "update"`},
		{text: rule("kv/data/a", "create update") + rule("kv/destroy/*", "deny"), allowWider: true, finding: "denies"},
		{text: rule("kv/metadata/a", "read"), allowWider: true, finding: `needs "read"`},
		{text: readAll + rule("kv/data/a/admin", "deny"), finding: "no exceptions"},
		{text: readAll + rule("kv/data/a/b/*", "create"), finding: "no exceptions"},
		{text: readAll + rule("kv/data/b/*", "deny"), want: "glob:two/a/** [read]", finding: "no deny rules"},
		{text: readAll, other: rule("kv/+/a/*", "deny"), otherID: "web", finding: "no exceptions"},
		{text: readAll, other: rule("kv/+/a/*", "deny"), otherID: "we", want: "glob:two/a/** [read]", finding: "deny"},
		{text: readAll + rule("kv/data/{{identity.entity.id}}", "deny"), finding: "no exceptions"},
		{text: rule("kv/+/{{identity.entity.id}}/*", "read"), finding: "no templates"},
		{text: `path "kv/*" { capabilities = ["read"] required_parameters = ["x"] }`, finding: "required_parameters"},
		{
			text:    `{"path":{"kv/*":{"capabilities":["read"],"denied_parameters":{"x":[]}}}}`,
			finding: "denied_parameters",
		},
		{text: rule("kv/metadata/a/*", "list"), want: "glob:two/a/** [list]"},
		{text: rule("kv/metadata/a", "list"), want: "glob:two/a/* [list]"},
		{text: rule("kv/metadata/+/db/*", "list"), finding: "reveal names"},
		{text: rule("kv/metadata/a*", "list"), finding: "reveal names"},
		{text: rule("kv/metadata/a/*", "list") + rule("kv/metadata/a", "deny"), finding: "take it away"},
		{text: rule("kv/+/*/a", "read"), finding: "no wildcard"},
		{text: rule("old/a", "create update delete"), want: "exact:one/a [write]"},
		{text: rule("old/a", "read"), finding: "later writes"},
		{text: rule("sys/*", "read"), finding: "grants nothing"},
	} {
		in := inputOf(x.text, x.other, x.otherID)
		in.AllowWiderRead, in.AllowWiderWrite = x.allowWider, x.allowWider
		result, err := vaultpolicy.Translate(in)
		var got []string
		for _, p := range result.Policies {
			got = append(got, fmt.Sprintf("%s:%s %v", p.Path.Kind, p.Path.Text, p.Permissions))
		}
		findings := append(result.Problems, result.Widened...)
		if err != nil || strings.Join(got, ", ") != x.want || (x.finding == "") != (len(findings) == 0) ||
			!strings.Contains(fmt.Sprint(findings), x.finding) {
			t.Errorf("%s: %v, %v, %v", x.text, got, findings, err)
		}
	}
}

func TestTranslateRefusesNestedFolders(t *testing.T) {
	t.Parallel()
	in := inputOf(rule("kv/*", "read"), "", "x")
	in.Mounts[0].Folder = ""
	if _, err := vaultpolicy.Translate(in); err == nil {
		t.Error("rights on one engine reach the other")
	}
}

func FuzzTranslate(f *testing.F) {
	f.Add(rule("kv/+/a/*", "read list"))
	f.Add(`{"path":{"*":{"policy":"sudo"}}}`)
	f.Fuzz(func(t *testing.T, text string) {
		result, _ := vaultpolicy.Translate(inputOf(text, "", "x"))
		for _, p := range result.Policies {
			if !strings.HasPrefix(p.Path.Text, "one/") && !strings.HasPrefix(p.Path.Text, "two/") {
				t.Errorf("a right outside the folders: %v", p)
			}
		}
	})
}
