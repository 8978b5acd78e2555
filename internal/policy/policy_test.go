package policy_test

import (
	"fmt"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

type fataler interface {
	Helper()
	Fatalf(string, ...any)
}

func mustCompile(t fataler, name string, id, path secret.Pattern, p secret.Permission) *policy.Compiled {
	t.Helper()
	c, err := policy.Compile(secret.Policy{Name: name, SPIFFEID: id, Path: path, Permissions: p})
	if err != nil {
		t.Fatalf("compile %s: %v", name, err)
	}
	return c
}

func appCaller(id string) secret.Caller { return secret.Caller{ID: id} }

const web = "spiffe://example.org/workload/web"

func TestDecide(t *testing.T) {
	t.Parallel()
	everyone := secret.Pattern{Kind: secret.Prefix, Text: "spiffe://example.org"}
	for _, c := range []struct {
		path    secret.Pattern
		ask     secret.Path
		allowed bool
	}{
		{secret.Pattern{Kind: secret.Exact, Text: "a/b"}, "a/b", true},
		{secret.Pattern{Kind: secret.Exact, Text: "a/b"}, "a/b/c", false},
		{secret.Pattern{Kind: secret.Exact, Text: "a/b"}, "xa/b", false},
		{secret.Pattern{Kind: secret.Prefix, Text: "a/b"}, "a/b", true},
		{secret.Pattern{Kind: secret.Prefix, Text: "a/b"}, "a/b/c", true},
		{secret.Pattern{Kind: secret.Prefix, Text: "a/b/"}, "a/b/c", true},
		{secret.Pattern{Kind: secret.Prefix, Text: "a/b"}, "a/bc", false},
		{secret.Pattern{Kind: secret.Glob, Text: "a/*/c"}, "a/b/c", true},
		{secret.Pattern{Kind: secret.Glob, Text: "a/*/c"}, "a/b/b/c", false},
		{secret.Pattern{Kind: secret.Glob, Text: "a/**/c"}, "a/b/b/c", true},
		{secret.Pattern{Kind: secret.Glob, Text: "a.b"}, "axb", false},
		{secret.Pattern{Kind: secret.Regexp, Text: "a|b"}, "a", true},
		{secret.Pattern{Kind: secret.Regexp, Text: "a|b"}, "ab", false},
		{secret.Pattern{Kind: secret.Regexp, Text: "^a/.*$"}, "a/x", true},
		{secret.Pattern{Kind: secret.Regexp, Text: "system"}, secret.SystemPoliciesPath, false},
		{secret.Pattern{Kind: secret.Regexp, Text: "(?i)^A$"}, "a", true},
		{secret.Pattern{Kind: secret.Exact, Text: "é, @b:c=d"}, "é, @b:c=d", true},
		{secret.Pattern{Kind: secret.Exact, Text: "é"}, "e\u0301", false},
		{secret.Pattern{Kind: secret.Prefix, Text: "漢字"}, "漢字/🔑", true},
		{secret.Pattern{Kind: secret.Prefix, Text: "漢"}, "漢字", false},
		{secret.Pattern{Kind: secret.Glob, Text: "~%/*"}, "~%/é è", true},
		{secret.Pattern{Kind: secret.Regexp, Text: "é."}, "é🔑", true},
	} {
		set := policy.NewSet(mustCompile(t, "p", everyone, c.path, secret.Read))
		if got := set.Decide(appCaller(web), secret.Read, c.ask); got.Allowed != c.allowed {
			t.Errorf("%s %q on %q: allowed %v, want %v", c.path.Kind, c.path.Text, c.ask, got.Allowed, c.allowed)
		}
		if set.Decide(appCaller(web), secret.Write, c.ask).Allowed {
			t.Errorf("%q: a policy for read granted write", c.path.Text)
		}
		if set.Decide(appCaller("spiffe://example.org.evil/workload/web"), secret.Read, c.ask).Allowed {
			t.Errorf("%q: granted to another trust domain", c.path.Text)
		}
	}
}

func TestRoles(t *testing.T) {
	t.Parallel()
	all := secret.Pattern{Kind: secret.Regexp, Text: ".*"}
	wide := policy.NewSet(mustCompile(t, "wide", all, all, secret.Super))
	none := policy.NewSet()
	paths := map[string]secret.Path{
		"secret": "a/b",
		"acl":    secret.SystemPoliciesPath,
		"list":   secret.SystemSecretsPath,
		"cipher": secret.SystemCipherPath,
	}
	for role, allowed := range map[secret.Role]string{
		secret.RoleNone:      "",
		secret.RoleSuperuser: "secret acl list cipher",
		secret.RoleAdmin:     "acl",
		secret.RoleOperator:  "secret list",
		secret.RoleLite:      "cipher",
		secret.RoleRecover:   "",
		secret.RoleRestore:   "",
		secret.RoleBootstrap: "",
		secret.RoleNexus:     "",
		secret.RoleKeeper:    "",
	} {
		for name, path := range paths {
			caller := secret.Caller{ID: "spiffe://example.org/x", Role: role}
			want := strings.Contains(allowed, name)
			if got := none.Decide(caller, secret.Write, path).Allowed; got != want {
				t.Errorf("role %q on %s without policies: %v, want %v", role, name, got, want)
			}
			switch role {
			case secret.RoleRecover, secret.RoleRestore, secret.RoleBootstrap, secret.RoleNexus, secret.RoleKeeper:
				if wide.Decide(caller, secret.Read, path).Allowed {
					t.Errorf("a policy gave the system identity %q access to %s", role, name)
				}
			}
		}
	}
}

// What a caller may list begins at the names that its policies allow.
func TestListableRanges(t *testing.T) {
	t.Parallel()
	everyone := secret.Pattern{Kind: secret.Prefix, Text: "spiffe://example.org"}
	set := policy.NewSet(mustCompile(t, "p", everyone, secret.Pattern{Kind: secret.Prefix, Text: "b"}, secret.List),
		mustCompile(t, "q", everyone, secret.Pattern{Kind: secret.Exact, Text: "d"}, secret.List),
		mustCompile(t, "r", everyone, secret.Pattern{Kind: secret.Exact, Text: "f"}, secret.Read))
	listed := set.ListableRanges(appCaller(web))
	for from, want := range map[string]string{"": "b", "a/x": "b", "b/x": "b/x", "c": "d", "d": "d", "e": "", "f": ""} {
		if next, ok := listed.Next(from); next != want || ok != (want != "") {
			t.Errorf("from %q on, the next name is %q, %v; want %q", from, next, ok, want)
		}
	}
	if !listed.Has("b/x") || listed.Has("a") || listed.Has("f") {
		t.Error("it has other names than the policies allow")
	}
}

// A list skips no name that a policy lets the caller list, however the policies overlap.
func TestListableRangesHideNothing(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		var list []*policy.Compiled
		for i := range rapid.IntRange(1, 5).Draw(t, "policies") {
			p := secret.Pattern{
				Kind: rapid.SampledFrom([]secret.MatchKind{
					secret.Exact, secret.Prefix, secret.Glob, secret.Regexp,
				}).Draw(t, "kind"),
				Text: rapid.StringMatching(`[ab][ab/*]{0,3}`).Draw(t, "text"),
			}
			if c, err := policy.Compile(secret.Policy{
				Name:        fmt.Sprint("p", i),
				SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web},
				Path:        p,
				Permissions: secret.List,
			}); err == nil {
				list = append(list, c)
			}
		}
		set := policy.NewSet(list...)
		listed := set.ListableRanges(appCaller(web))
		for range 20 {
			path := secret.Path(rapid.StringMatching(`[abc](/?[abc]){0,4}`).Draw(t, "path"))
			if set.Decide(appCaller(web), secret.List, path).Allowed && !listed.Has(path) {
				t.Fatalf("%q is hidden: %+v", path, listed)
			}
		}
	})
}

// SPIKE matches substrings. A pattern that relies on that must be refused, however the regular
// expression is written.
func TestParseSpikePatternRejectsUnanchored(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"a", "^a", "a$", "^a|b$", "^a|^b$", "(^a$)|b", "(?m)^a$", "^(a$)?", "(^)?a$", "^a$|", "", "^a b$",
		"^" + strings.Repeat("a", 499) + "$",
	} {
		if _, err := policy.ParseSpikePattern("path pattern", text, false); err == nil {
			t.Errorf("%q was accepted", text)
		}
	}
	for _, text := range []string{
		"^a$", "^a|b$|^c$"[:0] + "^a$|^b$", "^(a|b)$", "(^a$)", "^a/.*$", "^$", `^secrets/db-[0-9]+$`,
	} {
		if _, err := policy.ParseSpikePattern("path pattern", text, false); err != nil {
			t.Errorf("%q was refused: %v", text, err)
		}
	}
	if _, err := policy.ParseSpikePattern("SPIFFE id pattern",
		`^spiffe://example\.org/workload/.*$`, true); err != nil {
		t.Error(err)
	}
}

// A pattern is anchored if it matches a name anywhere only when it matches the whole name.
func TestAnchoredPatternsMatchWholeNames(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		text := rapid.StringMatching(`[\^$()|ab.*?+]{0,12}`).Draw(t, "pattern")
		pattern, err := policy.ParseSpikePattern("path pattern", text, false)
		if err != nil {
			return
		}
		whole, err := regexp.Compile(`\A(?:` + text + `)\z`)
		if err != nil {
			return
		}
		set := policy.NewSet(mustCompile(t, "p", secret.Pattern{Kind: secret.Exact, Text: web}, pattern, secret.Read))
		path := secret.Path(rapid.StringMatching(`[ab]{0,6}`).Draw(t, "path"))
		if got, want := set.Decide(appCaller(web), secret.Read, path).
			Allowed, whole.MatchString(string(path)); got != want {
			t.Fatalf("%q on %q: %v, the whole match says %v", text, path, got, want)
		}
	})
}

// The output of FormatSpikePattern must have the same meaning when it is read back.
func TestSpikePatternIsEquivalent(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		kind := rapid.SampledFrom([]secret.MatchKind{secret.Exact, secret.Prefix, secret.Glob, secret.Regexp}).Draw(t,
			"kind")
		text := rapid.StringMatching(`[ab./*]{1,8}`).Draw(t, "text")
		original, err := policy.Compile(secret.Policy{
			Name:        "p",
			Permissions: secret.Read,
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web},
			Path:        secret.Pattern{Kind: kind, Text: text},
		})
		if err != nil {
			return
		}
		shown, err := policy.ParseSpikePattern("path pattern", policy.FormatSpikePattern(original.Path), false)
		if err != nil {
			t.Fatalf("%s %q is shown as %q, which is refused: %v",
				kind, text, policy.FormatSpikePattern(original.Path), err)
		}
		again := mustCompile(t, "p", original.SPIFFEID, shown, secret.Read)
		path := secret.Path(rapid.StringMatching(`[ab./]{0,8}`).Draw(t, "path"))
		if a, b := policy.NewSet(original).Decide(appCaller(web), secret.Read,
			path), policy.NewSet(again).Decide(appCaller(web), secret.Read, path); a != b {
			t.Fatalf("%s %q on %q: %v, its wire form %q: %v",
				kind, text, path, a, policy.FormatSpikePattern(original.Path), b)
		}
	})
}

func TestCompileRefuses(t *testing.T) {
	t.Parallel()
	good := secret.Pattern{Kind: secret.Exact, Text: "a"}
	for name, p := range map[string]secret.Policy{
		"no name":       {SPIFFEID: good, Path: good, Permissions: secret.Read},
		"no permission": {Name: "p", SPIFFEID: good, Path: good},
		"untyped":       {Name: "p", SPIFFEID: good, Path: secret.Pattern{Text: "a"}, Permissions: secret.Read},
		"empty pattern": {
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact},
			Path:        good,
			Permissions: secret.Read,
		},
		"long pattern": {
			Name:        "p",
			SPIFFEID:    good,
			Path:        secret.Pattern{Kind: secret.Exact, Text: strings.Repeat("a", 501)},
			Permissions: secret.Read,
		},
		"bad regexp": {
			Name:        "p",
			SPIFFEID:    good,
			Path:        secret.Pattern{Kind: secret.Regexp, Text: "("},
			Permissions: secret.Read,
		},
		"only a slash": {
			Name:        "p",
			SPIFFEID:    good,
			Path:        secret.Pattern{Kind: secret.Prefix, Text: "/"},
			Permissions: secret.Read,
		},
		"control byte": {
			Name:        "p",
			SPIFFEID:    good,
			Path:        secret.Pattern{Kind: secret.Exact, Text: "a\x00"},
			Permissions: secret.Read,
		},
	} {
		if _, err := policy.Compile(p); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A policy may be long, but must not expand to much more than its text. Three patterns of a few
// hundred bytes once slowed each read to 0.7 s.
func TestPatternsStaySmall(t *testing.T) {
	t.Parallel()
	for text, ok := range map[string]bool{
		"^" + strings.Repeat("a", 498) + "$":        true,
		"^(" + strings.Repeat("a|b|", 120) + "c)$":  true,
		"^ns/[a-z0-9-]{1,63}/sa/[a-z0-9-]{1,63}$":   true,
		"^" + strings.Repeat(".{1000}", 71) + "$":   false,
		"^" + strings.Repeat(".{0,1000}", 54) + "$": false,
		"^((a{30}){30}){30}$":                       false,
		"^(a{400,}|b)$":                             true,
		"^(a{999,}b{999,})$":                        false,
		`^\pL{5}$`:                                  true,
		`^\pL{480}$`:                                false, // took 4 MB
	} {
		_, err := policy.Validate(secret.Policy{
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://example.org/a"},
			Path:        secret.Pattern{Kind: secret.Regexp, Text: text},
			Permissions: secret.Read,
		})
		if ok != (err == nil) {
			t.Errorf("%.20s…: %v", text, err)
		}
	}
	widest := strings.Repeat("*a", 150)
	if _, err := policy.Validate(secret.Policy{
		Name:        "p",
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://example.org/a"},
		Path:        secret.Pattern{Kind: secret.Glob, Text: widest},
		Permissions: secret.Read,
	}); err != nil {
		t.Errorf("a glob with 150 wildcards: %v", err)
	}
}

func TestSetWithIsACopy(t *testing.T) {
	t.Parallel()
	any := secret.Pattern{Kind: secret.Glob, Text: "**"}
	a := policy.NewSet(mustCompile(t, "a", any, any, secret.Read))
	b := a.WithChanges(nil, []string{"a"})
	if !a.Decide(appCaller(web), secret.Read, "x").Allowed || b.Decide(appCaller(web), secret.Read, "x").Allowed {
		t.Error("dropping a policy changed the old set, or not the new one")
	}
}

// The target is 5 µs with 1,000 policies on an unchanged view.
func BenchmarkDecide(b *testing.B) {
	for _, n := range []int{10, 1000, 10000} {
		var list []*policy.Compiled
		for i := range n {
			list = append(list, mustCompile(b, fmt.Sprintf("p%d", i),
				secret.Pattern{Kind: secret.Regexp, Text: `^spiffe://example\.org/workload/.*$`},
				secret.Pattern{Kind: secret.Regexp, Text: fmt.Sprintf("^tenants/t%d/.*$", i)}, secret.Read))
		}
		set := policy.NewSet(list...)
		b.Run(fmt.Sprintf("policies=%d", n), func(b *testing.B) {
			for b.Loop() {
				if !set.Decide(appCaller(web), secret.Read, "tenants/t7/db").Allowed {
					b.Fatal("denied")
				}
			}
		})
	}
}

// The most that one policy can cost: a decision in time, and each peer in memory.
func BenchmarkWorstPolicy(b *testing.B) {
	for _, text := range []string{
		".{0,480}", "(.{0,30}){15}", strings.Repeat("a?", 200), strings.Repeat(".*a", 120),
		`\pL{5}`, strings.Repeat(`\pL`, 5), "[acegikmoqsuwy024689]{160}", strings.Repeat("(a|b)",
			90), strings.Repeat("(a)", 160),
	} {
		p := secret.Policy{
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web},
			Path:        secret.Pattern{Kind: secret.Regexp, Text: text + "!"},
			Permissions: secret.Read,
		}
		steps, err := policy.Validate(p)
		if err != nil {
			b.Error(text, err)
			continue
		}
		b.Run(fmt.Sprintf("%.20s", text), func(b *testing.B) {
			var before, after runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&before)
			var copies [16]*policy.Compiled
			for i := range copies {
				copies[i], _ = policy.Compile(p)
			}
			runtime.GC()
			runtime.ReadMemStats(&after)
			set, path := policy.NewSet(copies[:]...), secret.Path(strings.Repeat("a", secret.MaxPathBytes))
			for b.Loop() {
				set.Decide(appCaller(web), secret.Read, path)
			}
			size := float64(after.HeapAlloc-before.HeapAlloc) / float64(len(copies))
			b.ReportMetric(float64(steps), "steps")
			b.ReportMetric(size, "B/policy")
			b.ReportMetric(size/float64(steps), "B/step")
		})
	}
}

// A regular expression is accepted only if it is valid on its own. It then matches exactly the
// same whole names as with Go's own grouping.
func FuzzRegexpMatchesWholeNames(f *testing.F) {
	for _, s := range [][2]string{
		{"a|b", "ab"},
		{"a)|(b", "xb"},
		{"^a$|^b$", "b"},
		{"(?m)^a$", "x\na"},
		{`\Qa`, "a"},
		{"a$|b", "ba"},
		{"(?i)^A", "ab"},
		{"", ""},
		{"\ufffd", "\xff"},
		{`\x{d800}`, "\ufffd"},
		{`^\x{d800}$`, "\ufffd"},
	} {
		f.Add(s[0], s[1])
	}
	f.Fuzz(func(t *testing.T, text, name string) {
		p := secret.Policy{
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web},
			Path:        secret.Pattern{Kind: secret.Regexp, Text: text},
			Permissions: secret.Read,
		}
		c, err := policy.Compile(p)
		if err != nil {
			return
		}
		if _, err := regexp.Compile(text); err != nil {
			t.Fatalf("%q is no regular expression, and was accepted", text)
		}
		whole, err := regexp.Compile("^(?:" + text + ")$")
		if err != nil {
			return // too large once the anchors are added
		}
		got := policy.NewSet(c).Decide(appCaller(web), secret.Read, secret.Path(name)).Allowed
		// Go's regexp takes an invalid byte for U+FFFD, where a policy compares bytes and may deny. It
		// also disagrees with itself on whether a surrogate, such as \x{d800}, matches U+FFFD.
		if strings.ContainsRune(name, utf8.RuneError) && (!got || strings.Contains(text, `\x{`)) {
			return
		}
		if got != whole.MatchString(name) {
			t.Fatalf("%q on %q: allowed %v", text, name, got)
		}
		shown := regexp.MustCompile(policy.FormatSpikePattern(p.Path))
		if shown.MatchString(name) != whole.MatchString(name) {
			t.Fatalf("%q is shown as %q, which means something else on %q", text, shown, name)
		}
	})
}

func TestPoliciesAreKeyedByName(t *testing.T) {
	t.Parallel()
	every := secret.Pattern{Kind: secret.Glob, Text: "**"}
	named := func(name string, p secret.Permission) *policy.Compiled { return mustCompile(t, name, every, every, p) }
	s := policy.NewSet(named("c", secret.Read), named("d", secret.Read), named("b", secret.List)).
		WithChanges([]*policy.Compiled{named("c", secret.List), named("a", secret.List)}, []string{"d"})
	if p, ok := s.Get("c"); !ok || p.Permissions != secret.List {
		t.Error("replaced:", p, ok)
	}
	if _, ok := s.Get("d"); ok {
		t.Error("a dropped policy exists")
	}
	if l := s.List(); len(l) != 3 || l[0].Name+l[1].Name+l[2].Name != "abc" {
		t.Error(l)
	}
	if d := s.Decide(appCaller("x"), secret.List, "x"); d.GrantedBy != "policy a" {
		t.Error(d)
	}
	if l := s.ListableRanges(secret.Caller{ID: "x", Role: secret.RoleNexus}); len(l) != 0 {
		t.Error("policies let a peer list", l)
	}
}

// Overlapping patterns add up to their names, and to no others.
func TestListableRangesAreNoWiderThanPatterns(t *testing.T) {
	t.Parallel()
	const all = "a a-b a/b a/c a0 ab abc ac b c"
	kinds := map[string]secret.MatchKind{
		"exact":  secret.Exact,
		"prefix": secret.Prefix,
		"glob":   secret.Glob,
		"regexp": secret.Regexp,
	}
	for patterns, want := range map[string]string{
		"exact:a":                 "a",
		"prefix:a/":               "a a/b a/c",
		"glob:b*":                 "b",
		"glob:ab* glob:ac*":       "ab abc ac",
		"exact:ab glob:ab*":       "ab abc",
		"glob:a/* exact:a/b":      "a/b a/c",
		"exact:c exact:b exact:a": "a b c",
		"glob:** exact:a exact:b": all,
		"regexp:^ab$":             "ab abc",
		"regexp:ab.*":             "ab abc",
		"regexp:((ab))":           "ab abc",
		"regexp:(?i)AB":           all,
		"regexp:[ac]b":            all,
		"regexp:^a$|^b$":          all,
		"regexp:(^a)b$":           all,
	} {
		var list []*policy.Compiled
		for i, p := range strings.Fields(patterns) {
			kind, text, _ := strings.Cut(p, ":")
			list = append(list, mustCompile(t, fmt.Sprint("p", i), secret.Pattern{Kind: secret.Exact, Text: web},
				secret.Pattern{Kind: kinds[kind], Text: text}, secret.List))
		}
		listed := policy.NewSet(list...).ListableRanges(appCaller(web))
		got := slices.DeleteFunc(strings.Fields(all), func(name string) bool { return !listed.Has(secret.Path(name)) })
		if strings.Join(got, " ") != want {
			t.Errorf("%s: %q, want %q", patterns, got, want)
		}
	}
}

// Every peer gives the same reason: the policy with the shortest literal, and then the first name.
func TestReasonOfADecisionIsStable(t *testing.T) {
	t.Parallel()
	var list []*policy.Compiled
	for i := range 64 {
		list = append(list, mustCompile(t, fmt.Sprintf("p%02d", i), secret.Pattern{Kind: secret.Exact, Text: web},
			secret.Pattern{Kind: secret.Prefix, Text: strings.Repeat("a/", max(1, 33-i))}, secret.Read))
	}
	for role, by := range map[secret.Role]string{
		secret.RoleNone:      "policy p32",
		secret.RoleAdmin:     "policy p32",
		secret.RoleLite:      "policy p32",
		secret.RoleSuperuser: "role superuser",
	} {
		for _, path := range []string{"a", strings.Repeat("a/", 40) + "a"} {
			if d := policy.NewSet(list...).Decide(secret.Caller{ID: web, Role: role}, secret.Read,
				secret.Path(path)); d.GrantedBy != by {
				t.Errorf("role %q on %s: %+v", role, path, d)
			}
		}
	}
}

// An error names the argument and the fault. It never quotes the pattern, which is secret.
func TestErrorsNameThePatternWithoutQuotingIt(t *testing.T) {
	t.Parallel()
	check := func(err error, subject, why string) {
		t.Helper()
		e, ok := err.(*secret.Error)
		if !ok || e.Subject != subject || !strings.Contains(e.Message, why) || strings.Contains(e.Message, "acme") ||
			(e.Reason == "pattern_not_anchored") != (why == "not anchored") {
			t.Errorf("%#v, want %s: %s", err, subject, why)
		}
	}
	good := secret.Pattern{Kind: secret.Exact, Text: "a"}
	for bad, why := range map[secret.Pattern]string{
		{Kind: secret.Exact}:                  "1 to 500",
		{Kind: secret.Exact, Text: "acme\n"}:  "printable",
		{Kind: secret.Prefix, Text: "/"}:      "matches nothing",
		{Kind: secret.Regexp, Text: "(acme"}:  "not a valid",
		{Kind: secret.Regexp, Text: `\Qacme`}: "not a valid", // it would quote the added anchor
		{Text: "acme"}:                        "kind",
	} {
		_, err := policy.Validate(secret.Policy{Name: "p", SPIFFEID: bad, Path: good, Permissions: secret.Read})
		check(err, "SPIFFE id pattern", why)
		_, err = policy.Validate(secret.Policy{Name: "p", SPIFFEID: good, Path: bad, Permissions: secret.Read})
		check(err, "path pattern", why)
	}
	for text, why := range map[string]string{
		"^acme$":           "does not allow",
		"^spiffe://(acme$": "not a valid",
		"spiffe://acme":    "not anchored",
	} {
		_, err := policy.ParseSpikePattern("id", text, true)
		check(err, "id", why)
	}
}

// A SPIKE client reads back the text that it wrote.
func TestAnchoredPatternKeepsItsText(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"^a$", "^a$|^b$", "(^a$)"} {
		if p, err := policy.ParseSpikePattern("path", text, false); err != nil || policy.FormatSpikePattern(p) != text {
			t.Errorf("%q became %q, %v", text, policy.FormatSpikePattern(p), err)
		}
	}
}
