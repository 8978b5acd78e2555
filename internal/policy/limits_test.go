package policy_test

import (
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// The size of a policy counts towards the limit of the state. Both patterns count alike.
func TestSizeOfPatterns(t *testing.T) {
	t.Parallel()
	const refused = -1
	every := secret.Pattern{Kind: secret.Regexp, Text: ".*"}
	for text, steps := range map[string]int{
		"abc": 3, ".": 1, ".+": 2, "(a)": 3, "a*": 2, "ab|cd": 5, "[acegikm]": 1, "[acegikmo]": 2,
		"a{0,}": 1, "a{3,}": 3, "a{2,5}": 5, "(ab){3}": 12, "a{510}": 510, strings.Repeat("a", 500): 500,
		"a{511}": refused, strings.Repeat("a", 501): refused, "(": refused, "": refused, "a\x00": refused,
	} {
		p := secret.Pattern{Kind: secret.Regexp, Text: text}
		pairs := [][2]secret.Pattern{{every, p}}
		if text == ".+" || steps == refused { // the others match no SPIFFE id
			pairs = append(pairs, [2]secret.Pattern{p, every})
		}
		for _, pair := range pairs {
			size, err := policy.Validate(secret.Policy{
				Name:        "p",
				SPIFFEID:    pair[0],
				Path:        pair[1],
				Permissions: secret.Read,
			})
			if (err != nil) != (steps == refused) || err == nil && size != steps+2 {
				t.Errorf("%.20q: %d, %v", text, size, err)
			}
		}
	}
	check := func(p secret.Pattern) (int, error) {
		return policy.Validate(secret.Policy{
			Name:        "p",
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://a/b"},
			Path:        p,
			Permissions: secret.Read,
		})
	}
	if size, err := check(secret.Pattern{Kind: secret.Glob, Text: "(*"}); size != 6 || err != nil {
		t.Error("a glob:", size, err)
	}
	for text, why := range map[string]string{strings.Repeat("(", 501): "1 to 500 bytes", "(a{600})": "too complex"} {
		if _, err := check(secret.Pattern{Kind: secret.Regexp, Text: text}); err == nil ||
			!strings.Contains(err.Error(), why) {
			t.Errorf("%.20q: %v", text, err)
		}
	}
	for n, taken := range map[int]bool{500: true, 501: false} {
		if _, err := policy.ParseSpikePattern("path", "^"+strings.Repeat("a", n-2)+"$", false); (err == nil) != taken {
			t.Error(n, err)
		}
	}
}
