package node

import (
	"fmt"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/spike-ha/spike-ha/api/types"
)

// alarmMemoryTooSmall means that the system would kill this peer before the state reaches its limit.
const alarmMemoryTooSmall = "memory-too-small"

// memoryPerStateByte is the memory that a peer needs for each byte of the state limit. It covers garbage,
// snapshots and restores: see docs/performance.md.
const memoryPerStateByte = 4

// detectMemoryLimit returns the bytes that this process may use, or 0 if that is not known. It is the limit of
// the cgroup, or the memory of the machine if that is less. A development cluster never fills its machine.
func detectMemoryLimit(development bool) uint64 {
	limit, err := memlimit.FromCgroup()
	if err != nil {
		limit = 0
	}
	if machine, err := memlimit.FromSystem(); err == nil && !development && (limit == 0 || machine < limit) {
		return machine
	}
	return limit
}

// describeMemoryShortage says what is wrong, and what to do, if memory is too little for a state of stateLimit
// bytes. Otherwise, and if memory is 0, both texts are empty.
func describeMemoryShortage(memory, stateLimit uint64) (problem, advice string) {
	fits := memory / memoryPerStateByte
	if memory == 0 || stateLimit <= fits {
		return "", ""
	}
	need := (stateLimit >> 20) * memoryPerStateByte
	return fmt.Sprintf("this peer may use %d MiB, but a full state of %d MiB needs %d MiB: the system would kill it "+
			"before a write is refused", memory>>20, stateLimit>>20, need),
		fmt.Sprintf("give it %d MiB and restart it, or lower the state limit to %d bytes with "+
			"'spikectl cluster settings set state_limit_bytes=BYTES'", need, fits)
}

// memoryAlarms compares this peer's memory with the state limit that the cluster has now.
func (n *Node) memoryAlarms() []types.Alarm {
	view := n.replica.View()
	_, stateLimit := view.SizeBytes()
	problem, advice := describeMemoryShortage(n.cfg.MemoryLimitBytes, stateLimit)
	if problem == "" || view.Index() == 0 { // before the first entry, the limit is only a default
		return nil
	}
	return []types.Alarm{{Kind: alarmMemoryTooSmall, Detail: problem + "; " + advice}}
}
