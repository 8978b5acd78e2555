package gateway_test

import (
	"os"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// TestNoCatalogTakesOverByItself makes an operator's mistakes beside a running gateway. Each case builds on those
// before.
func TestNoCatalogTakesOverByItself(t *testing.T) {
	t.Parallel()
	w := gatewaytest.NewEnv(t, "de-2", "ch-1")
	g, body := w.NewGateway().Start(t), testkit.RandomBytes(1000)
	g.CreateBucket(t, "photos")
	check(t, gatewaytest.Upload(g.Client("owner"), "photos", "first", body))
	check(t, testkit.ErrOf(g.Client("owner").PutBucketPolicy(t.Context(), &s3.PutBucketPolicyInput{
		Bucket: new("photos"),
		Policy: new(`{"Statement":[{"Effect":"Allow","Principal":"stranger","Action":"s3:GetObject",` +
			`"Resource":"arn:aws:s3:::photos/*"}]}`),
	})))
	check(t, g.Process.Stop(nil))
	copied := w.NewGateway()
	check(t, os.CopyFS(copied.DataDir, os.DirFS(g.DataDir)))

	t.Run("ACopyIsRefused", func(t *testing.T) { copied.WantStartFailure(t, "it is a copy") })

	t.Run("ARunningGatewayIsNotReplaced", func(t *testing.T) {
		g.Start(t)
		empty := w.NewGateway()
		empty.WantStartFailure(t, "--restore")
		empty.RunOnce(t, "a gateway is running", "--restore")
		copied.RunOnce(t, "a gateway is running", "--adopt")
		empty.WantStartFailure(t, "--restore")
	})

	t.Run("ARehearsalChangesNothing", func(t *testing.T) {
		rehearsal := w.NewGateway("--rehearsal").Start(t)
		rehearsal.WantObject(t, "photos", "first", body)
		gatewaytest.WantCode(t, gatewaytest.Upload(rehearsal.Client("owner"), "photos", "first", nil), "AccessDenied")
		for gateway, want := range map[*gatewaytest.Gateway]string{g: "", rehearsal: "AccessDenied"} {
			gatewaytest.WantCode(t,
				testkit.ErrOf(gatewaytest.Download(gateway.Client("stranger"), "photos--from--acme", "first")), want)
		}
		control := rehearsal.AdminClient(nodetest.RolePath("operator"))
		gatewaytest.WantCode(t,
			testkit.ErrOf(control.Remove(t.Context(), objects.RemoveRequest{Name: "de-1", Force: true})),
			"denied")
		check(t, rehearsal.Process.Stop(nil))
		check(t, gatewaytest.Upload(g.Client("owner"), "photos", "second", body))
	})

	t.Run("AnIntactCatalogIsAdoptedAgain", func(t *testing.T) {
		check(t, g.Process.Stop(nil))
		restored := w.NewGateway("--restore").Start(t)
		restored.WantObject(t, "photos", "second", body)
		check(t, restored.Process.Stop(nil))
		g.WantStartFailure(t, "--adopt")
		g.RunOnce(t, "is now the current one", "--adopt")
		restored.WantStartFailure(t, "is not the current one")
		g.Start(t).WantObject(t, "photos", "second", body)
	})
}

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

	t.Run("ARestoreReplacesThePreviousOne", func(t *testing.T) {
		previous := g.Start(t)
		check(t, testkit.ErrOf(g.Client("owner").DeleteBucket(t.Context(), &s3.DeleteBucketInput{Bucket: new("gone")})))
		check(t, previous.Process.Stop(nil))
		w.PutSecret("database", "url", database.DropCommitResponses(database.CreateDatabase(t), "in-doubt"))
		g = w.NewGateway("--restore").Start(t)
		gatewaytest.WantCode(t, gatewaytest.Upload(g.Client("owner"), "gone", "a", body), "NoSuchBucket")
		g.WantObject(t, "photos", "kept", body)
		defer w.DeleteSecret(t, "database")()
		previous.WantStartFailure(t, "is not the current one")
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
