package gateway_test

import (
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// TestInteropCatalogRestore loses a catalog, and restores it into PostgreSQL. Each case builds on those before it.
func TestInteropCatalogRestore(t *testing.T) {
	t.Parallel()
	database := testkit.StartPostgres(t)
	w := gatewaytest.NewEnv(t, "de-2", "ch-1")
	g, body := w.NewGateway().Start(t), testkit.RandomBytes(1000)
	g.CreateBucket(t, "photos")
	g.CreateBucket(t, "gone")
	check(t, gatewaytest.Upload(g.Client("owner"), "photos", "kept", body))
	check(t, g.Process.Stop(nil))

	t.Run("ARestoreEndsThePreviousOne", func(t *testing.T) {
		previous := g.Start(t)
		w.NewGateway().WantStartFailure(t, "--restore")
		check(t, testkit.ErrOf(g.Client("owner").DeleteBucket(t.Context(), &s3.DeleteBucketInput{Bucket: new("gone")})))
		w.PutSecret("database", "url", database.DropCommitResponses(database.CreateDatabase(t), "in-doubt"))
		g = w.NewGateway("--restore").Start(t)
		gatewaytest.WantCode(t, gatewaytest.Upload(g.Client("owner"), "gone", "a", body), "NoSuchBucket")
		g.WantObject(t, "photos", "kept", body)
		previous.AwaitExit(t, "has replaced this catalog")
		defer w.DeleteSecret(t, "database")()
		previous.WantStartFailure(t, "has replaced this catalog")
	})

	t.Run("ACommitWithoutAnAnswerKeepsItsBlobs", func(t *testing.T) {
		gatewaytest.WantCode(t, gatewaytest.Upload(g.Client("owner"), "photos", "in-doubt", body), "InternalError")
		check(t, g.Process.Stop(nil)) // waits for deletions in the background
		g.Start(t).WantObject(t, "photos", "in-doubt", body)
	})

	t.Run("WithoutTheDatabaseNothingChanges", func(t *testing.T) {
		database.Crash()
		gatewaytest.WantCode(t, gatewaytest.Upload(g.Client("owner"), "photos", "late", body), "SlowDown")
		database.Start()
		gatewaytest.AwaitCode(t, "NoSuchKey", func() error {
			return testkit.ErrOf(gatewaytest.Download(g.Client("owner"), "photos", "late"))
		})
	})
}
