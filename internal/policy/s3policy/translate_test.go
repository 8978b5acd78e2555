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
		statementText("Deny", "*", "s3:*", "b/*"),
		statementText("Deny", "*", "s3:*", "b/*", conditionJSON("Bool", "aws:SecureTransport", "true")),
		statementText("Allow", "*", "s3:GetObject", "b/*"),
		statementText("Allow", "*", "s3:PutObject", "b/*"),
		statementText("Allow", "*", "s3:*", "b/*", conditionJSON("IpAddress", "aws:SourceIp", "::1")),
		statementText("Allow", "*", "s3:*", "b/*", conditionJSON("StringLike", "s3:prefix", "a*")),
		statementText("Allow", "*", "s3:ListBucket", "b", conditionJSON("StringNotLike", "s3:prefix", "a*")),
		statementText("Allow", "*", "s3:*", "*"),
		statementText("Allow", "*", "s3:*", "spike"),
		statementText("Allow", "*", "s3:*", "spike/s?stem/acl"),
		statementText("Allow", "*", "s3:*", "spike/system/acl"),
		statementText("Allow", "*", "s3:*", "b/"+strings.Repeat("a", 500)),
	} {
		if got, err := parse(t, text).TranslateToSecretPolicies("n"); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
}

func TestTranslateNamesWhatHasNoMeaning(t *testing.T) {
	for _, text := range []string{
		statementText("Deny", "*", "s3:*", "b/*", conditionJSON("Bool", "aws:SecureTransport", "false")),
		statementText("Allow", "*", "s3:*", "b/*", conditionJSON("Bool", "aws:SecureTransport", "false")),
		statementText("Allow", "laptop", "s3:*", "b/*"),
		statementText("Allow", "*", "s3:PutBucketPolicy", "b"),
		statementText("Allow", "*", "s3:ListBucket", "b/*"),
		statementText("Allow", "*", "s3:Get*", "b"),
	} {
		if got, err := parse(t, text).TranslateToSecretPolicies("n"); err != nil || got.Policies != nil ||
			got.IgnoredPartNotes == nil {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
}

func TestNexusDecidesAsTheDocumentDoes(t *testing.T) {
	random, allowed := rand.New(rand.NewPCG(3, 4)), 0
	for range 400 {
		id := "spiffe://td/" + randomWord(random, "a.**?")
		action := []string{"s3:*", "s3:Get*"}[random.IntN(2)]
		p := parse(t, statementText("Allow", id, action, "b/"+randomWord(random, "ä./**?")),
			statementText("Allow", id,
				"s3:List*", "b", conditionJSON("StringLike", "s3:prefix", randomWord(random, "ä/?")+"*")))
		translation, err := p.TranslateToSecretPolicies("n")
		if err != nil && strings.Contains(err.Error(), "the pattern matches no") { // such as "b//" or "spiffe://td/.."
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		var parts []*policy.Compiled
		for _, part := range translation.Policies {
			compiled, err := policy.Compile(part)
			if err != nil || !IsTranslatedPolicyName(part.Name, "n") || IsTranslatedPolicyName(part.Name, "n-s3") {
				t.Fatal(part, err)
			}
			parts = append(parts, compiled)
		}
		set := policy.NewSet(parts...)
		for range 50 {
			key, right := randomWord(random, "ä./"), actionsByPermission[random.IntN(len(actionsByPermission))]
			r := Request{
				SPIFFEID:        "spiffe://td/" + randomWord(random, "a./"),
				Action:          right.actions[0],
				Bucket:          "b",
				ConditionValues: func(string) []string { return []string{key} },
			}
			if right.right != secret.List {
				r.ObjectKey = key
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
