package membership_test

import (
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

var (
	must       = testkit.Must
	eventually = testkit.Eventually
)

func isLeader(n *cluster.Node) bool { return n.Status().State == cluster.StateLeader }
