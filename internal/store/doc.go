// Package store implements the operations of SPIKE HA. Each takes the same steps: view →
// authorize → audit → act.
//
// A read takes a read index, and then the view published at or after that index. It authorizes
// and reads on that one view.
//
// A change is decided on the current view. It carries the revisions and keys that the decision
// rests on. If any of them has changed, the state machine rejects the change. It is then
// decided again, with the values from the rejection. A negative answer (denied, missing,
// conflict) needs a read-index round first, because the current view may be stale.
//
// The newest changes are published with each view. A watch reads them, and is authorized again
// for each batch (watch.go).
//
// Package api only decodes and encodes. It cannot forget to authorize or to audit, because
// package store is the only way to the data.
//
// The interfaces RaftLog, Crypter and AuditLog state the assumptions of this package. It keeps no
// durable state. The path index and the compiled policies are derived from the replicated
// records while this process is unsealed. They are published together with their view.
//
// Decisions:
//
//   - The state machine's Apply publishes each view, so "applied" and "published" are the same
//     index. The cost is one decryption per new name during Apply.
//   - Writers to one path queue on each peer rather than race. The cost is that a slow writer
//     delays the others of the same path, but never those of another path.
package store
