package backup_test

import (
	"fmt"
	"maps"
	"testing"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// anyValues draws the contents of a secret: odd keys, texts, bytes, and JSON with numbers that no float
// holds.
var anyValues = rapid.Custom(func(t *rapid.T) secret.Values {
	values := secret.Values{}
	for range rapid.IntRange(0, 6).Draw(t, "keys") {
		key := rapid.OneOf(rapid.SampledFrom([]string{
			"tls.crt", ".dockerconfigjson", "spring.datasource.password", "values", "é", "e\u0301", "a b",
		}),
			rapid.StringMatching(`[ -~À-ÿ]{1,20}`)).Draw(t, "key")
		switch rapid.IntRange(0, 2).Draw(t, "kind") {
		case 0:
			values[key] = secret.Text(rapid.String().Draw(t, "text"))
		case 1:
			values[key] = secret.Bytes(rapid.SliceOf(rapid.Byte()).Draw(t, "bytes"))
		default:
			value, err := secret.JSON(
				[]byte(
					rapid.SampledFrom([]string{
						"null", "true", "12345678901234567890.10", "1E400", `[]`, `{"b":[1,{"a":"\u00e9"}],"a":-0}`,
					}).Draw(t, "json")))
			if err != nil {
				t.Fatal(err)
			}
			values[key] = value
		}
	}
	return values
})

// What is put is what comes back: through each peer, and after a rotation of the keys, a restart from
// snapshots, and a restore of the archive.
func TestSlowSecretValuesRoundTrip(t *testing.T) {
	t.Parallel()
	c, a, super := newArchivingCluster(t)
	put := map[string]secret.Values{}
	for i := range 40 {
		path := fmt.Sprintf("any/%d/ä b@c=%%", i)
		put[path] = anyValues.Example(i)
		if _, err := super.PutValues(ctx, path, put[path], nil); err != nil {
			t.Fatalf("%v: %v", put[path].Texts(), err)
		}
	}
	owner, days := "team-ä", uint64(86400)
	if _, err := super.PutMetadata(ctx, types.MetadataRequest{
		Path:               "only/metadata",
		Custom:             map[string]*string{"owner": &owner},
		DeleteAfterSeconds: &days,
	}); err != nil {
		t.Fatal(err)
	}
	check := func(when string) {
		t.Helper()
		for i := range 3 {
			cl := c.Client(nodetest.RolePath("superuser"), i)
			for path, want := range put {
				if got, _, err := cl.GetValues(ctx, path, 0); err != nil || !maps.Equal(got, want) {
					t.Errorf("%s, peer %d: %s is %v, not %v: %v", when, i+1, path, got.Texts(), want.Texts(), err)
				}
			}
			if m, err := cl.Metadata(ctx, "only/metadata"); err != nil || m.Custom["owner"] != owner ||
				m.DeleteAfterSeconds != days || len(m.Versions) != 0 {
				t.Errorf("%s, peer %d: %+v, %v", when, i+1, m, err)
			}
		}
	}
	check("written")
	then := waitShipped(t, c, a)
	nodetest.RotateKeys(t, super, "data")
	nodetest.Eventually(t, "no key is retired", func() error { return checkNoRetiredKeys(super) })
	check("rotated")
	for i := range 3 {
		c.Stop(i)
		c.Start(i)
		c.WaitReady()
	}
	check("restarted")
	for path := range put {
		if _, err := super.Purge(ctx, path); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := super.Purge(ctx, "only/metadata"); err != nil {
		t.Fatal(err)
	}
	waitShipped(t, c, a)
	plan, err := c.Node(1).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := restoreWithHook(t, c.Node(1), plan.Code, func() {}); err != nil {
		t.Fatal(err)
	}
	check("restored")
}
