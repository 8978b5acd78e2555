package s3policy

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

func statementText(effect, principal, action, resource string, more ...string) string {
	return fmt.Sprintf(`{"Effect":%q,"Principal":%q,"Action":%q,"Resource":"arn:aws:s3:::%s"%s}`,
		effect, principal, action, resource, strings.Join(more, ""))
}

func policyText(rules ...string) string {
	return `{"Version":"2012-10-17","Statement":[` + strings.Join(rules, ",") + `]}`
}

func parse(t *testing.T, rules ...string) *Policy {
	t.Helper()
	p, err := Parse([]byte(policyText(rules...)))
	if err != nil {
		t.Fatalf("%s: %v", rules, err)
	}
	return p
}

func TestDecide(t *testing.T) {
	p := parse(t,
		statementText("Allow", "laptop", "s3:get*", "b/*"),
		statementText("Allow", "arn:aws:iam::home:root", "s3:*", "b"),
		statementText("Allow", "arn:aws:iam:::spiffe/td/web/*", "s3:GetObject", "b/*"),
		statementText("Deny", "*", "s3:*", "b/private/*", `,"Sid":"Private"`))
	for _, c := range []struct {
		request Request
		want    Decision
	}{
		{Request{AccessKeyID: "laptop", ObjectKey: "a/b"}, Decision{Allow, "#1"}},
		{Request{AccessKeyID: "laptop"}, Decision{}},
		{Request{AccessKeyID: "laptop", ObjectKey: "private/*\n\xff"}, Decision{Deny, "Private"}},
		{Request{Tenant: "laptop", ObjectKey: "a"}, Decision{}},
		{Request{Tenant: "home"}, Decision{Allow, "#2"}},
		{Request{Tenant: "home", ObjectKey: "a"}, Decision{}},
		{Request{SPIFFEID: "spiffe://td/web/a/b", ObjectKey: "a"}, Decision{Allow, "#3"}},
		{Request{SPIFFEID: "spiffe://other/td/web/a", ObjectKey: "a"}, Decision{}},
		{Request{AccessKeyID: "spiffe://td/web/a", ObjectKey: "a"}, Decision{}},
	} {
		c.request.Action, c.request.Bucket = "s3:GetObject", "b"
		if got := p.Decide(c.request); got != c.want {
			t.Errorf("%+v: got %v, want %v", c.request, got, c.want)
		}
	}
	if got := (*Policy)(nil).Decide(Request{}); got.Effect != NoEffect {
		t.Errorf("no policy: %v", got)
	}
}

func TestConditions(t *testing.T) {
	// Spaces separate requests, commas separate the values of one, and "-" is an absent key.
	for _, c := range []struct{ operator, wanted, met, unmet, malformed string }{
		{"StringEquals", `["a","b"]`, "a b c,a", "A c -", ""},
		{"StringNotEquals", `["a","b"]`, "c -", "a b c,a", ""},
		{"StringEqualsIfExists", `"a"`, "a -", "b", ""},
		{"StringNotEqualsIgnoreCase", `"a"`, "b", "A", ""},
		{"StringLike", `"a?*"`, "aä abc", "a -", ""},
		{"StringNotLike", `"a*"`, "b -", "ab", ""},
		{"ForAllValues:StringEquals", `["a","b"]`, "a,b -", "a,c", ""},
		{"ForAnyValue:StringEquals", `"a"`, "b,a", "b -", ""},
		{"ForAnyValue:StringNotEquals", `"a"`, "a,b", "a -", ""},
		{"ForAllValues:StringNotEquals", `"a"`, "b,c -", "b,a", ""},
		{"NumericNotEquals", `5`, "6 -", "5.0", "x NaN"},
		{"NumericLessThan", `"10"`, "9", "10 11 -", "x"},
		{"NumericLessThanEquals", `10`, "9 10", "11", ""},
		{"NumericGreaterThan", `10`, "11", "9 10", ""},
		{"NumericGreaterThanEquals", `10`, "10 11", "9", ""},
		{"DateNotEquals", `60`, "61", "1970-01-01T01:01:00+01:00", "today"},
		{"DateLessThan", `"1970-01-02"`, "86399", "86400", ""},
		{"DateLessThanEquals", `60`, "59 60", "61", ""},
		{"DateGreaterThan", `60`, "61", "59 60", ""},
		{"DateGreaterThanEquals", `60`, "60 61", "59", ""},
		{"Bool", `false`, "false", "true -", "0"},
		{"Null", `"true"`, "-", "true", ""},
		{"Null", `false`, "a", "-", ""},
		{"BinaryEquals", `"YQ=="`, "YQ==", "Yg==", "!"},
		{"IpAddress", `["10.0.0.0/8","fe80::1"]`, "::ffff:10.0.0.1 fe80::1%eth0", "11.0.0.1", "x"},
		{"NotIpAddress", `"10.0.0.0/8"`, "::1 -", "10.1.1.1", "10.1.1.1:80"},
		{"ArnLike", `"arn:*:s3:::b*"`, "arn:aws:s3:::b:c", "arn:a:b:s3:::b", "b"},
	} {
		condition := fmt.Sprintf(`,"Condition":{%q:{"S3:X-Amz-Acl":%s}}`, c.operator, c.wanted)
		for _, effect := range []Effect{Allow, Deny} {
			p := parse(t, statementText(effect.String(), "*", "s3:*", "b", condition))
			wants := map[string]bool{c.met: true, c.unmet: false, c.malformed: effect == Deny}
			for requests, want := range wants {
				for values := range strings.FieldsSeq(requests) {
					r := Request{Action: "s3:ListBucket", Bucket: "b"}
					if values != "-" {
						keys := map[string][]string{"s3:x-amz-acl": strings.Split(values, ",")}
						r.ConditionValues = func(key string) []string { return keys[key] }
					}
					if got := p.Decide(r).Effect == effect; got != want {
						t.Errorf("%v%s with %s: applies is %v", effect, condition, values, got)
					}
				}
			}
		}
	}
}

var sample = policyText(statementText("Deny", "laptop", "s3:GetObject", "b/*",
	`,"Condition":{"IpAddress":{"aws:SourceIp":"10.0.0.0/8"}}`))

func TestParseIsStrict(t *testing.T) {
	for old, replacements := range map[string][]string{
		`"Effect"`:       {`"effect"`, `"Effect":"Allow","Effect"`, `"Sid":"\n","Effect"`},
		`"Deny"`:         {`"deny"`, `["Deny"]`, `null`},
		`"Action"`:       {`"NotAction"`, `"Sid"`},
		`"laptop"`:       {`[]`, `""`, `null`, `{}`, `{"Service":"a"}`, `"l*"`, `"spiffe://*/a"`},
		`s3:GetObject`:   {`s3:GetObjekt`, `iam:*`, ``},
		`b/*`:            {``, `/a`, `b/${aws:username}`, "b/\xff"},
		`"IpAddress"`:    {`"ipaddress"`, `"NullIfExists"`, `"Bool":{},"IpAddress"`, `"Bool"`},
		`"aws:SourceIp"`: {`"aws:SourceVpc"`, `"s3:x-amz-*"`, `"aws:SourceIp":"::","aws:SourceIp"`},
		`"10.0.0.0/8"`:   {`"10.0.0.0/33"`, `[]`, `null`, `[["::"]]`},
		`2012-10-17`:     {`2013`, ``},
		`]}`:             {`]}{}`, `],"More":1}`, `]`},
	} {
		for _, replacement := range replacements {
			text := strings.Replace(sample, old, replacement, 1)
			if _, err := Parse([]byte(text)); secret.CodeOf(err) != secret.CodeInvalid {
				t.Errorf("%s: %v", text, err)
			}
		}
	}
	for _, principal := range []string{` ["a", "b"]`, ` { "AWS": "*" }`, `{"AWS":[ "a" ]}`} {
		if _, err := Parse([]byte(strings.Replace(sample, `"laptop"`, principal, 1))); err != nil {
			t.Errorf("%s: %v", principal, err)
		}
	}
	if _, err := Parse(make([]byte, MaxPolicyBytes+1)); secret.CodeOf(err) != secret.CodeTooLarge {
		t.Errorf("too large: %v", err)
	}
}

func randomWord(random *rand.Rand, alphabet string) string {
	letters, text := []rune(alphabet), ""
	for range 1 + random.IntN(4) {
		text += string(letters[random.IntN(len(letters))])
	}
	return text
}

// The model: a Deny wins wherever it stands, and wildcards match as regular expressions do.
func TestDecideAgreesWithModel(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	toRegexp := strings.NewReplacer("*", ".*", "?", ".")
	for range 1000 {
		r := Request{Action: "s3:GetObject", Bucket: "b", ObjectKey: randomWord(random, "aä/*")}
		var rules []string
		want := NoEffect
		for range 3 {
			effect, pattern := Allow+Effect(random.IntN(2)), randomWord(random, "aä/*?")
			rules = append(rules, statementText(effect.String(), "*", r.Action, "b/"+pattern))
			if regexp.MustCompile("^" + toRegexp.Replace(pattern) + "$").MatchString(r.ObjectKey) {
				want = max(want, effect)
			}
		}
		if got := parse(t, rules...).Decide(r); got.Effect != want {
			t.Fatalf("%s on %q: got %v, want %v", rules, r.ObjectKey, got, want)
		}
	}
}

// With exponential matching, this test would never end.
func TestManyWildcards(t *testing.T) {
	p := parse(t, statementText("Allow", "*", "s3:*", "b/"+strings.Repeat("*a", 500)+"b"))
	r := Request{Action: "s3:GetObject", Bucket: "b", ObjectKey: strings.Repeat("a", 1024)}
	if got := p.Decide(r); got.Effect != NoEffect {
		t.Error(got)
	}
}

func TestTheCostOfADecisionIsBounded(t *testing.T) {
	searches := slices.Repeat([]string{statementText("Deny", "*", "s3:*", "b/*a*")}, maxWildcardScansPerPolicy)
	parse(t, searches...)
	for name, rules := range map[string][]string{
		"many searches": append(searches, searches[0]),
		"a slow search": {statementText("Deny", "*", "s3:*", "b/*"+strings.Repeat("a?", 100)+"*")},
	} {
		if _, err := Parse([]byte(policyText(rules...))); err == nil || !strings.Contains(err.Error(), "too long") {
			t.Errorf("%s: %v", name, err)
		}
	}
	long := Request{Action: "s3:GetObject", Bucket: "b", ObjectKey: "k", ConditionValues: func(string) []string {
		return []string{strings.Repeat("a", maxConditionValueSize+1)}
	}}
	for effect, want := range map[string]Effect{"Allow": NoEffect, "Deny": Deny} {
		for _, pattern := range []string{`"a*"`, `"b*"`} {
			p := parse(t, statementText(effect, "*", "s3:*", "b/*",
				`,"Condition":{"StringLike":{"aws:UserAgent":`+pattern+`}}`))
			if got := p.Decide(long); got.Effect != want {
				t.Errorf("%s %s with a value that is too long: %v", effect, pattern, got)
			}
		}
	}
}

func FuzzMatchesWildcard(f *testing.F) {
	f.Add("a*?ü*b?", "axüüb日")
	f.Add("*??", "ü")
	f.Add("a*a", "a")
	f.Add("*?b*?", "\xffb\xe6\x97")
	f.Fuzz(func(t *testing.T, pattern, text string) {
		model, err := regexp.Compile(
			"(?s)^" + strings.NewReplacer(`\\`, `\\`, `\*`, ".*", `\?`, ".").Replace(regexp.QuoteMeta(pattern)) + "$")
		if err != nil || strings.ContainsRune(pattern, utf8.RuneError) { // the model takes it for any invalid byte
			return
		}
		if got := matchesWildcard(pattern, text); got != model.MatchString(text) {
			t.Errorf("%q on %q: %t", pattern, text, got)
		}
	})
}

func FuzzParse(f *testing.F) {
	f.Add(sample, "10.0.0.1")
	f.Fuzz(func(t *testing.T, text, value string) {
		p, err := Parse([]byte(text))
		if (p == nil) == (err == nil) || secret.CodeOf(err) == secret.CodeInternal {
			t.Fatalf("got %v, %v", p, err)
		}
		got := p.Decide(Request{
			AccessKeyID:     "laptop",
			Action:          "s3:GetObject",
			Bucket:          "b",
			ObjectKey:       value,
			ConditionValues: func(string) []string { return []string{value} },
		})
		if (got.Effect == NoEffect) != (got.StatementName == "") {
			t.Fatalf("got %+v", got)
		}
	})
}
