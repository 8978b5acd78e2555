package fsm

import "google.golang.org/protobuf/proto"

// secretInterner holds the secrets of another state in this process. The zero value holds none.
//
// A restore, a drill or a leader's snapshot builds a second state beside the current one. Most of
// their secrets are equal, and records never change. So both states can use the same record, and
// the second one needs memory only for the differences.
type secretInterner struct{ knownSecrets recordTree[*secretRecord] }

// intern returns a known record that is equal to r, or else r. r must be complete. It compares the
// bytes and not only the hashes, so damage to a known record never reaches the new state.
func (k secretInterner) intern(r *secretRecord) *secretRecord {
	if k.knownSecrets.bt == nil {
		return r
	}
	if old, ok := k.knownSecrets.get(r.token); ok && old.metadataHash == r.metadataHash && proto.Equal(&old.pb, &r.pb) {
		return old
	}
	return r
}
