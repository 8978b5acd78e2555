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
	BeforeShareSetBegin   Name = "seal.begin.before"  // the share set is not in the log
	AfterShareSetBegin    Name = "seal.begin.after"   // the set is pending; no Keeper has a share
	AfterOneSharePlaced   Name = "seal.place.one"     // one more Keeper has its share and returned it
	AfterAllSharesPlaced  Name = "seal.place.after"   // all Keepers have their shares
	BeforeShareSetCommit  Name = "seal.commit.before" // the new keyring is sealed, and not in the log
	AfterShareSetCommit   Name = "seal.commit.after"  // set and keyring are in the log; no Keeper knows
	AfterSharesActivated  Name = "seal.settle.after"  // the Keepers know that their shares are current
	BeforeShareSetAbandon Name = "seal.abandon"       // a failed rekey is about to drop its pending set
)

// Steps of a rotation. A command, the age of a key or a rekey starts it. The keyring changes twice:
// it gets the new keys, and later the retired keys are archived.
const (
	BeforeKeyringReplace     Name = "seal.replace.before" // the changed keyring is not in the log
	AfterKeyringReplace      Name = "seal.replace.after"  // the changed keyring is in the log
	BeforeReencryptCommit    Name = "node.reseal.before"  // a re-encrypted batch is not in the log
	AfterReencryptCommit     Name = "node.reseal.after"   // the re-encrypted batch is in the log
	BeforeRetiredKeysArchive Name = "node.archive.before" // the retired keys are unused, and not archived
)

// Steps of giving Keepers their shares, of a restore from recovery shares, and of an operator's
// seal and unseal.
const (
	BeforeKeeperRefill           Name = "seal.refill.before"     // the leader is about to check the Keepers
	AfterKeeperRefill            Name = "seal.refill.after"      // the Keepers got their missing shares
	AfterRecoverySharesCollected Name = "seal.restore.collected" // enough recovery shares, no root key yet
	AfterRecoveryUnseal          Name = "seal.restore.unsealed"  // this peer is unsealed; Keepers are empty
	BeforeSealCommit             Name = "node.seal.before"       // the seal is not in the log
	AfterSealCommit              Name = "node.seal.after"        // the seal is in the log, not acknowledged
	BeforeUnsealCommit           Name = "node.unseal.before"     // the unseal is not in the log
	AfterUnsealCommit            Name = "node.unseal.after"      // it is in the log, but not acknowledged
)

// Steps of a restore into the running cluster.
const (
	AfterLiveRestoreBegin   Name = "node.restore.begin"         // the log has an empty staging area
	AfterRestoreChunkStaged Name = "node.restore.chunk"         // one more chunk is staged
	BeforeLiveRestoreCommit Name = "node.restore.commit.before" // all is staged, and not in use yet
	AfterLiveRestoreCommit  Name = "node.restore.commit.after"  // it is in use, not acknowledged
)

// Steps of a Keeper.
const (
	BeforeKeeperStoresShare   Name = "keeper.place.before"  // a share has arrived, and is not stored
	AfterKeeperStoresShare    Name = "keeper.place.after"   // the share is stored, and not acknowledged
	BeforeKeeperSendsShare    Name = "keeper.fetch.before"  // a peer has asked for a share
	BeforeKeeperDropsOldShare Name = "keeper.settle.before" // the older share is still held
	AfterKeeperDropsOldShare  Name = "keeper.settle.after"  // it is removed, and that is not acknowledged
)

// Steps of replication. A peer reads a snapshot at a start, or when the leader sends one.
const (
	BeforeRaftLogWrite        Name = "cluster.log.before"      // entries are about to be written
	AfterRaftLogWrite         Name = "cluster.log.after"       // the entries are synced
	BeforeRaftVoteWrite       Name = "cluster.vote.before"     // a term or vote is about to be written
	AfterRaftVoteWrite        Name = "cluster.vote.after"      // it is synced, and no other peer knows
	BeforeRaftApply           Name = "cluster.apply.before"    // a committed entry is not applied yet
	AfterRaftApply            Name = "cluster.apply.after"     // it is applied; its proposer waits
	BeforeRaftSnapshotWrite   Name = "cluster.snapshot.before" // a snapshot is about to be written
	AfterRaftSnapshotWrite    Name = "cluster.snapshot.after"  // written, not synced, not in its place
	BeforeRaftSnapshotRestore Name = "cluster.restore.before"  // a snapshot is about to be read
	AfterRaftSnapshotRestore  Name = "cluster.restore.after"   // it is the current state
)

// Steps of a read.
const (
	AfterReadIndexConfirmed Name = "cluster.read.confirmed" // a majority confirmed; no answer was sent
	AfterReadIndexApplied   Name = "cluster.read.applied"   // the read index is applied, nothing read
)

// Steps of shipping to the archive.
const (
	BeforeArchiveUpload Name = "snapshot.put.before" // an object is about to be uploaded
	AfterArchiveUpload  Name = "snapshot.put.after"  // it is uploaded; this process does not know it
)

// Steps of a cluster that begins from its archive.
const (
	AfterColdStartClaim      Name = "cluster.cold.claimed" // the incarnation is claimed; no state is here
	AfterColdStartStateWrite Name = "cluster.cold.seeded"  // the state is here, and Raft has not run
	BeforeColdStartAddsPeers Name = "cluster.cold.takein"  // Raft runs, and some peers are not members
)

// All lists every step. A test kills a process at each of them.
var All = []Name{
	BeforeShareSetBegin, AfterShareSetBegin, AfterOneSharePlaced, AfterAllSharesPlaced, BeforeShareSetCommit,
	AfterShareSetCommit, AfterSharesActivated,
	BeforeShareSetAbandon,
	BeforeKeyringReplace, AfterKeyringReplace, BeforeReencryptCommit, AfterReencryptCommit, BeforeRetiredKeysArchive,
	BeforeKeeperRefill, AfterKeeperRefill, AfterRecoverySharesCollected, AfterRecoveryUnseal,
	BeforeSealCommit, AfterSealCommit, BeforeUnsealCommit, AfterUnsealCommit,
	AfterLiveRestoreBegin, AfterRestoreChunkStaged, BeforeLiveRestoreCommit, AfterLiveRestoreCommit,
	BeforeKeeperStoresShare, AfterKeeperStoresShare, BeforeKeeperSendsShare, BeforeKeeperDropsOldShare,
	AfterKeeperDropsOldShare,
	BeforeRaftLogWrite, AfterRaftLogWrite, BeforeRaftVoteWrite, AfterRaftVoteWrite, BeforeRaftApply, AfterRaftApply,
	BeforeRaftSnapshotWrite, AfterRaftSnapshotWrite, BeforeRaftSnapshotRestore, AfterRaftSnapshotRestore,
	AfterReadIndexConfirmed, AfterReadIndexApplied, BeforeArchiveUpload, AfterArchiveUpload,
	AfterColdStartClaim, AfterColdStartStateWrite, BeforeColdStartAddsPeers,
}
