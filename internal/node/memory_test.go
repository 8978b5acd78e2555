package node_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// With 512 MiB and a state limit of 1 GiB, the system would kill the peer long before a refusal. The peer and
// the doctor say so, and the alarm follows the limit that the cluster has now.
func TestTooLittleMemoryForTheStateLimit(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.MemoryLimitBytes = 512 << 20
	}})
	awaitAlarm := func(want bool) {
		t.Helper()
		nodetest.Eventually(t, fmt.Sprint("the alarm is on: ", want), func() error {
			alarms := c.Node(0).Status(t.Context()).Peers[0].Alarms
			if slices.ContainsFunc(alarms, func(a types.Alarm) bool { return a.Kind == "memory-too-small" }) != want {
				return fmt.Errorf("the alarms are %v", alarms)
			}
			return nil
		})
	}
	awaitAlarm(true)
	c.Configure(0, func(cfg *node.Config) {
		found := node.Diagnose(t.Context(), *cfg)
		if slices.ContainsFunc(found, func(f node.DoctorFinding) bool {
			return f.CheckName == "memory" && f.Rating == node.RatingGood
		}) {
			t.Errorf("the doctor calls the memory good: %v", found)
		}
	})
	followHint(t, c, clitest.Run(t, c, "status"), "cluster settings set", "BYTES", fmt.Sprint(128<<20))
	awaitAlarm(false)
}
