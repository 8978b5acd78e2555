package node_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// All peers compare their states. Each one raises an alarm when another peer's state differs.
func TestDivergedStateRaisesAlarm(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	c.Node(2).ReportWrongStateHash()
	cl := c.Client(nodetest.RolePath("operator"))
	nodetest.Eventually(t, "an alarm at both others", func() error {
		status, err := cl.Status(ctx)
		if err != nil {
			return err
		}
		for _, p := range status.Peers[:2] {
			if !slices.ContainsFunc(p.Alarms, func(a types.Alarm) bool { return a.Kind == "state-differs" }) {
				return fmt.Errorf("%s has %+v", p.ID, p.Alarms)
			}
		}
		return nil
	})
}
