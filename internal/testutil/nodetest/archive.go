package nodetest

import (
	"context"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/snapshot"
)

// OpenArchive opens the archive in a directory.
func OpenArchive(t *testing.T, dir string) *snapshot.Archive {
	t.Helper()
	a, err := backup.OpenArchive(context.Background(), "file://"+dir, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// GetSchedule returns the schedule of snapshots and drills.
func GetSchedule(t *testing.T, cl *client.Client) types.SnapshotsResponse {
	t.Helper()
	schedule, err := cl.Snapshots(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return schedule
}

// SaveSnapshots saves n snapshots, each after one write.
func SaveSnapshots(t *testing.T, cl *client.Client, n int) {
	t.Helper()
	for i := range n {
		Put(t, cl, fmt.Sprintf("saved/%d", i), "v")
		if _, err := cl.SaveSnapshot(context.Background()); err != nil {
			t.Fatal(err)
		}
	}
}

// CanaryPath is the secret that FillAuditLogs writes and reads.
const CanaryPath = "canary/of/a/path"

// FillAuditLogs makes each of these peers rotate its log.
func FillAuditLogs(t *testing.T, c *Cluster, peers ...int) {
	t.Helper()
	for _, i := range peers {
		cl := c.Client(RolePath("superuser"), i)
		Put(t, cl, CanaryPath, "x")
		for range 60 {
			Get(t, cl, CanaryPath)
		}
	}
}

// ClosedAuditFiles returns the paths of peer i's closed audit files.
func ClosedAuditFiles(t *testing.T, c *Cluster, i int) []string {
	t.Helper()
	list, err := audit.ListClosedFiles(filepath.Join(c.DataDir(i), "audit"))
	if err != nil {
		t.Fatal(err)
	}
	return list
}
