package keymanager_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
)

// All Keepers and all peers stop. Recovery shares open the cluster again, submitted one by one
// to any peers. An error concerns only its own share, and the others still count. The Keepers
// are refilled.
func TestBreakGlass(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Keepers: 5})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a/b", "x")

	shares := nodetest.ExportRecoveryShares(t, c)
	if len(shares) != 5 {
		t.Fatalf("%d shares", len(shares))
	}
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 5 {
		c.StopKeeper(i)
		c.StartKeeper(i)
	}
	for i := range 3 {
		c.Start(i)
	}
	var each []*client.Client
	for i := range 3 {
		each = append(each, c.Client(nodetest.RolePath("restore"), i))
	}
	change := func(of types.SubmitShareRequest, edit func(*types.SubmitShareRequest)) types.SubmitShareRequest {
		of.Share, of.Cluster, of.Set = bytes.Clone(of.Share), bytes.Clone(of.Cluster), bytes.Clone(of.Set)
		edit(&of)
		return of
	}
	swapped := change(shares[1], func(r *types.SubmitShareRequest) { r.Index = 1 })
	wrong := map[string]types.SubmitShareRequest{
		"share_wrong":           change(shares[2], func(r *types.SubmitShareRequest) { r.Share[31] ^= 1 }),
		"share_index_unknown":   change(shares[2], func(r *types.SubmitShareRequest) { r.Index = 6 }),
		"share_foreign_cluster": change(shares[2], func(r *types.SubmitShareRequest) { r.Cluster[0] ^= 1 }),
		"share_foreign":         change(shares[2], func(r *types.SubmitShareRequest) { r.Set[0] ^= 1 }),
	}
	for given, at := range []int{0, 3, 4} {
		for reasonWanted, r := range wrong {
			if _, err := each[at%3].Restore(ctx, r); secret.CodeOf(err) != secret.CodeInvalid ||
				nodetest.ErrorReason(err) != reasonWanted {
				t.Errorf("after %d shares, %s: %v", given, reasonWanted, err)
			}
		}
		for _, r := range []types.SubmitShareRequest{
			swapped,
			{},
			{Index: 1, Share: []byte("short")},
			{Index: 1, Share: make([]byte, 32)},
			{Index: 300, Share: make([]byte, 32)},
		} {
			if _, err := each[at%3].Restore(ctx, r); secret.CodeOf(err) != secret.CodeInvalid {
				t.Errorf("after %d shares, %v: %v", given, r, err)
			}
		}
		if _, err := super.Restore(ctx, shares[at]); secret.CodeOf(err) != secret.CodeDenied {
			t.Errorf("a superuser gave a share: %v", err)
		}
		progress, err := each[at%3].Restore(ctx, shares[at])
		if err != nil {
			t.Fatal(err)
		}
		if progress.Collected != given+1 || progress.Remaining != 2-given || progress.Restored != (given == 2) ||
			!slices.Contains(progress.Submitted, at+1) {
			t.Errorf("after %d shares: %+v", given+1, progress)
		}
		if !progress.Restored {
			if _, err := each[(at+1)%3].Restore(ctx, shares[at]); nodetest.ErrorReason(err) != "share_given_already" {
				t.Errorf("the same share again: %v", err)
			}
		}
	}
	c.WaitReady()
	if v := nodetest.Get(t, super, "a/b"); v != "x" {
		t.Errorf("read %q", v)
	}
	nodetest.Eventually(t, "all Keepers have their shares again", func() error {
		for _, k := range c.Node(0).Status(ctx).Keepers {
			if k.Health != "good" {
				return errors.New(k.Name + " is " + k.Health)
			}
		}
		return nil
	})
	if _, err := each[0].Restore(ctx, shares[1]); nodetest.ErrorReason(err) != "not_sealed" {
		t.Errorf("a share for an open cluster: %v", err)
	}
	audited := ""
	for i := range 3 {
		files, _ := filepath.Glob(filepath.Join(c.DataDir(i), "audit", "*.jsonl"))
		for _, name := range files {
			b, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			audited += string(b)
		}
	}
	if strings.Count(audited, `"operator.restore"`) < 6 || !strings.Contains(audited, `"operator.recover"`) {
		t.Error("recovery is not on record")
	}
}

// No person gets enough shares for the root key by mistake. Only public keys of age are
// accepted as recipients.
func TestRecoverySharesAreDistributedToRecipients(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 5})
	cl := c.Client(nodetest.RolePath("recover"))
	var recipients []string
	var identities []age.Identity
	for range 6 {
		key, err := age.GenerateX25519Identity()
		if err != nil {
			t.Fatal(err)
		}
		recipients, identities = append(recipients, key.Recipient().String()), append(identities, key)
	}
	for n, reasonWanted := range map[int]string{0: "", 1: "one_holder", 6: ""} {
		if _, err := cl.Recover(ctx,
			types.RecoverRequest{Recipients: recipients[:n]}); secret.CodeOf(err) != secret.CodeInvalid ||
			nodetest.ErrorReason(err) != reasonWanted {
			t.Errorf("%d recipients: %v", n, err)
		}
	}
	if _, err := cl.Recover(ctx,
		types.RecoverRequest{Recipients: []string{recipients[0], "age1nobody"}}); secret.CodeOf(err) !=
		secret.CodeInvalid {
		t.Errorf("a recipient that cannot be: %v", err)
	}
	if _, err := c.Client(nodetest.RolePath("superuser")).Recover(ctx,
		types.RecoverRequest{Recipients: recipients[:5]}); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("a superuser took the shares: %v", err)
	}
	// Shares 1 to 5 go to the recipients 1, 2, 3, 1, 2, so no recipient has three.
	files, err := cl.Recover(ctx, types.RecoverRequest{Recipients: recipients[:3]})
	if err != nil {
		t.Fatal(err)
	}
	for i, f := range files {
		file, err := recoveryfile.Parse([]byte(f.Content))
		if err != nil || file.ShareIndex != i+1 || f.Share != i+1 || f.Name != file.FileName() || file.Threshold != 3 {
			t.Fatal(err, f, file)
		}
		for who, identity := range identities {
			if _, err := file.DecryptShare(identity); (err == nil) != (who == i%3) {
				t.Errorf("share %d opened by %d: %v", i+1, who+1, err)
			}
		}
	}
}
