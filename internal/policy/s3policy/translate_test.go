package s3policy

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

func TestTranslateRefusesToWiden(t *testing.T) {
	for _, text := range []string{
		rule("Deny", "*", "s3:*", "b/*"),
		rule("Deny", "*", "s3:*", "b/*", when("Bool", "aws:SecureTransport", "true")),
		rule("Allow", "*", "s3:GetObject", "b/*"),
		rule("Allow", "*", "s3:PutObject", "b/*"),
		rule("Allow", "*", "s3:*", "b/*", when("IpAddress", "aws:SourceIp", "::1")),
		rule("Allow", "*", "s3:*", "b/*", when("StringLike", "s3:prefix", "a*")),
		rule("Allow", "*", "s3:ListBucket", "b", when("StringNotLike", "s3:prefix", "a*")),
		rule("Allow", "*", "s3:*", "*"),
		rule("Allow", "*", "s3:*", "spike"),
		rule("Allow", "*", "s3:*", "spike/s?stem/acl"),
		rule("Allow", "*", "s3:*", "spike/system/acl"),
		rule("Allow", "*", "s3:*", "b/"+strings.Repeat("a", 500)),
	} {
		if got, err := parse(t, text).Translate("n"); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
}

func TestTranslateNamesWhatHasNoMeaning(t *testing.T) {
	for _, text := range []string{
		rule("Deny", "*", "s3:*", "b/*", when("Bool", "aws:SecureTransport", "false")),
		rule("Allow", "*", "s3:*", "b/*", when("Bool", "aws:SecureTransport", "false")),
		rule("Allow", "laptop", "s3:*", "b/*"),
		rule("Allow", "*", "s3:PutBucketPolicy", "b"),
		rule("Allow", "*", "s3:ListBucket", "b/*"),
		rule("Allow", "*", "s3:Get*", "b"),
	} {
		if got, err := parse(t, text).Translate("n"); err != nil || got.Parts != nil || got.Notes == nil {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
}

func TestNexusDecidesAsTheDocumentDoes(t *testing.T) {
	random, allowed := rand.New(rand.NewPCG(3, 4)), 0
	for range 400 {
		id := "spiffe://td/" + word(random, "a.**?")
		action := []string{"s3:*", "s3:Get*"}[random.IntN(2)]
		p := parse(t, rule("Allow", id, action, "b/"+word(random, "ä./**?")),
			rule("Allow", id, "s3:List*", "b", when("StringLike", "s3:prefix", word(random, "ä/?")+"*")))
		translation, err := p.Translate("n")
		if err != nil && strings.Contains(err.Error(), "it matches no") { // such as "b//" or "spiffe://td/.."
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		var parts []*policy.Compiled
		for _, part := range translation.Parts {
			compiled, err := policy.Compile(part)
			if err != nil || !IsPartOf(part.Name, "n") || IsPartOf(part.Name, "n-s3") {
				t.Fatal(part, err)
			}
			parts = append(parts, compiled)
		}
		set := policy.NewSet(parts...)
		for range 50 {
			key, right := word(random, "ä./"), rights[random.IntN(len(rights))]
			r := Request{SPIFFEID: "spiffe://td/" + word(random, "a./"), Action: right.actions[0],
				Bucket: "b", Value: func(string) []string { return []string{key} }}
			if right.right != secret.List {
				r.Object = key
			}
			got := set.Decide(secret.Caller{ID: r.SPIFFEID}, right.right, secret.Path("b/"+key))
			if got.Allowed != (p.Decide(r).Effect == Allow) {
				t.Fatalf("%+v on %q: %+v by %+v", r, key, got, translation)
			}
			if got.Allowed {
				allowed++
			}
		}
	}
	if allowed < 500 {
		t.Errorf("only %d requests were allowed, which proves little", allowed)
	}
}
