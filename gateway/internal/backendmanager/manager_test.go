package backendmanager_test

import (
	"bytes"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	s3types "github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// TestBackendLifecycle follows stores through their lives. Each case builds on those before it.
func TestBackendLifecycle(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1", "us-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	owner, control, body := g.Client("owner"), g.AdminClient(nodetest.RolePath("operator")),
		testkit.RandomBytes(300<<10)
	check(t, gatewaytest.Upload(owner, "photos", "first", body))
	first := g.AwaitNewBlobFiles(t, nil, 3)
	five := func(in *s3.PutObjectInput) { in.StorageClass = "STANDARD_IA" }

	t.Run("AWriteNeedsItsQuorum", func(t *testing.T) {
		defer g.ClearFaults()
		g.SetFault(s3server.Rule{Fault: s3server.Full, Method: "PUT"}, "ch-1")
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "three", body), "SlowDown")
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "five", body, five), "InvalidStorageClass")
		gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(owner, "photos", "three")), "NoSuchKey")
		check(t, testkit.ErrOf(owner.CreateBucket(t.Context(), &s3.CreateBucketInput{
			Bucket: new("two-copies"),
			CreateBucketConfiguration: &s3types.CreateBucketConfiguration{
				Tags: []s3types.Tag{{Key: new("storage_class"), Value: new("ONEZONE_IA")}},
			},
		})))
		check(t, gatewaytest.Upload(owner, "two-copies", "two", body))
		gatewaytest.AwaitBackend(t, control, "ch-1", func(all objects.Status, s objects.Backend) bool {
			return s.Health == "full" && len(all.Alarms) > 0
		})
		g.ClearFaults()
		gatewaytest.AwaitBackend(t, control, "ch-1", func(_ objects.Status, s objects.Backend) bool {
			return s.Health == "good"
		})
	})

	t.Run("ADamagedCopyIsReplaced", func(t *testing.T) {
		defer g.ClearFaults()
		file := first[slices.IndexFunc(first, func(path string) bool {
			return strings.HasPrefix(path, g.Backends["de-1"].Data)
		})]
		check(t, os.Truncate(file, 1000))
		g.SetFault(gatewaytest.Unreadable, "de-2", "ch-1")
		gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(owner, "photos", "first")), "SlowDown")
		g.ClearFaults()
		gatewaytest.AwaitBackend(t, control, "de-1", func(all objects.Status, s objects.Backend) bool {
			return all.PendingRepairs == 0 && s.Health == "lying"
		})
		g.SetFault(gatewaytest.Unreadable, "de-2", "ch-1")
		g.WantObject(t, "photos", "first", body)
	})

	t.Run("WhatIsNeededStays", func(t *testing.T) {
		gatewaytest.WantCode(t, testkit.ErrOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-1"})),
			"conflict")
		gatewaytest.WantCode(t, testkit.ErrOf(control.Remove(t.Context(), objects.RemoveRequest{Name: "ch-1"})),
			"conflict")
		gatewaytest.WantCode(t, testkit.ErrOf(control.Drain(t.Context(), objects.DrainRequest{Name: "xx-1"})),
			"not_found")
	})

	t.Run("AStoreDoesNotMove", func(t *testing.T) {
		moved := g.AddRequest("us-1")
		moved.Country = "DE"
		gatewaytest.WantCode(t, testkit.ErrOf(control.Add(t.Context(), moved)), "conflict")
		g.PutBackendSecret(moved)
		gatewaytest.AwaitBackend(t, control, "us-1", func(all objects.Status, _ objects.Backend) bool {
			return strings.Contains(strings.Join(all.Alarms, " "), "is registered with")
		})
		check(t, gatewaytest.Upload(owner, "photos", "home", body)) // de-1 has lied, so us-1 would be preferred
		check(t, testkit.ErrOf(control.Add(t.Context(), g.AddRequest("us-1"))))
	})

	t.Run("ANewStoreIsProbed", func(t *testing.T) {
		good := g.StartBackend("ch-2")
		wrong := good
		wrong.SecretKey = testkit.Canary
		if _, err := control.Add(t.Context(), wrong); err == nil || !strings.Contains(err.Error(), "forbidden") ||
			strings.Contains(err.Error(), testkit.Canary) {
			t.Errorf("wrong credentials: %v", err)
		}
		check(t, testkit.ErrOf(control.Add(t.Context(), good)))
		gatewaytest.AwaitBackend(t, control, "ch-2", func(_ objects.Status, s objects.Backend) bool {
			return s.State == "active" && len(s.Capabilities) == 4 &&
				regexp.MustCompile(`^s3gw-[a-z2-7]{32}-providerch2$`).MatchString(s.Bucket)
		})
	})

	t.Run("ALostStoreIsDrained", func(t *testing.T) {
		defer g.ClearFaults()
		g.SetFault(s3server.Rule{Fault: s3server.ResetBefore}, "ch-1")
		check(t, testkit.ErrOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-1"})))
		gatewaytest.WantCode(t, testkit.ErrOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-2"})),
			"conflict")
		gatewaytest.AwaitBackend(t, control, "ch-1", func(_ objects.Status, s objects.Backend) bool {
			return s.State == "drained"
		})
		for range 2 {
			check(t, testkit.ErrOf(control.Remove(t.Context(), objects.RemoveRequest{Name: "ch-1"})))
		}
		g.SetFault(gatewaytest.Unreadable, "de-1", "de-2", "ch-1")
		g.WantObject(t, "photos", "first", body)

		undo := g.DeleteSecret(t, "stores/ch-2")
		gatewaytest.AwaitCode(t, "SlowDown", func() error {
			return testkit.ErrOf(gatewaytest.Download(owner, "photos", "first"))
		})
		undo()
		gatewaytest.AwaitCode(t, "", func() error {
			return testkit.ErrOf(gatewaytest.Download(owner, "photos", "first"))
		})
	})

	t.Run("ThreeOfFiveAreEnoughAtFirst", func(t *testing.T) {
		defer g.ClearFaults()
		check(t, testkit.ErrOf(control.Add(t.Context(), g.AddRequest("ch-1"))))
		check(t, testkit.ErrOf(control.Add(t.Context(), g.StartBackend("de-3"))))
		g.SetFault(s3server.Rule{Fault: s3server.ResetBefore}, "de-3", "ch-1")
		check(t, gatewaytest.Upload(owner, "photos", "five", body, five))
		gatewaytest.AwaitBackend(t, control, "de-3", func(all objects.Status, _ objects.Backend) bool {
			return all.PendingRepairs == 1
		})
		g.SetFault(s3server.Rule{Fault: s3server.ResetBefore}, "ch-1")
		gatewaytest.AwaitBackend(t, control, "de-3", func(all objects.Status, s objects.Backend) bool {
			return all.PendingRepairs == 1 && s.Blobs == 1
		})
		g.ClearFaults()
		gatewaytest.AwaitBackend(t, control, "ch-1", func(all objects.Status, s objects.Backend) bool {
			return all.PendingRepairs == 0 && s.Blobs == 1
		})
	})

	t.Run("MetricsNameThem", func(t *testing.T) {
		response, err := http.Get("http://" + g.MetricsAddress() + "/metrics")
		check(t, err)
		defer response.Body.Close()
		if text, _ := io.ReadAll(response.Body); !bytes.Contains(text,
			[]byte(`spike_gateway_store_good{store="de-2"}`)) {
			t.Errorf("%s", text)
		}
	})
	g.CheckResidency(t)
}
