package store_test

import (
	"fmt"
	"testing"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func TestTeamAdministersOnlyItsFolder(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	policyOn := func(name string, kind secret.MatchKind, path string) secret.Policy {
		return secret.Policy{
			Name:        name,
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
			Path:        secret.Pattern{Kind: kind, Text: path},
			Permissions: secret.Read | secret.Write | secret.List,
		}
	}
	must(w.PutPolicy(ctx, su, policyOn("delegation", secret.Exact, "spike/system/acl/team")))
	must(w.PutPolicy(ctx, su, policyOn("foreign", secret.Exact, "other/x")))
	must(w.PutQuota(ctx, su, store.Quota{Prefix: "other", MaxSecrets: 5}))

	for i, p := range []secret.Policy{
		policyOn("a", secret.Prefix, "team"),
		policyOn("b", secret.Glob, "team/*/db"),
		policyOn("c", secret.Regexp, "team/[a-z]+"),
		policyOn("d", secret.Prefix, "spike/system/acl/team/sub"),
	} {
		if _, err := w.PutPolicy(ctx, web, p); err != nil {
			t.Error(i, err)
		}
	}
	for _, p := range []secret.Policy{
		policyOn("x", secret.Prefix, "team-b"),
		policyOn("x", secret.Glob, "team*"),
		policyOn("x", secret.Glob, "**"),
		policyOn("x", secret.Regexp, "team/a|other/x"),
		policyOn("x", secret.Prefix, "spike/system/acl"),
		policyOn("x", secret.Glob, "spike/system/acl/team*"),
		policyOn("x", secret.Exact, "spike/system/secret"),
		policyOn("x", secret.Exact, "spike/system/transit/team"),
		policyOn("a", secret.Prefix, "other"),
		policyOn("foreign", secret.Prefix, "team"),
	} {
		if _, err := w.PutPolicy(ctx, web, p); secret.CodeOf(err) != secret.CodeDenied {
			t.Errorf("%s on %v: %v", p.Name, p.Path, err)
		}
	}
	wantCode(t, errOf(w.GetPolicy(ctx, web, "foreign")), secret.CodeDenied)
	wantCode(t, errOf(w.DeletePolicy(ctx, web, "foreign")), secret.CodeDenied)
	wantCode(t, errOf(w.DeletePolicy(ctx, web, "delegation")), secret.CodeDenied)
	wantCode(t, errOf(w.GetPolicy(ctx, web, "missing")), secret.CodeNotFound)
	wantCode(t, errOf(w.EffectivePermissions(ctx, web, su.Caller, "other/x")), secret.CodeDenied)
	must(w.EffectivePermissions(ctx, web, su.Caller, "team/x"))
	must(w.DeletePolicy(ctx, web, "c"))
	if list := must(w.ListPolicies(ctx, web)); len(list) != 3 {
		t.Errorf("%+v", list)
	}

	must(w.PutQuota(ctx, web, store.Quota{Prefix: "team/a", MaxSecrets: 1}))
	for _, prefix := range []string{"team", "team-b/a", "other"} {
		wantCode(t, errOf(w.PutQuota(ctx, web, store.Quota{Prefix: prefix, MaxSecrets: 9})), secret.CodeDenied)
		wantCode(t, errOf(w.DeleteQuota(ctx, web, prefix)), secret.CodeDenied)
	}
	if list := must(w.ListQuotas(ctx, web)); len(list) != 1 {
		t.Errorf("%+v", list)
	}

	// The name passes to another folder while the team's write is on its way.
	other := w.newPeerStore()
	w.log.before = func(*fsmpb.Command) { must(other.PutPolicy(ctx, su, policyOn("b", secret.Prefix, "other"))) }
	wantCode(t, errOf(w.PutPolicy(ctx, web, policyOn("b", secret.Prefix, "team"))), secret.CodeDenied)

	// A part of the folder that the team passes on gets no allowance of its own.
	helper, part := store.Request{Caller: secret.Caller{ID: "spiffe://example.org/helper"}},
		policyOn("part", secret.Exact, "spike/system/acl/team/part")
	part.SPIFFEID.Text = helper.Caller.ID
	must(w.PutPolicy(ctx, web, part))
	must(w.PutPolicy(ctx, helper, policyOn("helper-1", secret.Exact, "team/part/a")))
	var err error
	for i := 0; err == nil && i <= 256; i++ {
		_, err = w.PutPolicy(ctx, web, policyOn(fmt.Sprint("many-", i), secret.Exact, "team/a"))
	}
	wantCode(t, err, secret.CodeStateFull)
	wantCode(t, errOf(w.PutPolicy(ctx, helper, policyOn("helper-2", secret.Exact, "team/part/a"))),
		secret.CodeStateFull)
}
