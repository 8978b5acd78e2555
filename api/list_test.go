package api_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Long lists are sent in parts. The client sees one list, on the native route and on SPIKE's.
func TestListsAreSentInParts(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	cl, ctx := c.Client(nodetest.RolePath("superuser")), t.Context()
	var want []string
	for folder := range 50 {
		var puts []types.Operation
		for n := range 50 {
			path := fmt.Sprintf(`long/%02d/%02d"`, folder, n)
			want = append(want, path)
			puts = append(puts, types.Operation{
				Op:     "put",
				Path:   path,
				Values: secret.Texts(map[string]string{"v": "x"}),
			})
		}
		if _, err := cl.Transact(ctx, puts...); err != nil {
			t.Fatal(err)
		}
	}
	var policies []string
	for n := range 101 {
		policies = append(policies, fmt.Sprintf("p%03d", n))
		if _, err := cl.PutPolicy(ctx, types.Policy{
			Name:        policies[n],
			SPIFFEID:    secret.Pattern{Kind: secret.Glob, Text: "spiffe://*/none"},
			Path:        secret.Pattern{Kind: secret.Prefix, Text: "none"},
			Permissions: []string{"read"},
		}); err != nil {
			t.Fatal(err)
		}
		if n != 0 && n != 100 { // one part, or two
			continue
		}
		list, err := cl.ListPolicies(ctx)
		if same := slices.EqualFunc(list, policies,
			func(p types.Policy, name string) bool { return p.Name == name }); err != nil || !same {
			t.Errorf("%d policies, not %d: %v", len(list), len(policies), err)
		}
	}
	page, err := cl.List(ctx, types.ListRequest{Limit: 10_000})
	if err != nil || !slices.Equal(page.Keys, want) || page.More || page.Index == 0 {
		t.Errorf("one page: %d names, more: %v, index %d, %v", len(page.Keys), page.More, page.Index, err)
	}
	var spike types.ListResponse
	if err := cl.CallSpike(ctx, types.SpikeRouteSecrets, "list", struct{}{}, &spike); err != nil ||
		!slices.Equal(spike.Keys, want) {
		t.Errorf("SPIKE's list: %d names, %v", len(spike.Keys), err)
	}
	var names []string
	for name, err := range cl.Names(ctx, types.ListRequest{Prefix: "long/", Limit: 300}) {
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, name)
	}
	if !slices.Equal(names, want) {
		t.Errorf("page by page: %d names", len(names))
	}
	if page, err = cl.List(ctx, types.ListRequest{Prefix: "long/", Folders: true}); err != nil ||
		len(page.Keys) != 50 || page.Keys[49] != "long/49/" {
		t.Errorf("folders: %q, %v", page.Keys, err)
	}
}
