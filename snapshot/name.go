package snapshot

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
)

// The name of an object ends with a tag: the number of the attempt to store it, and a MAC of the name
// up to there, under the archive key. So a writer without the key can neither invent a name that
// readers believe, nor take one before the cluster does. Only a claim has no tag, because its name
// must be known to all that want it.
//
// The attempt is 0, unless the previous attempt found another object under its name.
const (
	nameMACSize     = 15
	maxNameAttempts = 16
)

// ObjectInfo describes one object by its name. VerifyObjectNames tells which names are those of the cluster, and
// only the object itself can prove its content.
type ObjectInfo struct {
	Object
	Kind                  Kind
	ClusterID             [16]byte
	Incarnation           uint64
	FirstIndex, LastIndex uint64
	Term                  uint64 // only for a snapshot
	AuditPeerID           string // audit log: peer that wrote the log
	NameCollisionCount    uint8  // number of earlier names whose objects were not that of the cluster
}

// peerNamePattern matches the names of peers that can have objects of their own. Other peers' names begin
// with a dot, which no object's name may contain at the start of a segment.
var peerNamePattern = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}$`)

var archiveNamePattern = regexp.MustCompile(`^v1/([0-9a-f]{32})/([0-9]{20})/(?:(claim)|` +
	`(?:(snapshot)/([0-9]{20})-([0-9]{20})|(log)/([0-9]{20})-([0-9]{20})|(keyring)/([0-9]{20})-([0-9a-f]{8})|` +
	`(audit)/([A-Za-z0-9_-][A-Za-z0-9._-]{0,63})/([0-9]{20})-([0-9]{20}))-([0-9a-f]{2})[0-9a-f]{30})$`)

// ParseObjectName parses the name of an object, without the bucket's prefix. It returns false for any
// other name.
func ParseObjectName(name string) (e ObjectInfo, ok bool) {
	m := archiveNamePattern.FindStringSubmatch(name)
	if m == nil {
		return e, false
	}
	ok = true
	number := func(s string) uint64 {
		n, err := strconv.ParseUint(s, 10, 64)
		ok = ok && err == nil
		return n
	}
	e.Name = name
	for i := range e.ClusterID {
		b, err := strconv.ParseUint(m[1][2*i:2*i+2], 16, 8)
		ok = ok && err == nil
		e.ClusterID[i] = byte(b)
	}
	e.Incarnation = number(m[2])
	switch {
	case m[3] != "":
		e.Kind = KindIncarnationClaim
		return e, ok && e.Incarnation > 0
	case m[4] != "":
		e.Kind, e.LastIndex, e.Term = KindSnapshot, number(m[5]), number(m[6])
	case m[7] != "":
		e.Kind, e.FirstIndex, e.LastIndex = KindLogSegment, number(m[8]), number(m[9])
		ok = ok && e.FirstIndex > 0 && e.FirstIndex <= e.LastIndex
	case m[10] != "":
		e.Kind, e.LastIndex = KindKeyring, number(m[11])
	default:
		e.Kind, e.AuditPeerID, e.FirstIndex, e.LastIndex = KindAuditFile, m[14], number(m[15]), number(m[16])
		ok = ok && e.FirstIndex > 0 && e.FirstIndex <= e.LastIndex
	}
	attempt, err := strconv.ParseUint(m[17], 16, 8)
	e.NameCollisionCount = uint8(attempt)
	ok = ok && err == nil && attempt < maxNameAttempts
	return e, ok && e.Incarnation > 0
}

// clusterObjectPrefix returns the prefix of the objects of a cluster, or of one incarnation if that is not 0.
func clusterObjectPrefix(cluster [16]byte, incarnation uint64) string {
	if incarnation == 0 {
		return fmt.Sprintf("v1/%x/", cluster)
	}
	return fmt.Sprintf("v1/%x/%020d/", cluster, incarnation)
}

// baseName returns the name of the object with this header, without its tag.
func (h Header) baseName(body []byte) string {
	place := clusterObjectPrefix(h.ClusterID, h.Incarnation) + string(h.Kind) + "/"
	switch h.Kind {
	case KindSnapshot:
		return fmt.Sprintf("%s%020d-%020d", place, h.LastIndex, h.Term)
	case KindLogSegment:
		return fmt.Sprintf("%s%020d-%020d", place, h.FirstIndex, h.LastIndex)
	case KindAuditFile:
		return fmt.Sprintf("%s%s/%020d-%020d", place, h.WriterPeerID, h.FirstIndex, h.LastIndex)
	}
	return fmt.Sprintf("%s%020d-%x", place, h.LastIndex, sha256Of(body)[:4])
}

// objectInfo returns the name of the object with this header, for an attempt to store it. Error: that of
// the Cipher, or ErrFormat.
func (h Header) objectInfo(body []byte, attempt uint8, c Cipher) (ObjectInfo, error) {
	name := fmt.Sprintf("%s-%02x", h.baseName(body), attempt)
	mac, err := c.NameMAC(name)
	if err != nil {
		return ObjectInfo{}, err
	}
	name += hex.EncodeToString(mac[:nameMACSize])
	item, ok := ParseObjectName(name)
	if !ok {
		return ObjectInfo{}, fmt.Errorf("%w: %s", ErrFormat, name)
	}
	return item, nil
}

// nameWithoutMAC returns the name without its tag.
func (e ObjectInfo) nameWithoutMAC() string {
	return e.Name[:max(len(e.Name)-len("-")-2-2*nameMACSize, 0)]
}

// hasValidTag reports whether the cluster gave the object its name. A claim has any writer's.
func (e ObjectInfo) hasValidTag(c Cipher) (bool, error) {
	if e.Kind == KindIncarnationClaim {
		return true, nil
	}
	signed := len(e.Name) - 2*nameMACSize
	mac, err := hex.DecodeString(e.Name[signed:])
	if err != nil {
		return false, nil
	}
	return c.VerifyNameMAC(e.Name[:signed], mac)
}

// matchesName reports whether the header matches the name of the object.
func (h Header) matchesName(e ObjectInfo) bool {
	switch h.Kind {
	case KindSnapshot:
		if h.Term != e.Term {
			return false
		}
	case KindLogSegment:
		if h.FirstIndex != e.FirstIndex {
			return false
		}
	case KindAuditFile:
		if h.FirstIndex != e.FirstIndex || h.WriterPeerID != e.AuditPeerID {
			return false
		}
	}
	return h.Kind == e.Kind && h.ClusterID == e.ClusterID && h.Incarnation == e.Incarnation &&
		h.LastIndex == e.LastIndex
}
