package store_test

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Changes of different policies at one peer run one at a time. They name the same revision, so otherwise most
// of them would be refused and proposed again.
func TestPolicyWritesAreSerialized(t *testing.T) {
	t.Parallel()
	const writers, each = 16, 8
	w := newFixture(t)
	before := w.log.index
	var wait sync.WaitGroup
	for i := range writers {
		wait.Go(func() {
			for range each {
				p := secret.Policy{
					Name:        fmt.Sprint("p", i),
					Permissions: secret.Read,
					SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
					Path:        secret.Pattern{Kind: secret.Prefix, Text: "web/"},
				}
				if _, err := w.PutPolicy(ctx, su, p); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wait.Wait()
	if n := w.log.index - before; n != writers*each {
		t.Errorf("%d changes took %d proposals", writers*each, n)
	}
}

// Another peer changes a policy while a put of a policy is in flight. The put is decided again only
// if that change can matter to it.
func TestPolicyPutBesideAnotherPeer(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	other := w.newPeerStore()
	reader := func(name string) secret.Policy {
		return secret.Policy{
			Name:        name,
			Permissions: secret.Read,
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
			Path:        secret.Pattern{Kind: secret.Prefix, Text: "web/"},
		}
	}
	var first secret.Policy
	meanwhile := func(name string) {
		w.log.before = func(*fsmpb.Command) {
			if _, err := other.PutPolicy(ctx, su, reader(name)); err != nil {
				t.Error(err)
			}
			first, _ = other.GetPolicy(ctx, su, name)
		}
	}

	before := w.log.index
	meanwhile("another")
	if _, err := w.PutPolicy(ctx, su, reader("mine")); err != nil || w.log.index != before+2 {
		t.Errorf("two different policies took %d proposals: %v", w.log.index-before, err)
	}

	meanwhile("same")
	w.allow("same", "later/", secret.Read)
	if p, err := w.GetPolicy(ctx, su, "same"); err != nil || p.Path.Text != "later/" ||
		!p.CreatedAt.Equal(first.CreatedAt) {
		t.Errorf("%+v replaced %+v: %v", p, first, err)
	}

	w.allow("delegate", string(secret.SystemPoliciesPath), secret.Write)
	if _, err := w.PutPolicy(ctx, web, reader("in-time")); err != nil {
		t.Fatal(err)
	}
	meanwhile("delegate") // takes the right away
	_, err := w.PutPolicy(ctx, web, reader("too-late"))
	wantCode(t, err, secret.CodeDenied)
}

func TestPolicyKeepsItsCreationTime(t *testing.T) {
	t.Parallel()
	w, want := newFixture(t), policyNamed("p")
	want.CreatedAt = time.Unix(1, 0).UTC()
	s := w.newPeerStore(func(c *store.Config) { c.Now = func() time.Time { return want.UpdatedAt } })
	for _, want.UpdatedAt = range []time.Time{want.CreatedAt, want.CreatedAt.Add(time.Hour)} {
		wantCode(t, errOf(s.PutPolicy(ctx, su, policyNamed("p"))), "")
		if got, err := s.ListPolicies(ctx, su); err != nil || !slices.Equal(got, []secret.Policy{want}) {
			t.Errorf("%+v, %v", got, err)
		}
	}
}
