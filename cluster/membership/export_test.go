package membership

import (
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

const RecoveryIndexGap = recoveryLogIndexJump

func (ms *Manager) Mux() *mux.Mux             { return ms.mux }
func (ms *Manager) Data() *storage.RaftStores { return ms.raftStores }
