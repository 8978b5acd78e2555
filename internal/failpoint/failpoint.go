// Package failpoint lets a test kill a process at a named step. The test then shows that the same
// command completes the interrupted work. Only programs that are built with the tag failpoints can
// be killed. In every other build, Hit is an empty function that the compiler removes, and the
// environment is not read.
//
// With the tag, SPIKE_FAILPOINT=name[@n] makes the process kill itself with SIGKILL when it reaches
// the step for the n-th time. The default for n is 1. No deferred function runs, and no buffer is
// flushed. Commas separate several steps.
//
// With SPIKE_FAILPOINT=@FILE, the process reads that file at each step. So a test can choose the
// step while the process runs. The process removes the file before it kills itself, and so survives
// after a restart. With "freeze NAME" in the file, the process stops at that step as after SIGSTOP,
// and continues after SIGCONT.
package failpoint

// Name is a step at which a process can be killed. In a name, "before" means that the operation has
// not begun. "after" means that it is finished, as far as this process knows.
type Name string

// FreezePrefix is the prefix of a step in the file at which the process must stop instead of dying.
const FreezePrefix = "freeze "

// Steps of giving the cluster a share set. Init and rekey have the same steps.
const (
	SealBeginBefore  Name = "seal.begin.before"  // the share set is not in the log
	SealBeginAfter   Name = "seal.begin.after"   // the set is pending; no Keeper has a share
	SealPlaceOne     Name = "seal.place.one"     // one more Keeper has its share and returned it
	SealPlaceAfter   Name = "seal.place.after"   // all Keepers have their shares
	SealCommitBefore Name = "seal.commit.before" // the new keyring is sealed, and not in the log
	SealCommitAfter  Name = "seal.commit.after"  // set and keyring are in the log; no Keeper knows
	SealSettleAfter  Name = "seal.settle.after"  // the Keepers know that their shares are current
	SealAbandon      Name = "seal.abandon"       // a failed rekey is about to drop its pending set
)

// Steps of a rotation. A command, the age of a key or a rekey starts it. The keyring changes twice:
// it gets the new keys, and later the retired keys are archived.
const (
	SealReplaceBefore Name = "seal.replace.before" // the changed keyring is not in the log
	SealReplaceAfter  Name = "seal.replace.after"  // the changed keyring is in the log
	NodeResealBefore  Name = "node.reseal.before"  // a re-encrypted batch is not in the log
	NodeResealAfter   Name = "node.reseal.after"   // the re-encrypted batch is in the log
	NodeArchiveBefore Name = "node.archive.before" // the retired keys are unused, and not archived
)

// Steps of giving Keepers their shares, of a restore from recovery shares, and of an operator's
// seal and unseal.
const (
	SealRefillBefore     Name = "seal.refill.before"     // the leader is about to check the Keepers
	SealRefillAfter      Name = "seal.refill.after"      // the Keepers got their missing shares
	SealRestoreCollected Name = "seal.restore.collected" // enough recovery shares, no root key yet
	SealRestoreUnsealed  Name = "seal.restore.unsealed"  // this peer is unsealed; Keepers are empty
	NodeSealBefore       Name = "node.seal.before"       // the seal is not in the log
	NodeSealAfter        Name = "node.seal.after"        // the seal is in the log, not acknowledged
	NodeUnsealBefore     Name = "node.unseal.before"     // the unseal is not in the log
	NodeUnsealAfter      Name = "node.unseal.after"      // it is in the log, but not acknowledged
)

// Steps of a restore into the running cluster.
const (
	NodeRestoreBegin        Name = "node.restore.begin"         // the log has an empty staging area
	NodeRestoreChunk        Name = "node.restore.chunk"         // one more chunk is staged
	NodeRestoreCommitBefore Name = "node.restore.commit.before" // all is staged, and not in use yet
	NodeRestoreCommitAfter  Name = "node.restore.commit.after"  // it is in use, not acknowledged
)

// Steps of a Keeper.
const (
	KeeperPlaceBefore  Name = "keeper.place.before"  // a share has arrived, and is not stored
	KeeperPlaceAfter   Name = "keeper.place.after"   // the share is stored, and not acknowledged
	KeeperFetchBefore  Name = "keeper.fetch.before"  // a peer has asked for a share
	KeeperSettleBefore Name = "keeper.settle.before" // the older share is still held
	KeeperSettleAfter  Name = "keeper.settle.after"  // it is removed, and that is not acknowledged
)

// Steps of replication. A peer reads a snapshot at a start, or when the leader sends one.
const (
	ClusterLogBefore      Name = "cluster.log.before"      // entries are about to be written
	ClusterLogAfter       Name = "cluster.log.after"       // the entries are synced
	ClusterVoteBefore     Name = "cluster.vote.before"     // a term or vote is about to be written
	ClusterVoteAfter      Name = "cluster.vote.after"      // it is synced, and no other peer knows
	ClusterApplyBefore    Name = "cluster.apply.before"    // a committed entry is not applied yet
	ClusterApplyAfter     Name = "cluster.apply.after"     // it is applied; its proposer waits
	ClusterSnapshotBefore Name = "cluster.snapshot.before" // a snapshot is about to be written
	ClusterSnapshotAfter  Name = "cluster.snapshot.after"  // written, not synced, not in its place
	ClusterRestoreBefore  Name = "cluster.restore.before"  // a snapshot is about to be read
	ClusterRestoreAfter   Name = "cluster.restore.after"   // it is the current state
)

// Steps of a read.
const (
	ClusterReadConfirmed Name = "cluster.read.confirmed" // a majority confirmed; no answer was sent
	ClusterReadApplied   Name = "cluster.read.applied"   // the read index is applied, nothing read
)

// Steps of shipping to the archive.
const (
	SnapshotPutBefore Name = "snapshot.put.before" // an object is about to be uploaded
	SnapshotPutAfter  Name = "snapshot.put.after"  // it is uploaded; this process does not know it
)

// Steps of a cluster that begins from its archive.
const (
	ClusterColdClaimed  Name = "cluster.cold.claimed" // the incarnation is claimed; no state is here
	ClusterColdSeeded   Name = "cluster.cold.seeded"  // the state is here, and Raft has not run
	ClusterColdAddPeers Name = "cluster.cold.takein"  // Raft runs, and some peers are not members
)

// All lists every step. A test kills a process at each of them.
var All = []Name{
	SealBeginBefore, SealBeginAfter, SealPlaceOne, SealPlaceAfter, SealCommitBefore, SealCommitAfter, SealSettleAfter,
	SealAbandon,
	SealReplaceBefore, SealReplaceAfter, NodeResealBefore, NodeResealAfter, NodeArchiveBefore,
	SealRefillBefore, SealRefillAfter, SealRestoreCollected, SealRestoreUnsealed,
	NodeSealBefore, NodeSealAfter, NodeUnsealBefore, NodeUnsealAfter,
	NodeRestoreBegin, NodeRestoreChunk, NodeRestoreCommitBefore, NodeRestoreCommitAfter,
	KeeperPlaceBefore, KeeperPlaceAfter, KeeperFetchBefore, KeeperSettleBefore, KeeperSettleAfter,
	ClusterLogBefore, ClusterLogAfter, ClusterVoteBefore, ClusterVoteAfter, ClusterApplyBefore, ClusterApplyAfter,
	ClusterSnapshotBefore, ClusterSnapshotAfter, ClusterRestoreBefore, ClusterRestoreAfter,
	ClusterReadConfirmed, ClusterReadApplied, SnapshotPutBefore, SnapshotPutAfter,
	ClusterColdClaimed, ClusterColdSeeded, ClusterColdAddPeers,
}
