package snapshot

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"
)

// A claim reserves a new incarnation of a cluster for the peer that begins it from the archive. Its
// name can be created only once. So if several peers want to begin the same incarnation, only one
// succeeds.
//
// A claim is not authenticated. This is safe, because readers use it only to decide that they must
// not begin. A forged claim stops automatic restores, but no manual one.

// ErrNoConditionalPut means that the backend may let two callers create the same name.
var ErrNoConditionalPut = errors.New(
	"snapshot: the storage backend does not support conditional PUT, which an automatic restore needs")

// ExclusiveCreator is a Bucket that can check whether only one of several concurrent calls of Create for
// one name succeeds.
type ExclusiveCreator interface {
	// CheckExclusiveCreate returns nil if only one succeeds, and otherwise ErrNoConditionalPut or the reason why
	// it cannot check. It may store objects below prefix.
	CheckExclusiveCreate(ctx context.Context, prefix string) error
}

// CheckExclusiveCreate implements the interface CheckExclusiveCreate. A hard link can be created only once.
func (d *DirectoryBucket) CheckExclusiveCreate(context.Context, string) error { return nil }

// IncarnationClaim is the content of a claim.
type IncarnationClaim struct {
	ClusterID      [16]byte
	Incarnation    uint64
	Nonce          [32]byte // random; the claimant knows it before it claims
	ClaimantPeerID string   // peer that claims
	InitialPeers   []string // peers that will form the cluster, as id=host:port
	ClaimedAt      time.Time
}

// IncarnationClaimedError reports that another peer has claimed the incarnation.
type IncarnationClaimedError struct{ ExistingClaim IncarnationClaim }

func (e *IncarnationClaimedError) Error() string {
	return fmt.Sprintf("snapshot: incarnation %d was claimed by %s of the peers %s at %s",
		e.ExistingClaim.Incarnation, e.ExistingClaim.ClaimantPeerID, strings.Join(e.ExistingClaim.InitialPeers, ","),
		e.ExistingClaim.ClaimedAt.Format(time.RFC3339))
}

const (
	maxClaimBytes = 64 << 10
	maxClaimPeers = 100
)

// CheckClaimSupport returns nil if the backend supports claims. Errors: ErrNoConditionalPut, those of Bucket.
func (a *Archive) CheckClaimSupport(ctx context.Context) error {
	b, ok := a.bucket.(ExclusiveCreator)
	if !ok {
		return ErrNoConditionalPut
	}
	return b.CheckExclusiveCreate(ctx, strings.TrimSuffix(a.prefix, "/"))
}

// ClaimIncarnation claims an incarnation. It may be repeated after a crash or an unknown outcome: the peer
// that knows the nonce in the archive has the claim. Errors: *IncarnationClaimedError, ErrFormat (the existing
// object is not a claim that this release can read), those of Bucket. After an error of Bucket the
// outcome is unknown.
//
// With several backends, a majority must have this claim, and no backend that answers may have another.
// So two peers never both succeed, even if one backend fails or lies. Perhaps neither does.
func (a *Archive) ClaimIncarnation(ctx context.Context, c IncarnationClaim) error {
	h := Header{
		Kind:         KindIncarnationClaim,
		ClusterID:    c.ClusterID,
		Incarnation:  c.Incarnation,
		WriterPeerID: c.ClaimantPeerID,
		Created:      c.ClaimedAt,
	}
	raw, err := h.encode()
	if err != nil {
		return err
	}
	pb := &archivepb.Claim{Nonce: c.Nonce[:], Peers: c.InitialPeers}
	if pb.Sum, err = claimChecksum(raw, pb); err != nil {
		return err
	}
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(pb)
	if err != nil {
		return err
	}
	raw = append(raw, body...)
	if len(raw) > maxClaimBytes || len(c.InitialPeers) > maxClaimPeers {
		return fmt.Errorf("%w: an incarnation claim must not list %d peers; the list is too long",
			ErrFormat, len(c.InitialPeers))
	}
	item, _ := ParseObjectName(clusterObjectPrefix(c.ClusterID, c.Incarnation) + string(KindIncarnationClaim))
	// Claimants that begin with different backends would block one another.
	copies := slices.SortedStableFunc(slices.Values(a.replicas()), func(x, y Bucket) int {
		return strings.Compare(x.String(), y.String())
	})
	claimed := 0
	var failed error
	for _, in := range copies {
		switch there, err := a.storeClaimIfAbsent(ctx, in, item, raw); {
		case err != nil && failed == nil:
			failed = err
		case err != nil:
		case there.Nonce != c.Nonce:
			return &IncarnationClaimedError{there}
		default:
			claimed++
		}
	}
	if claimed <= len(copies)/2 {
		return failed
	}
	return nil
}

// storeClaimIfAbsent stores a claim in one backend, unless there is one. It always returns the stored one, because
// other peers will act on that.
func (a *Archive) storeClaimIfAbsent(
	ctx context.Context, bucket Bucket, item ObjectInfo, raw []byte,
) (storedClaim IncarnationClaim, err error) {
	if _, err := a.createObject(ctx, bucket, item, int64(len(raw)), bytes.NewReader(raw)); err != nil &&
		!errors.Is(err, ErrExists) {
		return storedClaim, err
	}
	return a.readClaim(ctx, bucket, item)
}

// ReadIncarnationClaim reads a claim, which is not authenticated. Of several backends, some may have the claim of
// a peer that did not succeed. So ReadIncarnationClaim returns the claim that most stores have. Errors: ErrFormat,
// ErrHeaderMismatch, ErrCorrupt, those of Bucket.
func (a *Archive) ReadIncarnationClaim(ctx context.Context, item ObjectInfo) (c IncarnationClaim, err error) {
	most, votes := 0, map[[32]byte]int{}
	for _, from := range a.replicas() {
		there, failed := a.readClaim(ctx, from, item)
		if failed != nil {
			err = failed
			continue
		}
		votes[there.Nonce]++
		if n := votes[there.Nonce]; n > most {
			most, c = n, there
		}
	}
	if most > 0 {
		return c, nil
	}
	return c, err
}

func (a *Archive) readClaim(ctx context.Context, from Bucket, item ObjectInfo) (c IncarnationClaim, err error) {
	h, raw, body, done, err := a.openObject(ctx, from, item)
	if err != nil {
		return c, err
	}
	defer done()
	b, err := io.ReadAll(io.LimitReader(body, maxClaimBytes+1))
	pb := new(archivepb.Claim)
	switch {
	case err != nil:
	case len(b) > maxClaimBytes || proto.Unmarshal(b, pb) != nil || len(pb.Nonce) != len(c.Nonce) ||
		len(pb.Peers) == 0 || len(pb.Peers) > maxClaimPeers:
		err = ErrFormat
	default:
		var sum []byte
		if sum, err = claimChecksum(raw, pb); err == nil && !bytes.Equal(sum, pb.Sum) {
			err = ErrCorrupt
		}
	}
	if err != nil {
		return c, fmt.Errorf("object %s in the archive %s: %w", item.Name, a.locationIn(from), err)
	}
	return IncarnationClaim{
		ClusterID:      h.ClusterID,
		Incarnation:    h.Incarnation,
		Nonce:          [32]byte(pb.Nonce),
		ClaimantPeerID: h.WriterPeerID,
		InitialPeers:   pb.Peers,
		ClaimedAt:      h.Created,
	}, nil
}

func claimChecksum(header []byte, pb *archivepb.Claim) ([]byte, error) {
	plain := proto.Clone(pb).(*archivepb.Claim)
	plain.Sum = nil
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(plain)
	return sha256Of(append(bytes.Clone(header), b...)), err
}

// HighestIncarnation returns the highest incarnation that has any object, or 0. A new incarnation
// must be higher.
func HighestIncarnation(list []ObjectInfo) (highest uint64) {
	for _, i := range list {
		highest = max(highest, i.Incarnation)
	}
	return highest
}

// FindIncarnationClaim returns the claim of an incarnation, if there is one.
func FindIncarnationClaim(list []ObjectInfo, incarnation uint64) (ObjectInfo, bool) {
	at := slices.IndexFunc(list, func(i ObjectInfo) bool {
		return i.Kind == KindIncarnationClaim && i.Incarnation == incarnation
	})
	if at < 0 {
		return ObjectInfo{}, false
	}
	return list[at], true
}
