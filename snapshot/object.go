package snapshot

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"
)

// An object has this form:
//
//	magic(16) ‖ length of the header(4) ‖ archivepb.Header ‖ body
//
// The body of a keyring is an archivepb.Keyring, and that of a claim an archivepb.Claim. The body
// of the other objects is a stream of the Cipher. Its context is the SHA-256 of everything before
// the body.
const (
	objectMagic    = "spike-ha arc\x00\x01\r\n"
	maxHeaderBytes = 4 << 10
)

var (
	// ErrFormat means that the bytes are not a complete archive object that this release knows.
	ErrFormat = errors.New("snapshot: not a complete SPIKE HA archive")
	// ErrHeaderMismatch means that the cluster, incarnation, kind or range in the object's header does not
	// match its name.
	ErrHeaderMismatch = errors.New("snapshot: the object's header does not match its name")
	// ErrObjectNamesTaken means that other objects have all names under which the cluster could store one.
	ErrObjectNamesTaken = errors.New(
		"snapshot: foreign objects occupy all names for this object: find out what else writes to the bucket")
	// ErrCorrupt means that the object does not decrypt. It was altered or damaged, or is under
	// another key.
	ErrCorrupt = errors.New(
		"snapshot: failed to decrypt the object: it was altered or damaged, or encrypted with another cluster's keys")
)

// Kind is the type of an object.
type Kind string

// Kinds of objects.
const (
	KindSnapshot         Kind = "snapshot"
	KindLogSegment       Kind = "log"
	KindKeyring          Kind = "keyring"
	KindIncarnationClaim Kind = "claim"
	KindAuditFile        Kind = "audit"
)

var objectKinds = map[Kind]archivepb.Kind{
	KindSnapshot:         archivepb.Kind_SNAPSHOT,
	KindLogSegment:       archivepb.Kind_SEGMENT,
	KindKeyring:          archivepb.Kind_KEYRING,
	KindIncarnationClaim: archivepb.Kind_CLAIM,
	KindAuditFile:        archivepb.Kind_AUDIT,
}

// Header describes the content of an object. Nothing in it is secret.
type Header struct {
	Kind        Kind
	ClusterID   [16]byte
	Incarnation uint64
	// FirstIndex and LastIndex are log indexes; for an audit log, they are numbers of records. Snapshots and
	// keyrings have only LastIndex.
	FirstIndex, LastIndex             uint64
	Term                              uint64 // term of the last command
	FormatLevel                       uint32 // format level of the state
	SecretsAndPoliciesHash, StateHash [32]byte
	WriterPeerID                      string // peer that made the object; for an audit log, the peer that wrote the log
	Created                           time.Time
	PreviousSnapshotHash              [32]byte // snapshot: SHA-256 of the previous snapshot's object; zero if unknown
	// IsTimeUnconfirmed means that the peer did not know the time of the cluster, so Created may be wrong.
	IsTimeUnconfirmed bool
}

func (h Header) encode() ([]byte, error) {
	pb := &archivepb.Header{
		Kind:        objectKinds[h.Kind],
		ClusterId:   h.ClusterID[:],
		Incarnation: h.Incarnation,
		First:       h.FirstIndex,
		Last:        h.LastIndex,
		Term:        h.Term,
		Level:       h.FormatLevel,
		Peer:        h.WriterPeerID,
		Created:     h.Created.UnixNano(),
		Unconfirmed: h.IsTimeUnconfirmed,
	}
	if h.Kind == KindSnapshot {
		pb.DataHash, pb.AllHash = h.SecretsAndPoliciesHash[:], h.StateHash[:]
		if h.PreviousSnapshotHash != [32]byte{} {
			pb.Previous = h.PreviousSnapshotHash[:]
		}
	}
	if err := checkHeader(pb); err != nil {
		return nil, err
	}
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(pb)
	if err != nil || len(body) > maxHeaderBytes {
		return nil, fmt.Errorf("%w: an object header of %d bytes is too large", ErrFormat, len(body))
	}
	b := append([]byte(objectMagic), 0, 0, 0, 0)
	binary.BigEndian.PutUint32(b[len(objectMagic):], uint32(len(body)))
	return append(b, body...), nil
}

func checkHeader(h *archivepb.Header) error {
	hashes := func(want int, list ...[]byte) bool {
		for _, b := range list {
			if len(b) != want {
				return false
			}
		}
		return true
	}
	ok := len(h.ClusterId) == 16 && !bytes.Equal(h.ClusterId, make([]byte, 16)) && h.Incarnation > 0 &&
		len(h.Peer) <= 64 && len(h.ProtoReflect().GetUnknown()) == 0
	switch h.Kind {
	case archivepb.Kind_SNAPSHOT:
		ok = ok && h.First == 0 && h.Level > 0 && hashes(32, h.DataHash, h.AllHash) &&
			(len(h.Previous) == 0 || len(h.Previous) == 32)
	case archivepb.Kind_SEGMENT:
		ok = ok && h.First > 0 && h.First <= h.Last && hashes(0, h.DataHash, h.AllHash, h.Previous)
	case archivepb.Kind_KEYRING:
		ok = ok && h.First == 0 && hashes(0, h.DataHash, h.AllHash, h.Previous)
	case archivepb.Kind_CLAIM:
		ok = ok && h.First == 0 && h.Last == 0 && hashes(0, h.DataHash, h.AllHash, h.Previous)
	case archivepb.Kind_AUDIT:
		ok = ok && h.First > 0 && h.First <= h.Last && h.Term == 0 && h.Level == 0 &&
			peerNamePattern.MatchString(h.Peer) && hashes(0, h.DataHash, h.AllHash, h.Previous)
	default:
		ok = false
	}
	if !ok {
		return fmt.Errorf("%w: the object's header is invalid", ErrFormat)
	}
	return nil
}

// readHeader reads the beginning of an object. raw has all bytes read; their hash is the context of
// the body.
func readHeader(r io.Reader) (h Header, raw []byte, err error) {
	raw = make([]byte, len(objectMagic)+4)
	if _, err := io.ReadFull(r, raw); err != nil || string(raw[:len(objectMagic)]) != objectMagic {
		return h, nil, eofAsFormatError(err)
	}
	n := binary.BigEndian.Uint32(raw[len(objectMagic):])
	if n > maxHeaderBytes {
		return h, nil, ErrFormat
	}
	body := make([]byte, n)
	if _, err := io.ReadFull(r, body); err != nil {
		return h, nil, eofAsFormatError(err)
	}
	pb := new(archivepb.Header)
	if proto.Unmarshal(body, pb) != nil {
		return h, nil, ErrFormat
	}
	if err := checkHeader(pb); err != nil {
		return h, nil, err
	}
	h = Header{
		Incarnation:  pb.Incarnation,
		FirstIndex:   pb.First,
		LastIndex:    pb.Last,
		Term:         pb.Term,
		FormatLevel:  pb.Level,
		WriterPeerID: pb.Peer,
		Created:      time.Unix(0, pb.Created).UTC(),
	}
	h.IsTimeUnconfirmed = pb.Unconfirmed
	for kind, number := range objectKinds {
		if number == pb.Kind {
			h.Kind = kind
		}
	}
	copy(h.ClusterID[:], pb.ClusterId)
	copy(h.SecretsAndPoliciesHash[:], pb.DataHash)
	copy(h.StateHash[:], pb.AllHash)
	copy(h.PreviousSnapshotHash[:], pb.Previous)
	return h, append(raw, body...), nil
}

// eofAsFormatError returns ErrFormat if the data ended too early, and otherwise err.
func eofAsFormatError(err error) error {
	if err == nil || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return ErrFormat
	}
	return err
}

func cipherContext(raw []byte) []byte {
	sum := sha256.Sum256(raw)
	return sum[:]
}

func sha256Of(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}
