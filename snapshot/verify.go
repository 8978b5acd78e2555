package snapshot

import (
	"context"
	"fmt"
	"math"
)

// TamperFindings are the objects of an archive that are not what the cluster stored. Readers pass over
// them.
type TamperFindings struct {
	// Forged objects have names that no peer of the cluster gave them.
	Forged []ObjectInfo
	// NewerThanCommitIndex are objects of a later state than the cluster has ever committed. A peer with the keys,
	// or a copy of one, stored them.
	NewerThanCommitIndex []ObjectInfo
	// Altered objects had another content than the cluster stored. It stored them again under
	// another name.
	Altered []ObjectInfo
}

// IsNonEmpty reports whether there is a finding.
func (f TamperFindings) IsNonEmpty() bool {
	return len(f.Forged)+len(f.NewerThanCommitIndex)+len(f.Altered) > 0
}

// String describes the findings, with one example of each kind.
func (f TamperFindings) String() (text string) {
	for _, part := range []struct {
		list []ObjectInfo
		what string
	}{
		{f.Forged, "with a name that this cluster did not sign"},
		{f.NewerThanCommitIndex, "of a state that this cluster never had"},
		{f.Altered, "with changed content"},
	} {
		if len(part.list) == 0 {
			continue
		}
		if text != "" {
			text += "; "
		}
		text += fmt.Sprintf("%d %s, such as %s", len(part.list), part.what, part.list[0].Name)
	}
	return text
}

// UnknownCommitIndex, as the committed index of VerifyObjectNames, means that the cluster cannot be asked.
const UnknownCommitIndex = math.MaxUint64

// VerifyObjectNames divides the objects of a cluster into those that its peers stored and the others. Every
// reader with keys calls it before it believes an index in a name. list is sorted by name. committed
// is an index that the given incarnation had reached when the list was made, or a later one.
//
// Claims are always among ours, because nothing protects their names. Error: that of the Cipher.
func VerifyObjectNames(
	list []ObjectInfo, c Cipher, incarnation, committed uint64,
) (authentic []ObjectInfo, f TamperFindings, err error) {
	for _, i := range list {
		named, err := i.hasValidTag(c)
		switch {
		case err != nil:
			return nil, f, err
		case !named:
			f.Forged = append(f.Forged, i)
			continue
		case i.Incarnation == incarnation && i.LastIndex > committed && i.Kind != KindAuditFile:
			f.NewerThanCommitIndex = append(f.NewerThanCommitIndex, i)
			continue
		}
		// Objects of one content follow one another, the last attempt being the good one.
		if n := len(authentic) - 1; i.NameCollisionCount > 0 && n >= 0 &&
			authentic[n].nameWithoutMAC() == i.nameWithoutMAC() {
			f.Altered = append(f.Altered, authentic[n])
			authentic = authentic[:n]
		}
		authentic = append(authentic, i)
	}
	return authentic, f, nil
}

// assumedMaxEntriesPerSegment is more than the number of entries in nearly every segment.
const assumedMaxEntriesPerSegment = 1 << 14

// listSince lists the newer objects of an incarnation: those that a plan from the snapshot of the
// given index needs, and everything later. It saves listing all of a long log.
func (a *Archive) listSince(
	ctx context.Context, cluster [16]byte, incarnation, index uint64,
) (list []ObjectInfo, err error) {
	for _, kind := range []Kind{KindKeyring, KindLogSegment, KindSnapshot} { // in the order of their names
		place := clusterObjectPrefix(cluster, incarnation) + string(kind) + "/"
		part, err := a.list(ctx, place, fmt.Sprintf("%s%020d", place, index-min(index, assumedMaxEntriesPerSegment)))
		if err != nil {
			return nil, err
		}
		list = append(list, part...)
	}
	return list, nil
}
