package node_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// A client is idle while other clients write more changes than the retry window holds. Its next
// write still succeeds at once.
func TestIdleClientBesideBusyOnes(t *testing.T) {
	t.Parallel()
	const window = 8
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Keepers:   1,
		Configure: func(_ int, c *node.Config) { c.InitialSettings.RetryWindowWrites = window },
	})
	idle, busy := c.Client("/spike/pilot/role/superuser"), c.Client("/spike/pilot/role/superuser")
	value := map[string]string{"v": "x"}
	// gives the client the index for its next write id
	if _, err := idle.List(t.Context(), types.ListRequest{}); err != nil {
		t.Fatal(err)
	}
	for i := range 2 * window {
		if _, err := busy.Put(t.Context(), fmt.Sprintf("busy/%d", i), value, nil); err != nil {
			t.Fatal(err)
		}
	}
	// a busy machine takes a second; retries until the timeout would take all of it
	limit, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := idle.Put(limit, "idle", value, nil); err != nil {
		t.Fatal(err)
	}
}
