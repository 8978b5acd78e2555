package node_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// The leader's clock jumps a year ahead, and then a year back. No version expires early, all stored times
// are those of the majority, and the leader raises an alarm.
func TestOneWrongClockDecidesNothing(t *testing.T) {
	t.Parallel()
	const year, month = 365 * 24 * time.Hour, 30 * 24 * time.Hour
	var clocks [3]nodetest.Clock
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Now = "file://"+dir, clocks[i].Now
	}})
	leader := c.WaitLeader()
	su := c.Client(nodetest.RolePath("superuser"), leader)
	put := func(path string, after time.Duration) {
		t.Helper()
		request := types.MetadataRequest{Path: path, DeleteAfterSeconds: new(uint64(after.Seconds()))}
		if _, err := su.PutMetadata(ctx, request); err != nil {
			t.Fatal(err)
		}
		if _, err := su.Put(ctx, path, map[string]string{"v": "x"}, nil); err != nil {
			t.Fatal(err)
		}
	}
	put("kept", month)
	for _, jump := range []time.Duration{year, -2 * year} {
		clocks[leader].Advance(jump)
		put("kept", month)
		put("short", time.Second)
		nodetest.Eventually(t, "a version expires, and the alarm is on", func() error {
			if _, _, err := su.Get(ctx, "short", 0); err == nil {
				return errors.New("it is still live")
			}
			status, err := su.Status(ctx)
			isSkew := func(a types.Alarm) bool { return a.Kind == "clock-skew" }
			if err == nil && !slices.ContainsFunc(status.Peers[leader].Alarms, isSkew) {
				err = errors.New("no alarm")
			}
			return err
		})
	}
	isRight := func(at time.Time) bool { return time.Since(at).Abs() < month/2 }
	m, err := su.Metadata(ctx, "kept")
	if err != nil {
		t.Fatal(err)
	}
	for _, v := range m.Versions {
		if v.Deleted != nil || !isRight(v.Created) || !isRight(v.Expires.Add(-month)) {
			t.Errorf("%+v", v)
		}
	}
	archive := nodetest.OpenArchive(t, dir)
	list, err := archive.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	for _, item := range list {
		if h, err := archive.ReadHeader(ctx, item); err != nil || !isRight(h.Created) {
			t.Errorf("%s was made at %v: %v", item.Name, h.Created, err)
		}
	}
}
