// Package audit keeps a durable, tamper-evident record of each decision.
//
// A Log is a directory of JSON-lines files. Each line has the SHA-256 of the previous line, across
// files too. So an edited, missing or replaced line or file breaks the chain. Package internal/audit/anchor
// records the newest hash and count in the replicated state, which also reveals a cut tail. Verify
// checks all of this without any key. Package internal/audit/outcomes adds the outcomes of changes that a
// crash kept out of the log.
//
// The package assumes:
//
//   - Only one process uses a directory.
//   - Callers pass hashed paths, unless the operator chose clear ones, and never values of secrets.
//
// It guarantees:
//
//   - When Append returns nil, the operating system has the record. If durable is set, the record
//     is also fsynced.
//   - Append returns an error if the record was not written, so that the caller can withhold its
//     answer.
//   - The next Append retries a failed write. After a failed fsync the log refuses all records
//     until a restart, because the kernel may have dropped the unwritten pages. Open then writes
//     the newest file again.
//
// Decision: records are chained by hashes, not signed. An attacker who has the disk and controls
// the cluster's leader could rewrite both the chain and the anchor. This case is too rare to
// justify a signature for each record.
package audit
