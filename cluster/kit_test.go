package cluster_test

import (
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

var (
	must       = testkit.Must
	eventually = testkit.Eventually
)

// elect makes the peer id start an election, as a transfer of leadership does, and waits until it leads.
// No other peer may lead or have a longer log.
func elect(c *clustertest.Cluster, id string) *cluster.Node {
	c.T.Helper()
	for _, n := range c.Nodes {
		eventually(c.T, "Raft started", n.IsRaftRunning)
	}
	c.Nodes[id].Transport().DeliverToMainLoop(raft.RPC{
		Command:  &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}},
		RespChan: make(chan raft.RPCResponse, 1),
	})
	return c.Leader()
}
