package nodetest

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
)

// ExportRecoveryShares returns all shares of a cluster, encrypted to one person.
func ExportRecoveryShares(t *testing.T, c *Cluster) []types.SubmitShareRequest {
	t.Helper()
	key, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	files, err := c.Client(RolePath("recover")).Recover(context.Background(), types.RecoverRequest{
		Recipients:        []string{key.Recipient().String()},
		AllowSingleHolder: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	return DecryptRecoveryFiles(t, files, key)
}

// DecryptRecoveryFiles returns the shares in recovery files.
func DecryptRecoveryFiles(
	t *testing.T, files []types.RecoveryFile, identities ...age.Identity,
) (list []types.SubmitShareRequest) {
	t.Helper()
	for _, f := range files {
		file, err := recoveryfile.Parse([]byte(f.Content))
		if err != nil {
			t.Fatal(err)
		}
		share, err := file.DecryptShare(identities...)
		if err != nil {
			t.Fatal(err)
		}
		list = append(list, types.SubmitShareRequest{
			Index:   file.ShareIndex,
			Share:   share,
			Cluster: file.Cluster.ID[:],
			Set:     file.ShareSetID[:],
		})
	}
	return list
}

// RotateKeys rotates keys. It waits until the cluster's level permits that.
func RotateKeys(t *testing.T, cl *client.Client, purposes ...string) {
	t.Helper()
	Eventually(t, "a rotation", func() error { return cl.RotateKeys(context.Background(), purposes...) })
}

// KeyEpochs returns the statuses of the keys for a purpose, newest first.
func KeyEpochs(t *testing.T, cl *client.Client, purpose string) (list []string, answer types.KeysResponse) {
	t.Helper()
	answer, err := cl.Keys(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range answer.Epochs {
		if e.Purpose == purpose {
			list = append(list, e.Status)
		}
	}
	return list, answer
}

// WaitKeysArchived waits until no record is under a retired key and that key is archived.
func WaitKeysArchived(t *testing.T, cl *client.Client, rotations int) {
	t.Helper()
	Eventually(t, "retired keys are archived", func() error {
		list, answer := KeyEpochs(t, cl, "data")
		want := "current" + strings.Repeat(" archived", rotations)
		if got := strings.Join(list, " "); got != want || answer.RecordsToReencrypt != 0 {
			return fmt.Errorf("%s, %d of %d stale", got, answer.RecordsToReencrypt, answer.Records)
		}
		return nil
	})
}

// WaitRekeyFinished waits until every running peer uses the current root key. No key from before the
// rekey may be in use, and no record may be under one.
func WaitRekeyFinished(t *testing.T, c *Cluster, cl *client.Client) (set types.ShareSet) {
	t.Helper()
	Eventually(t, "the rekey is over", func() error {
		keys, err := cl.Keys(context.Background())
		if err != nil {
			return err
		}
		status, err := cl.Status(context.Background())
		if err != nil {
			return err
		}
		for _, p := range status.Peers {
			if p.Reachable && p.ShareSet != keys.ShareSet.ID {
				return fmt.Errorf("%s uses %s: %s", p.ID, p.ShareSet, p.Reason)
			}
		}
		if keys.HasKeysFromOldRoot || keys.RecordsToReencrypt > 0 || keys.PendingShareSet != nil {
			return fmt.Errorf("%+v", keys)
		}
		set = *keys.ShareSet
		return nil
	})
	return set
}
