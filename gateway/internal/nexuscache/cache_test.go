package nexuscache_test

import (
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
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

	t.Run("RevokedKeysEnd", func(t *testing.T) {
		g.CreateBucket(t, "copies")
		check(t, testkit.ErrOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{
			Bucket:     new("copies"),
			Key:        new("a"),
			CopySource: new("photos/private"),
		})))
		revoked := map[string]string{"keys/writer": "InvalidAccessKeyId"}
		for path, err := range g.Operator.Names(t.Context(), types.ListRequest{Prefix: "objects/buckets/photos/"}) {
			check(t, err)
			revoked[strings.TrimPrefix(path, "objects/")] = "AccessDenied"
		}
		check(t, testkit.Expect(len(revoked) == 2, "%v", revoked))
		for name, response := range revoked {
			undo, begin := g.DeleteSecret(t, name), time.Now()
			gatewaytest.AwaitCode(t, response, read(g.Client("writer"), "private"))
			t.Logf("%s ended after %s", name, time.Since(begin))
			g.WantObject(t, "copies", "a", body)
			undo()
			gatewaytest.AwaitCode(t, "", read(g.Client("writer"), "private"))
		}
	})

	t.Run("AMissingKeyIsNeverReplaced", func(t *testing.T) {
		check(t, g.Process.Stop(nil))
		for _, name := range []string{"namespace", "catalogue"} {
			undo := g.DeleteSecret(t, name)
			g.WantStartFailure(t, "spikectl secret undelete objects/"+name)
			undo()
		}
	})
}
