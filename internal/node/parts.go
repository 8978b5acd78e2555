package node

import (
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/seal"
)

// Components are the components of a running peer. They are for package nodetest, whose hooks the tests of the services
// use. A caller of Components bypasses authorization and the audit log.
type Components struct {
	Cluster    *cluster.Node
	Transport  rpc.Transport
	Machine    *fsm.Machine
	Replica    *replica.Replica
	Seal       *seal.Seal
	Keepers    []keymanager.Keeper
	Store      *store.Store
	KeyManager *keymanager.Manager
	Backup     *backup.Service
}

// Components returns the components of this peer.
func (n *Node) Components() Components {
	return Components{
		Cluster:    n.cluster,
		Transport:  clusterAdapter{n.cluster},
		Machine:    n.stateMachine,
		Replica:    n.replica,
		Seal:       n.seal,
		Keepers:    n.keepers,
		Store:      n.store,
		KeyManager: n.keyManager,
		Backup:     n.backup,
	}
}
