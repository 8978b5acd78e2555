package nexuscache_test

import (
	"encoding/json"
	"regexp"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// TestSecretsAreFollowed deletes secrets of a running gateway, and then of a stopped one.
func TestSecretsAreFollowed(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	owner, body := g.Client("owner"), testkit.RandomBytes(100)
	check(t, gatewaytest.Upload(owner, "photos", "private", body))
	read := func(c *s3.Client, key string) func() error {
		return func() error { return testkit.ErrOf(gatewaytest.Download(c, "photos", key)) }
	}

	nameKey := func(t *testing.T) string {
		fields, _, err := g.Operator.Get(t.Context(), "objects/namespace", 0)
		check(t, err)
		return fields["key"]
	}
	firstNameKey := nameKey(t)

	t.Run("RevokedKeysEnd", func(t *testing.T) {
		undo := g.DeleteSecret(t, "keys/writer")
		gatewaytest.AwaitCode(t, "InvalidAccessKeyId", read(g.Client("writer"), "private"))
		undo()
		gatewaytest.AwaitCode(t, "", read(g.Client("writer"), "private"))
	})

	t.Run("AMissingKeyIsNeverReplaced", func(t *testing.T) {
		check(t, g.Process.Stop(nil))
		for _, name := range []string{"namespace", "catalog"} {
			undo := g.DeleteSecret(t, name)
			g.WantStartFailure(t, "spikectl secret undelete objects/"+name)
			undo()
		}
	})

	t.Run("NoSecretHasTheKeysOfBuckets", func(t *testing.T) {
		for path, err := range g.Operator.Names(t.Context(), types.ListRequest{Prefix: "objects/"}) {
			if check(t, err); !regexp.MustCompile("^objects/(stores|keys)/").MatchString(path) {
				check(t, testkit.ErrOf(g.Operator.Purge(t.Context(), path)))
			}
		}
		check(t, g.Operator.RotateKeys(t.Context()))
		g.WantStartFailure(t, "--adopt")
		g.RunOnce(t, "is now the current one", "--adopt")
		g.Start(t).WantObject(t, "photos", "private", body)
		check(t, testkit.Expect(nameKey(t) == firstNameKey, "the key for hashed names was replaced"))
	})

	t.Run("TheKeyForNamesNeverChanges", func(t *testing.T) {
		check(t, testkit.ErrOf(g.Operator.Purge(t.Context(), "objects/namespace")))
		nodetest.Eventually(t, "an alarm names the secret", func() error {
			s, err := g.AdminClient(nodetest.RolePath("operator")).Status(t.Context())
			return testkit.Expect(strings.Contains(strings.Join(s.Alarms, " "), "objects/namespace"), "%q, %v",
				s.Alarms, err)
		})
		check(t, g.Process.Stop(nil))
		empty := g.NewGateway()
		empty.WantStartFailure(t, "objects/namespace is missing")
		empty.RunOnce(t, "objects/namespace is missing", "--restore")
		g.PutSecret("namespace", "key", strings.Repeat("ab", 32))
		g.WantStartFailure(t, "spikectl secret purge objects/namespace")
		check(t, testkit.ErrOf(g.Operator.Purge(t.Context(), "objects/namespace")))
		g.Start(t)
		check(t, testkit.Expect(nameKey(t) == firstNameKey, "the key for hashed names was replaced"))
	})

	t.Run("ARestoreKeepsTheWrappings", func(t *testing.T) {
		wrappings := func() (list []catalog.KeyWrapping) {
			fields, _, err := g.Operator.Get(t.Context(), "objects/catalog-wrappings", 0)
			check(t, err)
			check(t, json.Unmarshal([]byte(fields["wrappings"]), &list))
			return list
		}
		before := wrappings()
		check(t, g.Process.Stop(nil))
		g.NewGateway("--restore").Start(t)
		if after := wrappings(); len(after) != len(before)+1 {
			t.Errorf("%d wrappings before the restore, and %d after it", len(before), len(after))
		}
	})
}
