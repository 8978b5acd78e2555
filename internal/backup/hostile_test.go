package backup_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/snapshot"
)

// forgingCipher is the Cipher of a writer to the bucket that has none of the cluster's keys.
type forgingCipher struct{}

type nopWriteCloser struct{ io.Writer }

func (nopWriteCloser) Close() error { return nil }

func (forgingCipher) Seal(w io.Writer, _ []byte) (io.WriteCloser, error) {
	return nopWriteCloser{w}, nil
}
func (forgingCipher) Open(r io.Reader, _ []byte) io.Reader       { return r }
func (forgingCipher) VerifyNameMAC(string, []byte) (bool, error) { return true, nil }
func (forgingCipher) NameMAC(string) ([]byte, error) {
	b := make([]byte, 32)
	_, err := rand.Read(b)
	return b, err
}

// An outsider that may only add objects plants a snapshot far ahead, the next segments, and the
// oldest keyring as the newest. The next leader still ships and raises an alarm, and the archive restores
// everything with the current shares.
func TestSlowHostileWriterInTheArchive(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = "file://" + dir },
	})
	a := nodetest.OpenArchive(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a/1", "before")
	waitShipped(t, c, a)
	nodetest.Eventually(t, "keys are rotated", func() error { return super.RotateKeys(ctx) })
	shares := nodetest.ExportRecoveryShares(t, c)
	waitShipped(t, c, a)

	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	rings, err := snapshot.KeyringsNewestFirst(list)
	if err != nil || len(rings) < 2 {
		t.Fatalf("%d keyrings, %v", len(rings), err)
	}
	_, oldest, err := a.ReadKeyring(ctx, rings[len(rings)-1])
	if err != nil {
		t.Fatal(err)
	}
	next := c.Node(0).Applied() + 1
	h := snapshot.Header{
		ClusterID:    rings[0].ClusterID,
		Incarnation:  rings[0].Incarnation,
		LastIndex:    1 << 60,
		Term:         99,
		FormatLevel:  1,
		WriterPeerID: "nexus-1",
		Created:      time.Now(),
	}
	_, err1 := a.PutKeyring(ctx, h, forgingCipher{}, oldest)
	_, _, err2 := a.PutSnapshot(ctx, h, forgingCipher{}, func(w io.Writer) error {
		_, err := w.Write([]byte("x"))
		return err
	}, nil)
	err3 := error(nil)
	for i := range uint64(50) {
		h.FirstIndex, h.LastIndex = next+i, next+i+20
		_, err := a.PutSegment(ctx, h, forgingCipher{}, nil, nil)
		err3 = errors.Join(err3, err)
	}
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}

	leader := c.WaitLeader()
	c.Stop(leader)
	others := c.Client(nodetest.RolePath("superuser"), (leader+1)%3, (leader+2)%3)
	for i := range 5 {
		nodetest.Put(t, others, fmt.Sprint("a/", i), "after")
	}
	nodetest.Eventually(t, "the next leader ships on, and says what it ignores", func() error {
		status, err := others.Status(ctx)
		if err != nil {
			return err
		}
		for _, p := range status.Peers {
			if p.Archive == nil || !p.Archive.IsShipping {
				continue
			}
			alarm := ""
			for _, x := range p.Alarms {
				if x.Kind == backup.AlarmForeignObjects {
					alarm = x.Detail
				}
			}
			if p.Archive.ShippedIndex < p.AppliedIndex ||
				!strings.Contains(alarm, "52 with a name that this cluster did not sign") {
				return fmt.Errorf("shipped %d of %d, alarm %q", p.Archive.ShippedIndex, p.AppliedIndex, alarm)
			}
			return nil
		}
		return errors.New("no peer ships")
	})
	report, err := backup.VerifyArchivedState(ctx, backup.ArchiveReadOptions{
		Archive:        a,
		RecoveryShares: []types.SubmitShareRequest{shares[0], shares[1]},
	})
	if err != nil || report.SecretCount != 5 || !strings.Contains(report.IgnoredObjectsSummary, "52 with") ||
		time.Since(report.NewestObjectTime) > time.Hour {
		t.Errorf("%+v, %v", report, err)
	}
}
