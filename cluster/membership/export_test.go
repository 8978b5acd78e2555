package membership

import (
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

const RecoveryIndexGap = recoveryIndexGap

func (ms *Members) Mux() *mux.Mux       { return ms.mux }
func (ms *Members) Data() *storage.Data { return ms.data }
