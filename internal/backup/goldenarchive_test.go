package backup_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

var update = flag.Bool("update", false,
	"write testdata/archive-1 anew; archives lie in buckets for years, so what is there must stay restorable")

// goldenState describes the state in an archive at an index.
type goldenState struct {
	Index                       uint64
	Secrets, Versions, Policies int
	Data                        string
}

// golden describes testdata/archive-1/archive.
type golden struct {
	Shares []types.SubmitShareRequest // of a cluster that no longer exists
	States []goldenState
}

// The archive was written by an earlier cluster, with secrets, policies, deleted and purged
// versions, a rotation and a rekey. Its shares must still open each of its states unchanged.
func TestGoldenArchive(t *testing.T) {
	t.Parallel()
	dir := filepath.Join("testdata", "archive-1")
	if *update {
		writeGoldenArchive(t, dir)
	}
	var want golden
	b, err := os.ReadFile(filepath.Join(dir, "expected.json"))
	if err == nil {
		err = json.Unmarshal(b, &want)
	}
	if err != nil {
		t.Fatal(err)
	}
	absolute, err := filepath.Abs(filepath.Join(dir, "archive"))
	if err != nil {
		t.Fatal(err)
	}
	a := nodetest.OpenArchive(t, absolute)
	for _, s := range want.States {
		report, err := backup.VerifyArchivedState(ctx, backup.ArchiveReadOptions{
			Archive:        a,
			RecoveryShares: want.Shares,
			TargetIndex:    s.Index,
		})
		if err != nil {
			t.Errorf("index %d: %v", s.Index, err)
			continue
		}
		if got := (goldenState{
			report.Index, report.SecretCount, report.SecretVersionCount, report.PolicyCount,
			fmt.Sprintf("%x", report.DataHash),
		}); got != s {
			t.Errorf("index %d: %+v, want %+v", s.Index, got, s)
		}
	}
}

func writeGoldenArchive(t *testing.T, dir string) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	work := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = "file://" + work },
	})
	a := nodetest.OpenArchive(t, work)
	super := c.Client(nodetest.RolePath("superuser"))
	var want golden
	note := func() {
		t.Helper()
		want.States = append(want.States, goldenState{Index: waitShipped(t, c, a)})
	}
	note()
	for i := range 12 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i%8), fmt.Sprint("value ", i))
	}
	_, err := super.PutPolicy(ctx, types.Policy{
		Name:        "readers",
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + "/workload/a"),
		Path:        nodetest.PrefixPattern("a"),
		Permissions: []string{"read"},
	})
	must(err)
	note()
	_, err = super.Delete(ctx, "a/1")
	must(err)
	_, err = super.Purge(ctx, "a/2")
	must(err)
	nodetest.Eventually(t, "keys are rotated", func() error { return super.RotateKeys(ctx) })
	nodetest.Put(t, super, "a/3", "after the rotation")
	note()
	must(super.Rekey(ctx, types.RekeyRequest{}))
	nodetest.WaitRekeyFinished(t, c, super)
	nodetest.Put(t, super, "a/4", "after the rekey")
	note()
	want.Shares = nodetest.ExportRecoveryShares(t, c)[:2]
	for i, s := range want.States {
		report, err := backup.VerifyArchivedState(ctx, backup.ArchiveReadOptions{
			Archive:        a,
			RecoveryShares: want.Shares,
			TargetIndex:    s.Index,
		})
		must(err)
		want.States[i] = goldenState{
			s.Index, report.SecretCount, report.SecretVersionCount, report.PolicyCount,
			fmt.Sprintf("%x", report.DataHash),
		}
	}
	b, err := json.MarshalIndent(want, "", "  ")
	must(err)
	must(os.RemoveAll(dir))
	must(os.MkdirAll(dir, 0o755))
	must(os.CopyFS(filepath.Join(dir, "archive"), os.DirFS(work)))
	must(os.WriteFile(filepath.Join(dir, "expected.json"), append(b, '\n'), 0o644))
}
