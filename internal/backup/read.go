package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// ArchiveReadOptions describes the state to read from an archive, and has the shares that open it.
type ArchiveReadOptions struct {
	Archive     *snapshot.Archive
	ClusterID   [16]byte // zero means the only cluster in the archive
	Incarnation uint64   // 0 means the newest; a *snapshot.IncarnationForkError then means that it must be named
	TargetIndex uint64   // 0 means the newest in the archive
	// Time, if set, overrides Index: the state that the archive had then, by the clocks of the peers.
	Time time.Time
	// RecoveryShares open the newest keyring that is the cluster's. They must reach the threshold of its share
	// set.
	RecoveryShares []types.SubmitShareRequest
	OnObjectRead   func(snapshot.ObjectInfo)
	Logger         *slog.Logger
}

// ArchiveReport describes a state that was read from an archive.
type ArchiveReport struct {
	ClusterID          [16]byte
	Incarnation        uint64
	SnapshotHeader     snapshot.Header
	SnapshotName       string // name of the snapshot's object
	SegmentCount       int
	ReplayedEntryCount int    // entries that were applied to the snapshot
	Index, Term        uint64 // index and term of the resulting state
	FormatLevel        uint32
	SecretCount        int
	SecretVersionCount int
	PolicyCount        int
	DataHash           [32]byte // hash of secrets and policies
	// NewestObjectTime is the time at which the newest object of the cluster was stored, by the backend's clock.
	// An archive cannot tell whether later objects were deleted.
	NewestObjectTime time.Time
	ClusterObjects   []snapshot.ObjectInfo // all objects of the cluster
	// IgnoredObjectsSummary describes the objects that the cluster did not store, as far as these keys can tell. It
	// is empty if there are none.
	IgnoredObjectsSummary string
}

// archivedState is a state from an archive, with the keys for its records.
type archivedState struct {
	report             ArchiveReport
	machine            *fsm.Machine
	seal               *seal.Seal
	sealState          seal.State // state of the seal with the newest keyring
	keyringHeader      *fsmpb.SnapshotHeader
	highestIncarnation uint64 // highest incarnation with an object in the archive
}

// unsealedArchive has the keys of an archive, and the objects that are the cluster's.
type unsealedArchive struct {
	keys           *seal.Seal
	sealState      seal.State // state of the seal with the newest keyring
	keyringHeader  *fsmpb.SnapshotHeader
	objects        []snapshot.ObjectInfo
	tamperFindings snapshot.TamperFindings
}

var errMultipleClusters = errors.New("the archive holds more than one cluster: specify which one to use")

// NewestSealState returns the state of the seal whose cluster and share set the shares must be of. It is that
// of the newest keyring that can be read, and not authenticated.
func (r ArchiveReadOptions) NewestSealState(ctx context.Context) (name string, st seal.State, err error) {
	_, rings, err := r.listObjects(ctx)
	if err != nil {
		return "", st, err
	}
	var first error
	for _, item := range rings {
		if st, _, err = r.readKeyring(ctx, item); err == nil {
			return item.Name, st, nil
		}
		if first == nil {
			first = err
		}
		if !canSkipKeyring(err) {
			break
		}
	}
	return "", st, first
}

// listObjects lists the objects of the cluster, believed or not, and its keyrings with the newest first.
func (r *ArchiveReadOptions) listObjects(ctx context.Context) (list, keyrings []snapshot.ObjectInfo, err error) {
	list, err = r.Archive.List(ctx, r.ClusterID)
	if err != nil {
		return nil, nil, err
	}
	for _, i := range list {
		if r.ClusterID == [16]byte{} {
			r.ClusterID = i.ClusterID
		}
		if i.ClusterID != r.ClusterID {
			return nil, nil, errMultipleClusters
		}
	}
	if keyrings, err = snapshot.KeyringsNewestFirst(list); err != nil || r.Incarnation == 0 {
		return list, keyrings, err
	}
	// After a fork, the newest keyring lacks the keys that the other incarnation has made since. No key is
	// open yet, so all objects of older incarnations are unknown.
	last := snapshot.HighestIncarnationWithSnapshot(list)
	newer := slices.DeleteFunc(slices.Clone(list), func(i snapshot.ObjectInfo) bool { return i.Incarnation < last })
	if err = r.Archive.CheckIncarnationFork(ctx, newer, list); errors.As(err, new(*snapshot.IncarnationForkError)) {
		var own, others []snapshot.ObjectInfo
		for _, i := range keyrings {
			if i.Incarnation == r.Incarnation {
				own = append(own, i)
			} else {
				others = append(others, i)
			}
		}
		return list, append(own, others...), nil
	}
	return list, keyrings, err
}

func (r *ArchiveReadOptions) readKeyring(
	ctx context.Context, item snapshot.ObjectInfo,
) (st seal.State, pb *fsmpb.SnapshotHeader, err error) {
	_, b, err := r.Archive.ReadKeyring(ctx, item)
	if err != nil {
		return st, nil, err
	}
	if st, pb, err = decodeSealState(b); err == nil && st.Cluster.ID != r.ClusterID {
		err = fmt.Errorf("%s: %w", item.Name, snapshot.ErrHeaderMismatch)
	}
	return st, pb, err
}

// canSkipKeyring reports whether a keyring may be passed over after err. If the backend did not answer, an
// older keyring would hide newer objects.
func canSkipKeyring(err error) bool {
	return !errors.Is(err, snapshot.ErrUnavailable) && !errors.Is(err, snapshot.ErrForbidden) &&
		!errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded)
}

// openNewestKeyring opens the newest keyring that is the cluster's, with keys that open gets for its state. A
// writer to the archive can add keyrings: invented ones, or old ones under a new name. They do not
// open, or their names are not the cluster's, and the next one is tried.
func (r *ArchiveReadOptions) openNewestKeyring(
	ctx context.Context, keys *seal.Seal, open func(seal.State) error,
) (o unsealedArchive, err error) {
	list, rings, err := r.listObjects(ctx)
	if err != nil {
		return o, err
	}
	var first error
	for _, item := range rings {
		st, pb, err := r.readKeyring(ctx, item)
		if err != nil && !canSkipKeyring(err) {
			return o, err
		}
		if err == nil {
			// With the root key from one keyring, the others of its share set open too.
			if keys.IsSealed() || keys.ReloadKeyring(st) != nil {
				err = open(st)
			}
		}
		if err == nil {
			o = unsealedArchive{keys: keys, sealState: st, keyringHeader: pb}
			if o.objects, o.tamperFindings, err = snapshot.VerifyObjectNames(list, sealCipher{keys}, 0,
				snapshot.UnknownCommitIndex); err == nil && slices.Contains(o.objects, item) {
				return o, nil
			}
			err = errors.Join(err, fmt.Errorf("%s: %w", item.Name, snapshot.ErrHeaderMismatch))
		}
		if ctx.Err() != nil {
			return o, ctx.Err()
		}
		// Shares of another set say less than any other reason.
		if first == nil || isForeignShareError(first) && !isForeignShareError(err) {
			first = err
		}
	}
	keys.DropKeys()
	return o, first
}

func isForeignShareError(err error) bool {
	var known *secret.Error
	return errors.As(err, &known) && known.Reason == "share_foreign"
}

// loadState reads the archive as r describes, and checks that each record decrypts. The caller locks the
// seal.
func (r ArchiveReadOptions) loadState(ctx context.Context) (*archivedState, error) {
	o, err := r.openKeyring(ctx)
	if err != nil {
		return nil, err
	}
	a, err := r.loadStateWithKeys(ctx, o)
	if err != nil {
		o.keys.DropKeys()
	}
	return a, err
}

// openKeyring opens the newest keyring with the shares. The caller locks the seal.
func (r *ArchiveReadOptions) openKeyring(ctx context.Context) (unsealedArchive, error) {
	if r.Logger == nil {
		r.Logger = slog.New(slog.DiscardHandler)
	}
	keys := seal.New(seal.Config{Logger: r.Logger})
	return r.openNewestKeyring(ctx, keys, func(st seal.State) error {
		collector := seal.NewShareCollector()
		defer collector.Close()
		for _, share := range r.RecoveryShares {
			if err := keymanager.ValidateShare(st, share); err != nil {
				return err
			}
			if _, err := collector.Add(st, share.Index, share.Share); err != nil {
				return keymanager.TranslateShareError(err)
			}
		}
		return keys.UnsealWithRecoveryShares(st, collector)
	})
}

// loadStateWithKeys is open with the given keys.
func (r ArchiveReadOptions) loadStateWithKeys(ctx context.Context, o unsealedArchive) (*archivedState, error) {
	if r.Incarnation == 0 {
		if err := r.Archive.CheckIncarnationFork(ctx, o.objects, o.tamperFindings.Forged); err != nil {
			return nil, err
		}
	}
	a := &archivedState{
		seal:          o.keys,
		machine:       fsm.New(fsm.Options{}),
		sealState:     o.sealState,
		keyringHeader: o.keyringHeader,
	}
	if err := a.loadFromArchive(ctx, r, o.objects); err != nil {
		return nil, err
	}
	a.report.NewestObjectTime, a.report.ClusterObjects, a.report.IgnoredObjectsSummary = latestModTime(o.objects),
		o.objects,
		o.tamperFindings.String()
	return a, nil
}

// toInitialState turns the archived state into one that a cluster can begin with. The new incarnation is
// above all in the archive.
func (a *archivedState) toInitialState() (cluster.InitialState, error) {
	view := a.machine.View()
	index, term := view.Index(), view.Term()
	state := proto.Clone(a.keyringHeader.Seal).(*fsmpb.SealState)
	state.Keyring, state.Epochs = a.sealState.EncryptedKeyring, replica.EpochsToProto(a.sealState.CurrentEpochs)
	if err := a.machine.PrepareForNewIncarnation(state, a.keyringHeader.Incarnation); err != nil {
		return cluster.InitialState{}, err
	}
	return cluster.InitialState{
		ClusterID:     a.report.ClusterID,
		Incarnation:   max(a.highestIncarnation, a.keyringHeader.Incarnation) + 1,
		LogStartIndex: a.report.Index + restoreLogIndexJump,
		LogStartTerm:  term + 1,
		StateIndex:    index,
		StateTerm:     term,
		State:         stateSnapshot{a.machine.View()},
	}, nil
}

func (a *archivedState) loadFromArchive(ctx context.Context, r ArchiveReadOptions, list []snapshot.ObjectInfo) error {
	if err := a.loadArchivedKeys(); err != nil {
		return err
	}
	if !r.Time.IsZero() {
		var err error
		if r.TargetIndex, err = r.Archive.LogIndexAtTime(ctx, list, r.Incarnation, r.Time); err != nil {
			return err
		}
	}
	plan, err := snapshot.PlanRestore(list, r.Incarnation, r.TargetIndex)
	if err != nil {
		return err
	}
	if err := a.replay(ctx, r, plan); err != nil {
		return err
	}
	known := max(a.report.Incarnation, a.keyringHeader.Incarnation)
	for _, i := range list {
		if i.Incarnation <= known+maxIncarnationJump {
			a.highestIncarnation = max(a.highestIncarnation, i.Incarnation)
		}
	}
	return nil
}

// maxIncarnationJump is the greatest plausible distance between an incarnation in an object's name and the
// authenticated ones. A restore raises the incarnation by less than 2^20. A name beyond maxIncarnationJump was
// forged, and must not use up the incarnations.
const maxIncarnationJump = 1 << 40

// loadArchivedKeys makes all keys of the keyring usable. Older objects may need keys that the live peers
// have archived.
func (a *archivedState) loadArchivedKeys() error {
	keyring, epochs, err := a.seal.ReactivateArchivedKeys(a.sealState)
	if err != nil {
		return err
	}
	a.sealState.EncryptedKeyring, a.sealState.CurrentEpochs = keyring, epochs
	return a.seal.ReloadKeyring(a.sealState)
}

// reportFromPlan returns the report that is known from the plan alone.
func reportFromPlan(cluster [16]byte, plan snapshot.RestorePlan) ArchiveReport {
	return ArchiveReport{
		ClusterID:      cluster,
		Incarnation:    plan.Snapshot.Incarnation,
		SnapshotHeader: snapshot.Header{LastIndex: plan.Snapshot.LastIndex},
		SnapshotName:   plan.Snapshot.Name,
		SegmentCount:   len(plan.Segments),
	}
}

// replay reads the objects of the plan, and decrypts every record of the resulting state.
func (a *archivedState) replay(ctx context.Context, r ArchiveReadOptions, plan snapshot.RestorePlan) error {
	a.report = reportFromPlan(r.ClusterID, plan)
	h, entries, err := r.Archive.Replay(ctx, plan, sealCipher{a.seal}, replayTarget{a.machine, r.ClusterID},
		r.OnObjectRead)
	if err != nil {
		return err
	}
	view := a.machine.View()
	a.report.SnapshotHeader, a.report.ReplayedEntryCount, a.report.Index, a.report.Term, a.report.FormatLevel = h,
		entries, plan.TargetIndex,
		view.Term(), view.FormatLevel()
	a.report.SecretCount, a.report.PolicyCount = view.SecretCount(), view.PolicyCount()
	a.report.DataHash, _ = view.StateHashes()
	return a.decryptAllRecords(ctx)
}

// errUndecryptableRecord means that a record of the archive does not decrypt.
var errUndecryptableRecord = errors.New("a record cannot be decrypted with the archive's keyring")

// decryptAllRecords decrypts every record of the state.
func (a *archivedState) decryptAllRecords(ctx context.Context) error {
	a.report.SecretVersionCount = 0
	k := replica.Crypter{Seal: a.seal}
	open := func(kind replica.RecordKind, token fsm.LookupToken, version uint64, sealed []byte) error {
		plain, err := k.Decrypt(kind, token, version, sealed)
		clear(plain)
		switch {
		case err == nil:
		case a.seal.IsSealed():
			return seal.ErrSealed
		default:
			return fmt.Errorf("%w: %s of %x", errUndecryptableRecord, kind, token[:4])
		}
		return ctx.Err()
	}
	view := a.machine.View()
	for s := range view.Secrets() {
		token := fsm.LookupToken(s.Token)
		if err := open(replica.KindSecretPath, token, 0, s.Name); err != nil {
			return err
		}
		if len(s.Custom) > 0 {
			if err := open(replica.KindCustomMetadata, token, 0, s.Custom); err != nil {
				return err
			}
		}
		for _, v := range s.Versions {
			if v.Destroyed {
				continue
			}
			a.report.SecretVersionCount++
			if err := open(replica.KindSecretValue, token, v.Version, v.Value); err != nil {
				return err
			}
		}
	}
	for p := range view.Policies() {
		if err := open(replica.KindPolicy, fsm.LookupToken(p.Token), 0, p.Body); err != nil {
			return err
		}
	}
	return nil
}

// VerifyArchivedState reads the state that r describes. It checks that each object is authentic, that the log
// has no gap, that the hashes match those of the peer that wrote them, and that each record
// decrypts. It changes nothing.
func VerifyArchivedState(ctx context.Context, r ArchiveReadOptions) (ArchiveReport, error) {
	a, err := r.loadState(ctx)
	if err != nil {
		return ArchiveReport{}, err
	}
	a.seal.DropKeys()
	return a.report, nil
}

// replayTarget applies an archive to a state machine.
type replayTarget struct {
	*fsm.Machine
	clusterID [16]byte
}

func (m replayTarget) Restore(h snapshot.Header, r io.Reader) error {
	if err := m.Machine.Restore(r); err != nil {
		return err
	}
	view := m.View()
	id, _ := view.ClusterIdentity()
	data, all := view.StateHashes()
	if view.Index() != h.LastIndex || data != h.SecretsAndPoliciesHash || all != h.StateHash ||
		[16]byte(id) != m.clusterID {
		return fmt.Errorf("%w: the snapshot's content does not match its header", snapshot.ErrHeaderMismatch)
	}
	return nil
}

func (m replayTarget) Apply(e snapshot.LogEntry) error {
	commands, err := cluster.Entry{Index: e.Index, Term: e.Term, Data: e.Data}.Commands()
	if err == nil {
		_, err = m.Machine.Apply(e.Index, e.Term, commands)
	}
	return err
}

// stateSnapshot is a view that a cluster begins with.
type stateSnapshot struct{ view *fsm.View }

func (s stateSnapshot) Write(w io.Writer) error { return s.view.WriteSnapshot(w) }

// restoreLogIndexJump is more than the number of entries that the previous cluster can have committed after
// the last archived one. It corresponds to recoveryGap in package cluster.
const restoreLogIndexJump = 1 << 32

// LoadInitialState reads and verifies the state that r describes, and returns the data that a separate
// cluster begins with. It changes nothing.
func (r ArchiveReadOptions) LoadInitialState(ctx context.Context) (ArchiveReport, cluster.InitialState, error) {
	a, err := r.loadState(ctx)
	if err != nil {
		return ArchiveReport{}, cluster.InitialState{}, err
	}
	defer a.seal.DropKeys()
	seeding, err := a.toInitialState()
	return a.report, seeding, err
}
