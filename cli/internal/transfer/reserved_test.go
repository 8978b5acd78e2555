package transfer

import (
	"testing"

	"github.com/spike-ha/spike-ha/secret"
)

func TestNoteAboutReservedPathsIsTrue(t *testing.T) {
	t.Parallel()
	for expression, want := range map[string]bool{
		`^.*$`:                 true,
		`^[a-z]+/system/acl$`:  true,
		`^shop/.*$`:            false,
		`^spike/system/acl$`:   false,
		`^spike\/system/acl$`:  false,
		`^spike/syste[m]/acl$`: false,
	} {
		if losesSystemPath(secret.Pattern{Kind: secret.Regexp, Text: expression}) != want {
			t.Errorf("%s: want %v", expression, want)
		}
	}
}
