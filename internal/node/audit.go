package node

import (
	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/forward"
)

// minFreeBytesForRaftLog is the disk space that is kept free for the growth of the Raft log.
const minFreeBytesForRaftLog = 128 << 20

// openAudit opens the audit log, and starts its output for log collectors.
func (n *Node) openAudit() (err error) {
	n.auditLog, err = audit.Open(audit.Config{
		Dir:              n.cfg.auditDir(),
		PeerID:           n.cfg.ID,
		MaxFileBytes:     n.cfg.Audit.MaxFileBytes,
		Now:              n.clock.Now,
		MinFreeDiskBytes: n.minFreeBytesAfterAudit,
	})
	if err != nil || n.cfg.Audit.ForwardTo == "" {
		return err
	}
	output, err := forward.ParseOutput(n.cfg.Audit.ForwardTo)
	if err != nil {
		return err
	}
	tail, err := n.auditLog.NewTailReader()
	if err == nil {
		n.auditForwarder = forward.Start(tail, output, n.log)
	}
	return err
}

// minFreeBytesAfterAudit returns the number of bytes that the audit log must leave free. Raft needs room for its
// log and for two more snapshots, but gets at most a quarter of a small disk. An audit log on a disk of
// its own needs no reserve.
func (n *Node) minFreeBytesAfterAudit() int64 {
	if n.cfg.Audit.MinFreeDiskBytes > 0 {
		return n.cfg.Audit.MinFreeDiskBytes
	}
	var raftStat, auditStat unix.Stat_t
	var fs unix.Statfs_t
	if unix.Stat(raftDir(n.cfg.DataDir), &raftStat) != nil || unix.Stat(n.cfg.auditDir(), &auditStat) != nil ||
		raftStat.Dev != auditStat.Dev || unix.Statfs(n.cfg.auditDir(), &fs) != nil {
		return 0
	}
	state, _ := n.stateMachine.View().SizeBytes()
	return min(minFreeBytesForRaftLog+2*int64(state), int64(fs.Blocks)*int64(fs.Bsize)/4)
}
