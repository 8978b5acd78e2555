package backup_test

import (
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// All peers lost their disks and started as a new, empty cluster, while the Keepers still run.
// The status reports the cluster in the archive and how to restore it. A bootstrap does not end
// that alarm. The advice in the status restores everything.
func TestLostDisksAreNotANewCluster(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := newShippingCluster(t, dir)
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "a/b", "x")
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	for i := range 3 {
		c.Stop(i)
		if err := os.RemoveAll(c.DataDir(i)); err != nil {
			t.Fatal(err)
		}
	}
	nodetest.StartAll(c)

	boot := c.Client("/spike/bootstrap")
	var hint string
	nodetest.Eventually(t, "the status says what the archive holds", func() error {
		status, err := boot.Status(ctx)
		if err != nil {
			return err
		}
		for _, a := range status.Alarms {
			if a.Kind == "cluster-in-archive" {
				hint = a.Detail
				return nil
			}
		}
		return errors.New("it does not")
	})
	for _, words := range []string{
		"do not bootstrap", "leave the Keepers running",
		"start each peer with --restore-latest and a new, empty --data-dir",
	} {
		if !strings.Contains(hint, words) {
			t.Errorf("not %q, but: %s", words, hint)
		}
	}
	if err := boot.Init(ctx, types.InitRequest{}); nodetest.ErrorReason(err) != "cluster_in_archive" ||
		!strings.Contains(err.Error(), hint) {
		t.Error("a new cluster took the place of the one that was lost:", err)
	}
	// Even --new-cluster does not overwrite the shares of the Keepers, which are the only keys.
	c.StopKeeper(0)
	c.StartKeeper(0)
	if err := c.Client("/spike/bootstrap", 0).Init(ctx,
		types.InitRequest{AllowArchiveOfOtherCluster: true}); err == nil ||
		!strings.Contains(err.Error(), "leave it running") || strings.Contains(err.Error(), "restart") {
		t.Error("the Keepers took shares of a new cluster, or are to be restarted:", err)
	}

	for i := range 3 {
		c.Stop(i)
		c.Configure(i, func(cfg *node.Config) {
			cfg.Archive.RestoreLatestIfEmpty, cfg.DataDir = true, filepath.Join(cfg.DataDir, "new")
		})
	}
	nodetest.StartAll(c)
	waitAllPeersInSync(t, c)
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser")), "a/b"); v != "x" {
		t.Errorf("read %q", v)
	}
}

// An archive that accepts connections but never answers does not stop the bootstrap of a new
// cluster.
func TestUnreachableArchiveDoesNotBlockBootstrap(t *testing.T) {
	t.Parallel()
	silent := nodetest.Listen(t, "127.0.0.1:0")
	defer silent.Close()
	credentials := filepath.Join(t.TempDir(), "credentials")
	if err := os.WriteFile(credentials, []byte("[default]\naws_access_key_id = a\naws_secret_access_key = b\n"),
		0o600); err != nil {
		t.Fatal(err)
	}
	c := nodetest.New(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL = "s3://bucket?" + url.Values{
			"endpoint":    {"https://" + silent.Addr().String()},
			"region":      {"x"},
			"credentials": {credentials},
		}.Encode()
	}})
	c.Bootstrap()
}
