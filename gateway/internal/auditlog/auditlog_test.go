package auditlog_test

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/auditlog"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// memoryStates stands in for the cluster.
type memoryStates map[string]audit.GatewayState

func (m memoryStates) AuditStates() map[string]audit.GatewayState { return maps.Clone(m) }

func (m memoryStates) PutAuditState(_ context.Context, id string, s audit.GatewayState) error {
	m[id] = s
	return nil
}

// fixture is the log of one gateway.
type fixture struct {
	*auditlog.Log
	t       *testing.T
	storage *testkit.Storage
	states  memoryStates
	dataDir string
	auditor *authz.Auditor
}

func newFixture(t *testing.T, storage *testkit.Storage) *fixture {
	f := &fixture{t: t, storage: storage, states: memoryStates{}, dataDir: t.TempDir()}
	f.start()
	t.Cleanup(func() { f.Close() })
	return f
}

func (f *fixture) start() {
	var err error
	f.Log, err = auditlog.Open(auditlog.Config{
		DataDir: f.dataDir, ArchiveInterval: time.Minute, States: f.states, Logger: f.storage.Log,
		ArchiveRegionLock: "CH,DE",
	})
	check(f.t, err)
	f.Catalog, f.Blobs = f.storage.Catalog, f.storage.Blobs
	f.auditor, err = authz.NewAuditor(f.Log, []byte("key"))
	check(f.t, errors.Join(err, f.Start(f.t.Context())))
}

func (f *fixture) record(count int) {
	for i := range count {
		check(f.t, f.auditor.Record(audit.Record{
			Caller:       "reader",
			Op:           "s3:GetObject",
			BucketTenant: "acme",
			Path:         "photos/" + testkit.Canary + strconv.Itoa(i),
		}, true, false))
	}
}

func (f *fixture) files() []string {
	paths, err := audit.ListFiles(filepath.Join(f.dataDir, "audit"))
	check(f.t, err)
	return paths
}

func (f *fixture) name() string {
	logs, err := f.ListLogs(f.t.Context(), time.Time{})
	check(f.t, err)
	return logs.RespondingGatewayLog
}

// search returns the number of records about the bucket, and the gaps.
func (f *fixture) search(log string) (count int, gaps []types.AuditGap) {
	q := auditlog.Query{DecryptPath: f.auditor.DecryptPath, CanSeeNames: func(string) bool { return true }}
	for q.Log, q.Bucket = log, "photos"; ; {
		page, err := f.Search(f.t.Context(), q)
		check(f.t, err)
		for _, r := range page.Records {
			if r.Caller != "reader" && !r.IsSuspect || r.IsSuspect && len(f.Alarms(time.Now())) == 0 {
				f.t.Errorf("only altered parts of a log must be suspect: %+v", r)
			}
		}
		count, gaps = count+len(page.Records), append(gaps, page.Gaps...)
		if q.Next = page.Next; q.Next == "" {
			return count, gaps
		}
	}
}

func (f *fixture) wantComplete(want int) {
	f.t.Helper()
	count, gaps := f.search(f.name())
	if alarms := f.Alarms(time.Now()); count != want || len(gaps) > 0 || len(alarms) > 0 {
		f.t.Fatalf("%d records instead of %d, the gaps %+v, and the alarms %q", count, want, gaps, alarms)
	}
}

func (f *fixture) wantLoss(log string) {
	f.t.Helper()
	alarms := strings.Join(f.Alarms(time.Now()), "\n")
	if _, gaps := f.search(log); len(gaps) == 0 || !strings.Contains(alarms, log) {
		f.t.Fatalf("the gaps are %+v, and the alarms %q", gaps, alarms)
	}
}

func keepFirstLines(path string) error {
	content, err := os.ReadFile(path)
	return errors.Join(err, os.WriteFile(path, bytes.Join(slices.Collect(bytes.Lines(content))[:3], nil), 0o600))
}

func TestTamperingIsNoticed(t *testing.T) {
	t.Parallel()
	storage := testkit.NewStorage(t, "de-1")
	for name, tamper := range map[string]func(newestFile string) error{
		"Cut":     keepFirstLines,
		"Emptied": func(path string) error { return os.Truncate(path, 0) },
		"Deleted": os.Remove,
		"Wiped":   func(path string) error { return os.RemoveAll(filepath.Dir(path)) },
		"LastRecordEdited": func(path string) error {
			content, err := os.ReadFile(path)
			copy(content[bytes.LastIndex(content, []byte("reader")):], "writer")
			return errors.Join(err, os.WriteFile(path, content, 0o600))
		},
	} {
		for when, isStopped := range map[string]bool{"WhileRunning": false, "WhileStopped": true} {
			t.Run(name+when, func(t *testing.T) {
				f := newFixture(t, storage)
				f.record(5)
				check(t, f.Archive(t.Context()))
				f.record(5)
				if isStopped {
					check(t, f.Stop(t.Context(), false))
				}
				if check(t, tamper(f.files()[1])); isStopped {
					f.start()
				}
				f.record(1)
				f.wantLoss(f.name())
				check(t, f.Stop(t.Context(), true))
				f.start()
				f.wantLoss(f.name())
				if count, _ := f.search(f.name()); count < 5 {
					t.Errorf("only %d records are left", count)
				}
				if alarms := f.Alarms(time.Now().AddDate(0, 0, 8)); len(alarms) > 0 {
					t.Errorf("the alarms do not end: %q", alarms)
				}
			})
		}
	}

	t.Run("AWipedDataDirectory", func(t *testing.T) {
		f := newFixture(t, storage)
		f.record(5)
		previous := f.name()
		check(t, errors.Join(f.Stop(t.Context(), false), os.RemoveAll(f.dataDir), os.Mkdir(f.dataDir, 0o700)))
		f.start()
		f.wantLoss(previous)
	})

	t.Run("AGatewayThatStaysAway", func(t *testing.T) {
		gone, f := newFixture(t, storage), newFixture(t, storage)
		gone.record(5)
		check(t, gone.Stop(t.Context(), false))
		maps.Copy(f.states, gone.states)
		if _, gaps := f.search(gone.name()); len(gaps) != 1 || len(f.Alarms(time.Now().Add(time.Hour))) != 1 {
			t.Errorf("the gaps are %+v, and there is no alarm", gaps)
		}
	})

	t.Run("ACutOfArchivedRecordsLosesNothing", func(t *testing.T) {
		f := newFixture(t, storage)
		f.record(5)
		check(t, errors.Join(f.Archive(t.Context()), keepFirstLines(f.files()[0])))
		if count, gaps := f.search(f.name()); count != 5 || len(gaps) > 0 || len(f.Alarms(time.Now())) != 1 {
			t.Errorf("%d records, the gaps %+v, and the alarms %q", count, gaps, f.Alarms(time.Now()))
		}
	})
}

func TestArchiveKeepsEveryRecordOnce(t *testing.T) {
	t.Parallel()
	storage := testkit.NewStorage(t, "de-1", "de-2", "us-1")
	f := newFixture(t, storage)
	earlierStates := maps.Clone(f.states)
	f.record(2000) // more than a page
	f.wantComplete(2000)
	for range 20 {
		f.record(1)
		check(t, f.Archive(t.Context()))
	}
	f.wantComplete(2020)
	if n := len(f.files()); n != 17 {
		t.Errorf("the disk has %d files", n)
	}
	if storage.Backends["us-1"].AccessLogContains(t, "/objects/") {
		t.Error("records went to a country that the operator forbids")
	}
	for _, path := range slices.Concat(f.files(), storage.Backends["de-1"].Files(t, blob.ObjectsFolder)) {
		if content, err := os.ReadFile(path); err != nil || bytes.Contains(content, []byte(testkit.Canary)) {
			t.Errorf("%s has a name: %v", path, err)
		}
	}

	// Neither a crash, nor a stop, nor a restore of the cluster is a loss.
	f.record(1)
	check(t, f.Close())
	f.start()
	f.record(1)
	check(t, f.Stop(t.Context(), true))
	f.states = earlierStates
	f.start()
	f.wantComplete(2022)

	for _, store := range storage.Backends {
		store.SetRules(s3server.Rule{Fault: s3server.Internal, Method: "GET"})
	}
	if _, gaps := f.search(f.name()); len(gaps) == 0 {
		t.Error("an unreadable archive leaves no gap")
	}
}

func TestNoBucketNarrowsTheArchive(t *testing.T) {
	t.Parallel()
	storage := testkit.NewStorage(t, "de-1", "de-2", "ch-1")
	storage.PutObjectInNewBucket(t, "locked", "DE")
	storage.Backends["de-1"].SetRules(s3server.Rule{Fault: s3server.Internal})
	f := newFixture(t, storage)
	f.record(1)
	check(t, f.Archive(t.Context()))
}

func TestAuditSearchCoversGateways(t *testing.T) {
	t.Parallel()
	env := gatewaytest.NewEnv(t, "de-2", "ch-1")
	g := env.NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	check(t, gatewaytest.Upload(g.Client("writer"), "photos", "2026/cat", nil))
	gatewaytest.WantCode(t,
		testkit.ErrOf(gatewaytest.Download(g.Client("stranger"), "photos--from--acme", "2026/cat")), "AccessDenied")
	first, err := g.AdminClient(nodetest.RolePath("auditor")).AuditLogs(t.Context(), objects.AuditLogsRequest{})
	check(t, err)
	nodetest.Eventually(t, "the running gateway anchors its records", func() error {
		fields, _, err := env.Operator.Get(t.Context(),
			"objects/audit/"+strings.TrimPrefix(first.RespondingGatewayLog, objects.AuditLogNamePrefix), 0)
		state, _ := audit.ParseGatewayState(fields)
		return testkit.Expect(state.Anchor.RecordCount >= 5, "%+v, %v", state, err)
	})

	// Another gateway has only the stores and the cluster.
	check(t, g.Process.Stop(nil))
	g = env.NewGateway("--restore").Start(t)
	superuser, auditor := g.AdminClient(nodetest.RolePath("superuser")), g.AdminClient(nodetest.RolePath("auditor"))
	logs, err := auditor.AuditLogs(t.Context(), objects.AuditLogsRequest{})
	check(t, testkit.Expect(err == nil && len(logs.All) == 2, "%+v, %v", logs, err))
	const put, get = "writer acme acme allow s3://photos/2026/cat", "stranger other acme deny s3://photos/2026/cat"
	for _, c := range []struct {
		client  *objects.Client
		request objects.AuditSearchRequest
		want    []string
	}{
		{superuser, objects.AuditSearchRequest{Bucket: "photos", Prefix: "20"}, []string{put, get}},
		{superuser, objects.AuditSearchRequest{Bucket: "photos--from--other"}, nil},
		{superuser, objects.AuditSearchRequest{Bucket: "photo"}, nil},
		{superuser, objects.AuditSearchRequest{Tenant: "other"}, []string{get}},
		{superuser, objects.AuditSearchRequest{Identity: "writer"}, []string{put}},
		{superuser, objects.AuditSearchRequest{Identity: "writer", Until: time.Unix(1, 0)}, nil},
		{auditor, objects.AuditSearchRequest{Bucket: "photos", Prefix: "20"}, nil},
		{
			auditor,
			objects.AuditSearchRequest{Bucket: "photos", Prefix: "2026"},
			[]string{"writer acme acme allow ", "stranger other acme deny "},
		},
	} {
		var got []string
		for c.request.Log = first.RespondingGatewayLog; ; {
			page, err := c.client.SearchAudit(t.Context(), c.request)
			check(t, testkit.Expect(err == nil && len(page.Gaps) == 0, "%+v, %v", page.Gaps, err))
			for _, r := range page.Records {
				got = append(got, strings.Join([]string{r.Caller, r.Tenant, r.BucketTenant, r.Decision, r.Name}, " "))
			}
			if c.request.Next = page.Next; page.Next == "" {
				break
			}
		}
		if !slices.Equal(slices.Compact(got), c.want) {
			t.Errorf("%+v finds %q", c.request, got)
		}
	}

	operator := g.AdminClient(nodetest.RolePath("operator"))
	gatewaytest.WantCode(t,
		testkit.ErrOf(operator.SearchAudit(t.Context(), objects.AuditSearchRequest{Log: first.RespondingGatewayLog})),
		"denied")
	if page, err := operator.ListBuckets(t.Context(), objects.ListBucketsRequest{}); err != nil ||
		len(page.Buckets) != 1 {
		t.Errorf("the archive is listed: %+v, %v", page, err)
	}

	// The archive does not need three stores.
	check(t, testkit.ErrOf(g.Client("owner").DeleteObject(t.Context(),
		&s3.DeleteObjectInput{Bucket: new("photos"), Key: new("2026/cat")})))
	check(t, testkit.ErrOf(g.Client("owner").DeleteBucket(t.Context(), &s3.DeleteBucketInput{Bucket: new("photos")})))
	check(t, testkit.ErrOf(operator.Drain(t.Context(), objects.DrainRequest{Name: "de-1"})))
	gatewaytest.AwaitBackend(t, operator, "de-1", func(all objects.Status, s objects.Backend) bool {
		return s.State == "drained" && all.PendingRepairs == 0 && len(all.Alarms) == 0
	})
}
