package policy

import (
	"fmt"
	"testing"

	"github.com/spike-ha/spike-ha/secret"
)

// A set keeps the rules of a bounded number of callers, however many identities ask.
func TestCallerCacheIsBounded(t *testing.T) {
	t.Parallel()
	s := NewSet()
	for i := range maxCachedCallers + maxCachedCallers/8 {
		s.Decide(secret.Caller{ID: fmt.Sprint("spiffe://example.org/caller/", i)}, secret.Read, "a")
	}
	kept := 0
	s.policiesByCaller.Range(func(any, any) bool {
		kept++
		return true
	})
	if kept != 4096 {
		t.Errorf("%d selections are kept, want 4096", kept)
	}
}

func TestRulesOfACallerAreSelectedOnce(t *testing.T) {
	t.Parallel()
	s := NewSet()
	if first := s.policiesFor("a"); s.policiesFor("b") == first || s.policiesFor("a") != first {
		t.Error("the set does not keep one selection for each caller")
	}
}
