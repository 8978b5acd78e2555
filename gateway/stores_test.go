package gateway_test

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

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// await waits until the status of a store is as wanted.
func await(t *testing.T, c *objects.Client, name string, want func(objects.Status, objects.Backend) bool) {
	t.Helper()
	eventually(t, "the status of "+name, func() error {
		s, err := c.Status(t.Context())
		i := slices.IndexFunc(s.Backends, func(s objects.Backend) bool { return s.Name == name })
		return expect(i >= 0 && want(s, s.Backends[i]), "%+v, %v", s, err)
	})
}

// TestStores follows stores through their lives. Each case builds on those before it.
func TestStores(t *testing.T) {
	t.Parallel()
	g := newWorld(t, "de-2", "ch-1", "us-1").newGateway().start(t)
	g.createBucket(t, "photos")
	owner, control, body := g.as("owner"), g.control(nodetest.RolePath("operator")), bytesOf(300<<10)
	check(t, upload(owner, "photos", "first", body))
	first := g.added(t, nil, 3)
	five := func(in *s3.PutObjectInput) { in.StorageClass = "STANDARD_IA" }

	t.Run("AWriteNeedsItsQuorum", func(t *testing.T) {
		defer g.heal()
		g.harm(s3server.Rule{Fault: s3server.Full, Method: "PUT"}, "ch-1")
		refused(t, upload(owner, "photos", "three", body), "SlowDown")
		refused(t, upload(owner, "photos", "five", body, five), "SlowDown")
		refused(t, errOf(download(owner, "photos", "three")), "NoSuchKey")
		check(t, upload(owner, "photos", "two", body, func(in *s3.PutObjectInput) { in.StorageClass = "ONEZONE_IA" }))
		await(t, control, "ch-1", func(all objects.Status, s objects.Backend) bool { return s.Health == "full" && len(all.Alarms) > 0 })
		g.heal()
		await(t, control, "ch-1", func(_ objects.Status, s objects.Backend) bool { return s.Health == "good" })
	})

	t.Run("ADamagedCopyIsReplaced", func(t *testing.T) {
		defer g.heal()
		file := first[slices.IndexFunc(first, func(path string) bool { return strings.HasPrefix(path, g.stores["de-1"].Data) })]
		check(t, os.Truncate(file, 1000))
		g.harm(unreadable, "de-2", "ch-1")
		refused(t, errOf(download(owner, "photos", "first")), "SlowDown")
		g.heal()
		await(t, control, "de-1", func(all objects.Status, s objects.Backend) bool {
			return all.PendingRepairs == 0 && s.Health == "lying"
		})
		g.harm(unreadable, "de-2", "ch-1")
		g.same(t, "photos", "first", body)
	})

	t.Run("WhatIsNeededStays", func(t *testing.T) {
		refused(t, errOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-1"})), "conflict")
		refused(t, errOf(control.Remove(t.Context(), objects.RemoveRequest{Name: "ch-1"})), "conflict")
		refused(t, errOf(control.Drain(t.Context(), objects.DrainRequest{Name: "xx-1"})), "not_found")
	})

	t.Run("AStoreDoesNotMove", func(t *testing.T) {
		moved := g.describe("us-1")
		moved.Country = "DE"
		refused(t, errOf(control.Add(t.Context(), moved)), "conflict")
		g.declare(moved)
		await(t, control, "us-1", func(all objects.Status, _ objects.Backend) bool {
			return strings.Contains(strings.Join(all.Alarms, " "), "is registered with")
		})
		check(t, upload(owner, "photos", "home", body)) // de-1 has lied, so us-1 would be preferred
		check(t, errOf(control.Add(t.Context(), g.describe("us-1"))))
	})

	t.Run("ANewStoreIsProbed", func(t *testing.T) {
		good := g.newStore("ch-2")
		wrong := good
		wrong.SecretKey = canary
		if _, err := control.Add(t.Context(), wrong); err == nil || !strings.Contains(err.Error(), "forbidden") || strings.Contains(err.Error(), canary) {
			t.Errorf("wrong credentials: %v", err)
		}
		check(t, errOf(control.Add(t.Context(), good)))
		await(t, control, "ch-2", func(_ objects.Status, s objects.Backend) bool {
			return s.State == "active" && len(s.Capabilities) == 4 && regexp.MustCompile(`^s3gw-[a-z2-7]{32}-providerch2$`).MatchString(s.Bucket)
		})
	})

	t.Run("ALostStoreIsDrained", func(t *testing.T) {
		defer g.heal()
		g.harm(s3server.Rule{Fault: s3server.ResetBefore}, "ch-1")
		check(t, errOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-1"})))
		refused(t, errOf(control.Drain(t.Context(), objects.DrainRequest{Name: "ch-2"})), "conflict")
		await(t, control, "ch-1", func(_ objects.Status, s objects.Backend) bool { return s.State == "drained" })
		for range 2 {
			check(t, errOf(control.Remove(t.Context(), objects.RemoveRequest{Name: "ch-1"})))
		}
		g.harm(unreadable, "de-1", "de-2", "ch-1")
		g.same(t, "photos", "first", body)

		undo := g.revoke(t, "stores/ch-2")
		becomes(t, "SlowDown", func() error { return errOf(download(owner, "photos", "first")) })
		undo()
		becomes(t, "", func() error { return errOf(download(owner, "photos", "first")) })
	})

	t.Run("ThreeOfFiveAreEnoughAtFirst", func(t *testing.T) {
		defer g.heal()
		check(t, errOf(control.Add(t.Context(), g.describe("ch-1"))))
		check(t, errOf(control.Add(t.Context(), g.newStore("de-3"))))
		g.harm(s3server.Rule{Fault: s3server.ResetBefore}, "de-3", "ch-1")
		check(t, upload(owner, "photos", "five", body, five))
		await(t, control, "de-3", func(all objects.Status, _ objects.Backend) bool { return all.PendingRepairs == 1 })
		g.harm(s3server.Rule{Fault: s3server.ResetBefore}, "ch-1")
		await(t, control, "de-3", func(all objects.Status, s objects.Backend) bool { return all.PendingRepairs == 1 && s.Blobs == 1 })
		g.heal()
		await(t, control, "ch-1", func(all objects.Status, s objects.Backend) bool { return all.PendingRepairs == 0 && s.Blobs == 1 })
	})

	t.Run("MetricsNameThem", func(t *testing.T) {
		answer, err := http.Get("http://" + (*g.ports.Load())[2] + "/metrics")
		check(t, err)
		defer answer.Body.Close()
		if text, _ := io.ReadAll(answer.Body); !bytes.Contains(text, []byte(`spike_gateway_store_good{store="de-2"}`)) {
			t.Errorf("%s", text)
		}
	})
	g.checkResidency(t)
}

// TestCatalog loses a catalog, and restores it into PostgreSQL. Each case builds on those before it.
func TestCatalog(t *testing.T) {
	t.Parallel()
	database := testkit.StartPostgres(t)
	w := newWorld(t, "de-2", "ch-1")
	g, body := w.newGateway().start(t), bytesOf(1000)
	g.createBucket(t, "photos")
	g.createBucket(t, "gone")
	check(t, upload(g.as("owner"), "photos", "kept", body))
	check(t, g.child.Stop(nil))

	t.Run("AMissingKeyIsNeverReplaced", func(t *testing.T) {
		for _, name := range []string{"namespace", "catalogue"} {
			undo := w.revoke(t, name)
			g.refusesToStart(t, "spikectl secret undelete objects/"+name)
			undo()
		}
	})

	t.Run("ARestoreEndsThePreviousOne", func(t *testing.T) {
		previous := g.start(t)
		w.newGateway().refusesToStart(t, "--restore")
		check(t, errOf(g.as("owner").DeleteBucket(t.Context(), &s3.DeleteBucketInput{Bucket: new("gone")})))
		w.put("database", "url", database.DropCommitResponses(database.CreateDatabase(t), "in-doubt"))
		g = w.newGateway("--restore").start(t)
		refused(t, upload(g.as("owner"), "gone", "a", body), "NoSuchBucket")
		g.same(t, "photos", "kept", body)
		previous.ends(t, "has replaced this catalog")
		defer w.revoke(t, "database")()
		previous.refusesToStart(t, "has replaced this catalog")
	})

	t.Run("ACommitWithoutAnAnswerKeepsItsBlobs", func(t *testing.T) {
		refused(t, upload(g.as("owner"), "photos", "in-doubt", body), "InternalError")
		check(t, g.child.Stop(nil)) // waits for deletions in the background
		g.start(t).same(t, "photos", "in-doubt", body)
	})

	t.Run("WithoutTheDatabaseNothingChanges", func(t *testing.T) {
		database.Crash()
		refused(t, upload(g.as("owner"), "photos", "late", body), "SlowDown")
		database.Start()
		becomes(t, "NoSuchKey", func() error { return errOf(download(g.as("owner"), "photos", "late")) })
	})
}
