// Package snapshot writes and reads archives of a cluster in buckets. An archive has snapshots of
// the whole state, segments of the committed log between them, closed files of the peers' audit
// logs, and the keyring that opens them all.
//
// A bucket has immutable objects below a prefix that the operator chooses. Their names are:
//
//	v1/<cluster id>/<incarnation>/snapshot/<last>-<term>-<tag>
//	v1/<cluster id>/<incarnation>/log/<first>-<last>-<tag>
//	v1/<cluster id>/<incarnation>/keyring/<index>-<first 8 digits of its hash>-<tag>
//	v1/<cluster id>/<incarnation>/claim
//	v1/<cluster id>/<incarnation>/audit/<peer>/<first>-<last>-<tag>
//
// Numbers have 20 digits, so the order of the names is that of the log. The tag is a MAC of the name
// under the archive key (name.go). Readers that have the keys ignore a name without a valid tag
// (verify.go). An incarnation is a number that rises whenever a cluster is restored or recovered.
//
// Each object begins with a readable header: the cluster, the part of its log, the time, and the
// peer that wrote it. After the header comes a stream that is encrypted under the keyring's archive
// key. The stream also authenticates the header. So a reader accepts an object only as what its
// header describes, wherever it is stored. Without the root key, only the header is readable.
//
// The other objects differ as follows:
//
//   - A keyring is encrypted under the root key alone. A restore needs the newest keyring, the
//     shares of its root key, and a snapshot.
//   - A claim names the peer that begins the incarnation. It is not authenticated (claim.go).
//   - An audit object has the bytes of one closed file of a peer's audit log, with the records
//     first to last (auditlog.go).
//
// Committed entries are the same on all peers, so it does no harm if two peers ship at the same
// time. Their segments may overlap. A reader uses any segment that continues from its current
// index.
//
// The package assumes only that a Bucket stores an object completely or not at all. It does not
// assume that lists are up to date, or that the backend is honest. Others may add objects. It
// guarantees that a restored
// state was written by a holder of the archive key, and that the log from the snapshot to the
// requested index is complete. Otherwise it returns an error that names the object.
//
// The package imports no other package of this repository except failpoint and wait. Keys and state come
// through small interfaces.
package snapshot
