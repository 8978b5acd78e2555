package node_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// allRoutes returns every route that the source of the client names, and SPIKE's actions on them.
func allRoutes(t *testing.T) (routes []string) {
	t.Helper()
	constant := regexp.MustCompile(`\b(SpikeRoute|Route)\w+ *= "(/[^"]*[^/"])"`)
	files, _ := filepath.Glob("../../api/types/*.go")
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range constant.FindAllStringSubmatch(string(text), -1) {
			routes = append(routes, m[2])
			for _, action := range []string{"get", "list", "delete", "undelete"} {
				if m[1] == "SpikeRoute" {
					routes = append(routes, m[2]+"?action="+action)
				}
			}
		}
	}
	if len(routes) < 50 {
		t.Fatalf("only %d routes were found", len(routes))
	}
	return routes
}

// An identity without rights calls every route, over and over. The audit log grows by a few records a
// minute, however many requests there are.
func TestNoRouteFillsTheAuditLog(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	const noIdentity = "/workload/stranger"
	transport := &http.Transport{TLSClientConfig: c.IdentitySource(noIdentity).ClientTLSConfig(nodetest.AllowAnyID)}
	defer transport.CloseIdleConnections()
	call := func(method, route, body string) int {
		request, _ := http.NewRequest(method, c.Address(0)+route, strings.NewReader(body))
		if body == "" {
			request.Header.Set("Content-Type", "application/octet-stream")
		}
		response, err := transport.RoundTrip(request)
		if err != nil {
			t.Fatal(route, err)
		}
		defer response.Body.Close()
		_, _ = io.Copy(io.Discard, response.Body)
		return response.StatusCode
	}
	long := strings.Repeat("x", 500)
	bodies := []string{
		"", `{}`, `{"path":"` + long + `"}`, `{"path":"a","values":{"k":"v"}}`, `{"name":"` + long + `"}`,
		`{"path":"a","versions":[1]}`, `{"operations":[{"op":"purge","path":"a"},{"op":"purge","path":"b"}]}`,
		`{"path":"a","spiffeId":"spiffe://spike.ist/` + long + `"}`,
	}
	began := time.Now()
	for _, route := range allRoutes(t) {
		decided := false
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			for _, body := range bodies {
				if status := call(method, route, body); status != 200 && status != 401 && status != 403 {
					continue
				}
				decided = true
				for range 10 {
					call(method, route, body)
				}
			}
		}
		if !decided && strings.HasPrefix(route, "/v1/") && !strings.Contains(route, "?") &&
			route != types.SpikeRouteMetadata {
			t.Errorf("no request to %s came as far as a decision: add a body that does", route)
		}
	}
	c.Stop(0)
	page, err := audit.Find(ctx, filepath.Join(c.DataDir(0), "audit"),
		audit.Query{Caller: c.IdentitySource(noIdentity).ID().String()})
	if err != nil {
		t.Fatal(err)
	}
	// There is one series for each decision: allow, deny and refuse.
	limit := 3 * (denials.MaxIndividualRecordsPerWindow + 2) * int(time.Since(began)/denials.WindowDuration+1)
	if len(page.Records) == 0 || len(page.Records) > limit {
		t.Errorf("%d records, want at most %d", len(page.Records), limit)
	}
	for _, r := range page.Records {
		if size := len(fmt.Sprint(r)); size > 4<<10 {
			t.Errorf("a record of %s has %d bytes", r.Op, size)
		}
	}
}

// A leader whose disk has only the reserve left hands over. It still starts, and stays a voter.
func TestLeaderWithoutAuditLogHandsOver(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	c.Stop(0)
	c.Configure(0, func(cfg *node.Config) { cfg.Audit.MinFreeDiskBytes = math.MaxInt64 })
	c.Start(0)
	nodetest.Eventually(t, "the peer has its keys, and reports its audit log", func() error {
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, _, err := c.Client(nodetest.RolePath("superuser"), 0).Get(short, "a", 0)
		if p := c.Node(1).Status(ctx).Peers[0]; p.Sealed || !p.AuditWriteFailed {
			return fmt.Errorf("%+v: %w", p, err)
		}
		return nil
	})
	super := c.Client(nodetest.RolePath("superuser"), 1, 2)
	nodetest.Eventually(t, "it is made the leader", func() error { return super.TransferLeadership(ctx, "nexus-1") })
	nodetest.Eventually(t, "another peer leads", func() error {
		if leader := c.Node(1).Status(ctx).Leader; leader == "" || leader == "nexus-1" {
			return fmt.Errorf("the leader is %q", leader)
		}
		return nil
	})
}

// After a breach and a lost disk, a search names what an identity read, even a purged secret. It also
// names the period that was lost, after every later restart too.
func TestSearchAfterALostAuditLog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Audit.ArchiveInterval = "file://"+dir, time.Second
	}})
	super := c.Client(nodetest.RolePath("superuser"))
	thief := c.Client(nodetest.RolePath("operator"))
	nodetest.Put(t, super, "team/db", "x")
	nodetest.Get(t, thief, "team/db")
	if _, err := super.Purge(ctx, "team/db"); err != nil {
		t.Fatal(err)
	}
	nodetest.RotateKeys(t, super, "audit-path")
	count := c.Node(0).Status(ctx).Peers[0].AuditRecordCount
	nodetest.Eventually(t, "the records are archived and anchored", func() error {
		list, err := nodetest.OpenArchive(t, dir).List(ctx, [16]byte{})
		anchor, _ := audit.ParseAnchor(c.Node(0).Status(ctx).Peers[0].AuditAnchor)
		for _, item := range list {
			if item.AuditPeerID != "" && item.LastIndex >= count && anchor.RecordCount >= count {
				return nil
			}
		}
		return errors.Join(err, errors.New("not yet"))
	})
	c.Stop(0)
	if err := os.RemoveAll(filepath.Join(c.DataDir(0), "audit")); err != nil {
		t.Fatal(err)
	}
	for role, name := range map[string]string{"superuser": "team/db", "auditor": ""} {
		c.Start(0)
		c.WaitReady()
		q := types.AuditSearchRequest{
			Identity: c.IdentitySource(nodetest.RolePath("operator")).ID().String(),
			Path:     "team/",
		}
		var names, gaps []string
		for more := true; more; more = q.Next != "" {
			page, err := c.Client(nodetest.RolePath(role)).SearchAudit(ctx, q)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range page.Records {
				names = append(names, r.Name)
			}
			for _, g := range page.Gaps {
				gaps = append(gaps, g.Reason)
			}
			q.Next = page.Next
		}
		if !slices.Equal(names, []string{name}) || !slices.Equal(slices.Compact(gaps), []string{types.GapLost}) {
			t.Errorf("the %s finds the names %q and the gaps %q", role, names, gaps)
		}
		c.Stop(0)
	}
}
