// Package cluster makes several peers agree on one ordered log of opaque commands. It tells each
// peer when it may answer a read. Only this package and the packages below it use the Raft library
// (github.com/hashicorp/raft).
//
// # Assumptions
//
// Peers may stop, lose their connections and come back at any time. They do not lie: the holder of
// a peer's certificate is trusted to follow the protocol. An fsync that returns is durable.
//
// Clocks only decide how fast a leader is replaced. No decision depends on the time of day, and no
// read depends on a lease. Durations are measured on the monotonic clock or in ticks, so setting a
// clock changes nothing. Only the validity of certificates depends on the time of day.
//
// # Guarantees
//
//   - A proposal that Propose acknowledged is on the disks of a majority. It was applied exactly
//     once, in the same place on every peer.
//   - ErrUnknownOutcome means that Propose cannot tell what happened to the command. Its other
//     errors mean that the command will never be applied. Propose never repeats a command that may
//     have been proposed already.
//   - After WaitRead, the local state machine shows everything that any peer acknowledged before
//     WaitRead was called.
//   - The state machine sees entries in log order, and each entry once in a run of the process.
//     After a restart it begins with the newest snapshot.
//   - A peer that cannot trust its log, snapshot or state machine stops. It closes Done, and Err
//     returns the reason. It does not vote or acknowledge anything meanwhile.
//   - A peer never deletes an entry that it knows to be committed. When a leader contradicts one, the
//     data of a peer was changed or is an old copy, and the peer stops.
//   - A peer without data takes part only when the cluster forms for the first time, or after an
//     operator added it. In the second case it joins as a learner. A voter that lost its data stays
//     out until an operator removes it.
//
// # Packages and files
//
// Each package below this one has one task, and does not import this one:
//
//	membership            the members: form, join, promote, remove, recover, seed
//	internal/mux          the one TCP port: TLS, Raft's connections, calls between peers
//	internal/readindex    the short queries between peers that each read depends on
//	internal/transport    Raft's messages: heartbeats, entries, snapshots from a leader
//	internal/raftfsm      feeds committed entries to the state machine
//	internal/storage      log, term, vote and snapshots on disk, each with a checksum
//	internal/alarm        conditions that need an operator
//	internal/raftlogger   writes the library's log messages to this program's log
//
// The tests of this package and of membership run whole clusters through internal/clustertest.
//
// This package runs Raft on top of them:
//
//	node.go               joins the parts
//	lifecycle.go          stops the parts in order
//	propose.go            takes proposals; queue.go gathers them into entries
//	read.go               runs read-index rounds
//	leadernotifier.go     tells which peer leads
//	membershipadapter.go  the log as package membership uses it
//	query.go              asks other peers for their term and for read indexes, and answers them
//	service.go            answers the other calls of peers
//	lag.go                finds followers that cannot keep up
//	compact.go            takes snapshots
//	committed.go          records how far the log is committed
//	watchdog.go           stops a peer whose Raft hangs
//	election.go           gives elections more time on slow disks
//
// # Indexes
//
// Raft's log also has entries that no state machine sees: elections, barriers and configurations.
// Callers see indexes of commands only: this holds for Applied and for the index of WaitRead.
//
// A snapshot carries the index of its last command (internal/storage). The library's own snapshot
// index may be the index of a barrier. A peer restored there would disagree with a peer that
// applied the log.
//
// The library's AppliedIndex is not used. It counts the entries that were handed to the state
// machine, not the entries that the state machine has finished.
//
// # Decisions, and what they cost
//
//   - Heartbeats go through the library's main loop. A responder answers while the loop is busy.
//     Cost: one more goroutine switch per Raft message. A follower with a hung disk looks alive to
//     its leader until its watchdog stops it.
//   - No pipelining (MaxRPCsInFlight 1), because its deadlocks cost more than it gains on a local
//     network. Cost: throughput over links with long round trips.
//   - A read-index round of our own, shared by a group of callers. Leader leases and VerifyLeader
//     do not prove that the leader still leads now. Cost: a round trip to another voter, and two
//     round trips from a follower.
//   - A round asks only as many voters as it takes. Cost: up to 5 ms for the first read after one of
//     these voters has failed.
//   - A barrier when a follower that reads lags on an idle cluster. Cost: an fsync on a majority
//     for such a read, instead of a wait for the commit timeout.
//   - Up to 256 commands share an entry, and two entries are in flight. Cost: a command may wait
//     for the two entries before it. A single command does not wait.
//   - Every entry is read and hashed at a start. Cost: about a second per gigabyte of log. The
//     snapshot threshold keeps the log far smaller.
//   - Damaged data ends the library's goroutine that read it (internal/storage), because the
//     library would panic or continue. Cost: a caller of the stores must not hold a lock during the
//     call. The library holds none.
//   - Snapshots are taken by bytes, not by entries. About as many bytes of older entries stay for
//     followers that lag, and at least 64 entries. Cost: up to twice the threshold on disk, and
//     more with commands of megabytes.
//   - Propose and WaitRead retry by themselves until their context ends. Cost: a caller without a
//     deadline waits Timing.RequestTimeout.
package cluster
