package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/snapshot"
)

// newAuditShippingCluster starts a cluster with small audit files and readable paths in them.
func newAuditShippingCluster(t *testing.T, dir string) *nodetest.Cluster {
	t.Helper()
	return nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Archive.SnapshotInterval, cfg.Audit.MaxFileBytes, cfg.Audit.PlaintextPaths = "file://"+
			dir, 2*time.Second, 4<<10, true
	}})
}

// archivedAuditNames returns the names of the objects with the audit log of peer i.
func archivedAuditNames(t *testing.T, a *snapshot.Archive, i int) (names []string) {
	t.Helper()
	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	for _, o := range list {
		if o.Kind == snapshot.KindAuditFile && o.AuditPeerID == fmt.Sprintf("nexus-%d", i+1) {
			names = append(names, o.Name)
		}
	}
	return names
}

// waitAuditShipped waits until all closed files of these peers are in the archive, once each.
func waitAuditShipped(t *testing.T, c *nodetest.Cluster, a *snapshot.Archive, peers ...int) {
	t.Helper()
	for _, i := range peers {
		nodetest.Eventually(t, fmt.Sprintf("the closed audit files of peer %d are in the archive", i+1), func() error {
			if files, there := len(nodetest.ClosedAuditFiles(t, c, i)),
				len(archivedAuditNames(t, a, i)); there != files || files < 3 {
				return fmt.Errorf("%d of %d", there, files)
			}
			return nil
		})
	}
}

func verifyAudit(
	t *testing.T, a *snapshot.Archive, shares []types.SubmitShareRequest,
) (map[string]backup.AuditLogVerifyResult, []audit.IntegrityFinding) {
	t.Helper()
	logs, noState, err := backup.VerifyAudit(ctx, backup.ArchiveReadOptions{Archive: a, RecoveryShares: shares}, "")
	if err != nil || noState != nil {
		t.Fatal(err, noState)
	}
	var findings []audit.IntegrityFinding
	byPeer := map[string]backup.AuditLogVerifyResult{}
	for _, l := range logs {
		byPeer[l.Peer] = l
		findings = append(findings, l.Report.Findings...)
	}
	return byPeer, findings
}

// The leader and the followers archive their own logs. The archived logs can be verified and
// match the directories of the peers. Without keys, they reveal nothing. Damage is found.
func TestAuditArchive(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := newAuditShippingCluster(t, dir)
	a := nodetest.OpenArchive(t, dir)
	nodetest.FillAuditLogs(t, c, 0, 1, 2)
	shares := nodetest.ExportRecoveryShares(t, c)
	waitAuditShipped(t, c, a, 0, 1, 2)
	var logs map[string]backup.AuditLogVerifyResult
	nodetest.Eventually(t, "the archive has anchors of all", func() error {
		var findings []audit.IntegrityFinding
		logs, findings = verifyAudit(t, a, shares)
		if len(logs) != 3 || len(findings) > 0 {
			t.Fatalf("%d logs, %+v", len(logs), findings)
		}
		for _, l := range logs {
			if l.Anchor == nil {
				return fmt.Errorf("none of %s", l.Peer)
			}
		}
		return nil
	})
	for i := range 3 {
		l := logs[fmt.Sprintf("nexus-%d", i+1)]
		local, err := l.VerifyLocalLog(filepath.Join(c.DataDir(i), "audit"), l.Anchor, l.ReachesNewestIncarnation)
		if err != nil || len(local.Findings) > 0 || !local.ChainReachesAnchor || local.LastSeq < l.Report.LastSeq ||
			l.Report.FileCount != len(archivedAuditNames(t, a, i)) {
			t.Errorf("%+v\n%+v, %v", l, local, err)
		}
	}
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) { // a temporary file of a running peer
			return nil
		}
		for _, secret := range []string{nodetest.CanaryPath, "spiffe://", "secret.get"} {
			if bytes.Contains(b, []byte(secret)) {
				t.Errorf("%q stands readable in %s", secret, path)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	s := c.Node(0).Status(ctx)
	for _, p := range s.Peers {
		if p.Archive == nil || p.Archive.Audit == nil || p.Archive.Audit.Error != "" ||
			p.Archive.Audit.LastSuccess.IsZero() {
			t.Errorf("%s: %+v", p.ID, p.Archive)
		}
	}
	for i := range 3 {
		c.Stop(i)
	}

	first, second := archivedAuditNames(t, a, 0), archivedAuditNames(t, a, 1)
	at := func(name string) string { return filepath.Join(dir, filepath.FromSlash(name)) }
	change := func(t *testing.T, dir, name string, with func([]byte) []byte) {
		t.Helper()
		path := filepath.Join(dir, filepath.FromSlash(name))
		b, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(path, with(b), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	lose := func(name string) func(*testing.T, string) {
		return func(t *testing.T, dir string) {
			if err := os.Remove(filepath.Join(dir, filepath.FromSlash(name))); err != nil {
				t.Fatal(err)
			}
		}
	}
	exchange := func(name, other string) func(*testing.T, string) {
		return func(t *testing.T, dir string) {
			b, err := os.ReadFile(at(other))
			if err != nil {
				t.Fatal(err)
			}
			change(t, dir, name, func([]byte) []byte { return b })
		}
	}
	for what, test := range map[string]struct {
		damage func(t *testing.T, dir string)
		kind   string
		file   string
		words  string
	}{
		"a flipped bit": {func(t *testing.T, dir string) {
			change(t, dir, first[1], func(b []byte) []byte { b[len(b)/2] ^= 1; return b })
		}, audit.FindingAltered, first[1], "cannot be read"},
		"a missing object":         {lose(first[1]), audit.FindingMissing, first[2], "are missing"},
		"the first object missing": {lose(first[0]), audit.FindingMissing, first[1], "records 1 to"},
		"an object of another peer": {
			exchange(first[0], second[0]), audit.FindingAltered, first[0], "header does not match its name",
		},
		"another object of the peer": {
			exchange(first[1], first[2]), audit.FindingAltered, first[1], "header does not match its name",
		},
		"half an object": {func(t *testing.T, dir string) {
			change(t, dir, first[0], func(b []byte) []byte { return b[:len(b)/2] })
		}, audit.FindingAltered, first[0], "cannot be read"},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			damaged := t.TempDir()
			copyTo(t, damaged, dir)
			test.damage(t, damaged)
			_, findings := verifyAudit(t, nodetest.OpenArchive(t, damaged), shares)
			if len(findings) != 1 || findings[0].Kind != test.kind || findings[0].File != test.file ||
				!strings.Contains(findings[0].Detail, test.words) {
				t.Errorf("%+v", findings)
			}
		})
	}
}

// While the backend refuses objects, answers and rotation continue, and the status shows the
// problem. A sealed peer ships nothing. Neither case leaves a gap, and neither does a restart.
func TestSlowAuditShippingResumes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := newAuditShippingCluster(t, dir)
	a := nodetest.OpenArchive(t, dir)
	nodetest.FillAuditLogs(t, c, 0, 1, 2)
	shares := nodetest.ExportRecoveryShares(t, c)
	waitAuditShipped(t, c, a, 0, 1, 2)

	mine := filepath.Join(dir, filepath.FromSlash(filepath.Dir(archivedAuditNames(t, a, 0)[0])))
	if err := os.Rename(mine, mine+"-away"); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(mine, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	before := len(nodetest.ClosedAuditFiles(t, c, 0))
	nodetest.FillAuditLogs(t, c, 0)
	if after := len(nodetest.ClosedAuditFiles(t, c, 0)); after <= before {
		t.Errorf("%d closed files, and then %d", before, after)
	}
	nodetest.Eventually(t, "it shows that the store takes nothing", func() error {
		for _, p := range c.Node(0).Status(ctx).Peers {
			if p.ID == "nexus-1" && p.Archive.Audit.PendingFiles > 0 && p.Archive.Audit.Error != "" {
				return nil
			}
		}
		return errors.New("it does not")
	})
	if err := errors.Join(os.Remove(mine), os.Rename(mine+"-away", mine)); err != nil {
		t.Fatal(err)
	}
	waitAuditShipped(t, c, a, 0)

	if err := c.Client(nodetest.RolePath("superuser"), 0).Seal(ctx, "nexus-3"); err != nil {
		t.Fatal(err)
	}
	had := archivedAuditNames(t, a, 2)
	rotated := len(nodetest.ClosedAuditFiles(t, c, 2))
	sealed := c.Client(nodetest.RolePath("superuser"), 2)
	nodetest.Eventually(t, "the sealed peer rotates its log: refusals are on record, too", func() error {
		ctx, cancel := context.WithTimeout(ctx, time.Second/2)
		defer cancel()
		_, _, err := sealed.Get(ctx, nodetest.CanaryPath, 0)
		if n := len(nodetest.ClosedAuditFiles(t, c, 2)); n <= rotated {
			return fmt.Errorf("%d closed files, %w", n, err)
		}
		return nil
	})
	nodetest.FillAuditLogs(t, c, 0)
	waitAuditShipped(t, c, a, 0)
	if len(nodetest.ClosedAuditFiles(t, c, 2)) <= len(had) || len(archivedAuditNames(t, a, 2)) != len(had) {
		t.Errorf("the sealed peer has %d closed files, of which %d were archived before it was sealed, and %d are",
			len(nodetest.ClosedAuditFiles(t, c, 2)), len(had), len(archivedAuditNames(t, a, 2)))
	}

	for i := range 3 {
		c.Stop(i)
	}
	times := map[string]time.Time{}
	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	for _, i := range list {
		times[i.Name] = i.Modified
	}
	// as if storing it had failed; an object stored despite an error looks like a restart
	lost := archivedAuditNames(t, a, 1)[1]
	if err := os.Remove(filepath.Join(dir, filepath.FromSlash(lost))); err != nil {
		t.Fatal(err)
	}
	nodetest.StartAll(c)
	nodetest.Eventually(t, "the sealed peer is let in again", func() error {
		return c.Client(nodetest.RolePath("superuser"), 0).Unseal(ctx, "nexus-3")
	})
	waitAllPeersInSync(t, c)
	nodetest.FillAuditLogs(t, c, 0, 1, 2)
	waitAuditShipped(t, c, a, 0, 1, 2)
	logs, findings := verifyAudit(t, a, shares)
	if len(logs) != 3 || len(findings) > 0 {
		t.Errorf("%+v", findings)
	}
	if list, err = a.List(ctx, [16]byte{}); err != nil ||
		!slices.ContainsFunc(list, func(i snapshot.ObjectInfo) bool { return i.Name == lost }) {
		t.Errorf("%s is still not there, %v", lost, err)
	}
	for _, i := range list {
		if was, there := times[i.Name]; there && i.Name != lost && i.Modified != was {
			t.Errorf("%s was stored again", i.Name)
		}
	}
}
