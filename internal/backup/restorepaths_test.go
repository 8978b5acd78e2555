package backup_test

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Selected secrets come back as new versions, and nothing else changes. The plan of a full restore
// names what it would have cost.
func TestRestoreSelectedSecrets(t *testing.T) {
	t.Parallel()
	c := archivingPeer(t, t.TempDir())
	super := c.Client(nodetest.RolePath("superuser"))
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, path := range []string{"a/purged", "a/purged-too", "a/changed", "a/same", "a/revoked", "b/changed"} {
		nodetest.Put(t, super, path, "old")
	}
	nodetest.Put(t, super, "a/revoked", "leaked")
	must(super.Delete(ctx, "a/revoked"))
	must(super.PutPolicy(ctx, types.Policy{
		Name:        "revoked",
		Path:        nodetest.PrefixPattern("a/"),
		Permissions: []string{"read"},
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + "/workload/a"),
	}))
	then := saveIndex(t, super)
	for _, path := range []string{"a/purged", "a/purged-too", "a/revoked"} {
		must(super.Purge(ctx, path))
	}
	for _, path := range []string{"a/changed", "a/new", "b/changed"} {
		nodetest.Put(t, super, path, "new")
	}
	must(super.DeletePolicy(ctx, "revoked"))
	restore := func(only *types.SecretSelection, code string) (types.RestorePlan, error) {
		return super.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: then, Only: only, Confirm: code}, nil)
	}

	all, err := restore(nil, "")
	want := types.RecordNames{
		Added:   []string{"a/purged", "a/purged-too", "a/revoked"},
		Removed: []string{"a/new"},
		Changed: []string{"a/changed", "b/changed"},
	}
	if err != nil || !reflect.DeepEqual(all.SecretNames, want) ||
		!reflect.DeepEqual(all.PolicyNames, types.RecordNames{Added: []string{"revoked"}}) {
		t.Fatalf("%+v, %v", all, err)
	}

	one, below := &types.SecretSelection{Path: "a/purged"}, &types.SecretSelection{Prefix: "a/"}
	plan, err := restore(one, "")
	if err != nil || !reflect.DeepEqual(plan.SecretNames, types.RecordNames{Added: []string{"a/purged"}}) {
		t.Fatalf("%+v, %v", plan, err)
	}
	for _, other := range []*types.SecretSelection{nil, below} {
		if _, err := restore(other, plan.Code); nodetest.ErrorReason(err) != "plan_outdated" {
			t.Fatalf("the code for one secret confirmed %+v: %v", other, err)
		}
	}
	must(restore(one, plan.Code))
	plan, err = restore(below, "")
	want = types.RecordNames{Added: []string{"a/purged-too"}, Changed: []string{"a/changed"}}
	if err != nil || !reflect.DeepEqual(plan.SecretNames, want) || plan.UnchangedSecrets != 2 || plan.Deleted != 1 {
		t.Fatalf("%+v, %v", plan, err)
	}
	// Each change to a selected secret outdates the code, whether or not the plan writes that secret.
	for what, change := range map[string]func(){
		"a write to an unchanged secret": func() { nodetest.Put(t, super, "a/same", "after the plan") },
		"a write to a changed secret":    func() { nodetest.Put(t, super, "a/changed", "after the plan") },
		"a deletion":                     func() { must(super.Delete(ctx, "a/purged")) },
	} {
		change()
		if _, err := restore(below, plan.Code); nodetest.ErrorReason(err) != "plan_outdated" {
			t.Fatalf("confirmed after %s: %v", what, err)
		}
		if plan, err = restore(below, ""); err != nil {
			t.Fatal(err)
		}
	}
	nodetest.Put(t, super, "b/changed", "new") // not selected
	must(restore(below, plan.Code))
	if _, err := restore(below, plan.Code); nodetest.ErrorReason(err) != "plan_outdated" {
		t.Errorf("the same code again: %v", err)
	}
	if again, err := restore(below, ""); err != nil || again.UnchangedSecrets != 4 {
		t.Errorf("a new plan: %+v, %v", again, err)
	}
	for path, want := range map[string]string{
		"a/purged":     "old",
		"a/purged-too": "old",
		"a/changed":    "old",
		"a/new":        "new",
		"b/changed":    "new",
	} {
		if got := nodetest.Get(t, super, path); got != want {
			t.Errorf("%s is %q, want %q", path, got, want)
		}
	}
	must(super.Put(ctx, "a/changed", map[string]string{"v": "next"}, ptr(secret.Version(4))))
	if _, _, err := super.Get(ctx, "a/revoked", 0); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("a deleted secret is back: %v", err)
	}
	if _, err := super.GetPolicy(ctx, "revoked"); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("a deleted policy is back: %v", err)
	}

	for only, code := range map[types.SecretSelection]secret.Code{
		{}:                             secret.CodeInvalid,
		{Path: "a/same", Prefix: "a/"}: secret.CodeInvalid,
		{Path: "a/"}:                   secret.CodeNotFound,
	} {
		if _, err := restore(&only, ""); secret.CodeOf(err) != code {
			t.Errorf("%+v: %v", only, err)
		}
	}
	q := types.RestoreArchiveRequest{Index: then, Only: one}
	if _, err := c.Client(nodetest.RolePath("admin")).RestoreArchive(ctx, q,
		nil); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("an admin: %v", err)
	}
}

// A rekey says which recovery shares open the archive.
func TestRekeySaysWhatOpensTheArchive(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "archive")
	c := archivingPeer(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	saveIndex(t, super)
	// On a slow machine the command may stop waiting. It must never claim too much.
	if out := clitest.Run(t, c, "key", "rekey"); !strings.Contains(out, "only the older recovery shares") {
		_, err := backup.VerifyArchivedState(ctx, backup.ArchiveReadOptions{
			Archive:        nodetest.OpenArchive(t, dir),
			RecoveryShares: nodetest.ExportRecoveryShares(t, c),
		})
		if err != nil || !strings.Contains(out, "the new shares open it") {
			t.Errorf("%v: %s", err, out)
		}
	}
	c.Stop(0)
	if err := errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600)); err != nil { // no object can be stored
		t.Fatal(err)
	}
	c.Start(0)
	c.WaitReady()
	if out := clitest.Run(t, c, "key", "rekey"); !strings.Contains(out, "only the older recovery shares open it") {
		t.Error(out)
	}
}
