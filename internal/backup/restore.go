package backup

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// A restore into the running cluster has these steps:
//
//  1. The peer that gets the request reads an archived state with the cluster's own keys into a
//     temporary state machine, and verifies it.
//  2. The peer sends the records through the log to a staging area on all peers.
//  3. One more entry replaces the current records by the staged ones.
//
// Nothing changes before that entry. It takes effect on all peers at the same index, also on peers
// that join or return later.

// liveRestore is one restore, or one plan for a restore.
type liveRestore struct {
	b        *Backup
	progress func(types.RestoreLine)
	archive  *snapshot.Archive
	opened   *archivedState
	live     *fsm.View  // current state, which the restore would replace
	state    seal.State // state of the seal as last read, with the generation of live
	plan     types.RestorePlan
	request  []byte   // hash of the plan's code; nil while planning
	id       [16]byte // id of this attempt

	commits bool   // a commit may have been sent
	begun   uint64 // index at which the staging area was opened
	sent    uint64 // log index of the newest staged chunk
	paced   int    // bytes sent since marked was set
	marked  uint64 // value of sent at that time
}

// Restore plans a restore of the whole state. With the code of a plan, it carries that plan out.
func (b *Backup) Restore(ctx context.Context, q types.RestoreArchiveRequest, progress func(types.RestoreLine)) (plan types.RestorePlan, err error) {
	r, done, err := b.newRestore(ctx, progress)
	if err != nil {
		return plan, err
	}
	defer done()
	if q.Confirm == "" {
		err = r.planAll(ctx, q)
	} else {
		err = r.confirmed(ctx, q)
	}
	return r.plan, err
}

// confirmed carries out the plan with the code in q.
func (r *liveRestore) confirmed(ctx context.Context, q types.RestoreArchiveRequest) error {
	incarnation, index, err := parseRestoreCode(q.Confirm)
	if err != nil {
		return err
	}
	r.request = restoreRequest(q.Confirm)
	if at := r.doneAt(r.live); at != 0 {
		r.plan = types.RestorePlan{Code: q.Confirm, Incarnation: incarnation, Index: index, RestoredAt: at}
		return nil
	}
	if q, err = targetOf(q); err != nil {
		return err
	}
	before, _ := r.live.Staged()
	if err := r.planAll(ctx, q); err != nil {
		return err
	}
	// Another peer may have carried out the same plan in the meantime.
	if done, err := r.committed(ctx); err != nil || done {
		return replica.Unavailable(err)
	}
	if subtle.ConstantTimeCompare([]byte(r.plan.Code), []byte(q.Confirm)) != 1 {
		return errPlanOutdated
	}
	if now, ok := r.b.replica.View().Staged(); ok && now != before {
		return restoreConflict("restore_running", "another restore is under way; nothing was changed")
	}
	return r.carryOut(ctx)
}

var errPlanOutdated = restoreConflict("plan_outdated", "the code is not that of the plan as it would be now: "+
	"keys were sealed, or something restored, since it was made, the archive holds another snapshot, or the plan "+
	"had another --path or --prefix; nothing was changed: ask for a new plan")

// targetOf returns q with the state that its code names, unless q names a state itself.
func targetOf(q types.RestoreArchiveRequest) (types.RestoreArchiveRequest, error) {
	incarnation, index, err := parseRestoreCode(q.Confirm)
	if q.Index == 0 && q.Time.IsZero() {
		q.Index = index
	}
	q.Incarnation = cmp.Or(q.Incarnation, incarnation)
	return q, err
}

// newRestore checks whether the cluster allows a restore now.
func (b *Backup) newRestore(ctx context.Context, progress func(types.RestoreLine)) (r *liveRestore, done func(), err error) {
	if b.cfg.Archive == "" {
		return nil, nil, restoreConflict("no_archive", "this peer is configured without an archive: give all peers --archive")
	}
	if !b.restores.TryLock() {
		return nil, nil, restoreConflict("restore_running", "this peer is at work on a restore, or on the plan of one; ask again when that is over")
	}
	r = &liveRestore{b: b, progress: progress}
	defer func() {
		if err != nil {
			b.restores.Unlock()
		}
	}()
	if r.state, err = b.state(ctx); err != nil {
		return nil, nil, replica.Unavailable(err)
	}
	r.live = b.replica.View()
	r.state = replica.SealState(r.live)
	switch {
	case r.state.Sealed:
		return nil, nil, replica.KeyError(seal.ErrOperatorSealed)
	case r.state.Pending != nil:
		return nil, nil, replica.KeyringError(seal.ErrPending)
	}
	rand.Read(r.id[:])
	if r.archive, err = b.open(); err != nil {
		return nil, nil, archiveError(err)
	}
	return r, func() {
		if r.opened != nil {
			r.opened.seal.Lock()
		}
		b.restores.Unlock()
	}, nil
}

// read reads the target from the archive, verifies it, and describes it in the plan.
func (r *liveRestore) read(ctx context.Context, target types.RestoreArchiveRequest) error {
	id := r.state.Cluster.ID
	list, err := r.b.objects(ctx, r.archive)
	if err != nil {
		return archiveError(err)
	}
	if target.Incarnation == 0 {
		if target.Incarnation, err = r.defaultIncarnation(ctx, list); err != nil {
			return archiveError(err)
		}
	}
	// Read the keyring after the list, so that it has the keys of all listed objects.
	keys, state, err := r.reinstate(ctx)
	if err != nil {
		return err
	}
	r.opened = &archivedState{seal: keys, state: state, machine: fsm.New(fsm.Options{Beside: r.live})}
	if !target.Time.IsZero() {
		at, err := r.archive.IndexAt(ctx, list, target.Incarnation, target.Time)
		if err != nil {
			return archiveError(err)
		}
		if target.Index != 0 && target.Index != at {
			return secret.Invalid("index", "give an index or a time")
		}
		target.Index = at
	}
	way, err := snapshot.MakePlan(list, target.Incarnation, target.Index)
	if err != nil {
		return archiveError(err)
	}
	total := uint64(len(way.Segments) + 1)
	read := uint64(0)
	r.progress(types.RestoreLine{Step: "reading", Total: total})
	err = r.opened.replay(ctx, Reading{Archive: r.archive, Cluster: id, Progress: func(snapshot.Item) {
		read++
		r.progress(types.RestoreLine{Step: "reading", Done: read, Total: total})
	}}, way)
	if err != nil {
		return archiveError(err)
	}
	last := way.Snapshot
	if len(way.Segments) > 0 {
		last = way.Segments[len(way.Segments)-1]
	}
	head, err := r.archive.Head(ctx, last)
	if err != nil {
		return archiveError(err)
	}
	r.describe(head.Created)
	return nil
}

// defaultIncarnation returns the cluster's own incarnation. If that has no snapshot, as in a rehearsal,
// it returns the newest one.
func (r *liveRestore) defaultIncarnation(ctx context.Context, list []snapshot.Item) (uint64, error) {
	_, own, _ := r.b.cfg.Log.Identity()
	isOwn := func(i snapshot.Item) bool { return i.Kind == snapshot.Snapshot && i.Incarnation == own }
	if slices.ContainsFunc(list, isOwn) {
		return own, nil
	}
	return snapshot.NewestIncarnation(list), r.b.checkFork(ctx, r.archive)
}

// reinstate reads the current keyring, and returns its keys together with the archived ones.
func (r *liveRestore) reinstate(ctx context.Context) (*seal.Seal, seal.State, error) {
	st, err := r.b.state(ctx)
	if err != nil {
		return nil, st, replica.Unavailable(err)
	}
	st.Generation = r.state.Generation
	r.state = st
	keys, state, err := r.b.seal.Reinstated(st)
	return keys, state, replica.KeyringError(err)
}

// describe begins the plan with the archived state and the current one.
func (r *liveRestore) describe(stored time.Time) {
	report := r.opened.report
	r.plan = types.RestorePlan{Incarnation: report.Incarnation, Index: report.Index, Stored: &stored, Snapshot: report.Name, SnapshotIndex: report.Snapshot.Last, Entries: report.Entries,
		Secrets: report.Secrets, Versions: report.Versions, Policies: report.Policies, DataHash: hex.EncodeToString(report.Data[:]),
		LiveIndex: r.live.Index(), LiveSecrets: r.live.SecretCount(), LivePolicies: r.live.PolicyCount()}
}

// planAll reads the target, and plans to put it in the place of the whole current state.
func (r *liveRestore) planAll(ctx context.Context, target types.RestoreArchiveRequest) error {
	if err := r.read(ctx, target); err != nil {
		return err
	}
	view := r.opened.machine.View()
	d := r.live.DifferenceTo(view)
	r.plan.SecretChanges, r.plan.PolicyChanges = types.RecordChanges(d.Secrets), types.RecordChanges(d.Policies)
	secrets, policies := r.live.TokensChangedBy(view)
	r.plan.SecretNames, r.plan.PolicyNames = r.namesOf(secrets, r.secretName), r.namesOf(policies, r.policyName)
	if d.Newest != 0 {
		newest := time.Unix(0, d.Newest).UTC()
		r.plan.NewestChange = &newest
	}
	r.plan.Code = restoreCode(r.plan, r.state, "")
	size, _ := view.Size()
	if _, limit := r.live.Size(); size > limit {
		return &secret.Error{Code: secret.CodeFull, Message: fmt.Sprintf("what the archive holds, %d bytes, is over the limit of this cluster's state, %d: raise state_limit_bytes first; nothing was changed", size, limit)}
	}
	return nil
}

// restoreCode returns the code of a plan. The code includes the generation of the seal, which
// changes with each restore and each seal. So a code is valid only until then. selection is empty
// for a restore of everything. Otherwise it describes the selected secrets and their current versions,
// so that the code confirms no other writes than the planned ones.
func restoreCode(p types.RestorePlan, st seal.State, selection string) string {
	h := sha256.New()
	fmt.Fprintf(h, "spike-ha restore 1\n%x %d %d\n%d %d %s\n%s %d %d %d\n", st.Cluster.ID, st.Cluster.Incarnation, st.Generation,
		p.Incarnation, p.Index, p.Snapshot, p.DataHash, p.Secrets, p.Versions, p.Policies)
	h.Write([]byte(selection))
	return fmt.Sprintf("%d-%d-%x", p.Incarnation, p.Index, h.Sum(nil)[:10])
}

// parseRestoreCode returns the incarnation and the index in a code.
func parseRestoreCode(code string) (incarnation, index uint64, err error) {
	parts := strings.Split(code, "-")
	if len(parts) == 3 {
		incarnation, err = strconv.ParseUint(parts[0], 10, 64)
		var failed error
		index, failed = strconv.ParseUint(parts[1], 10, 64)
		_, hexed := hex.DecodeString(parts[2])
		if err = errors.Join(err, failed, hexed); err == nil && incarnation > 0 && index > 0 {
			return incarnation, index, nil
		}
	}
	return 0, 0, secret.Invalid("confirm", "this is no code of a plan")
}

// restoreRequest returns the hash of a code that the state stores.
func restoreRequest(code string) []byte {
	h := sha256.Sum256([]byte("spike-ha restore request 1\n" + code))
	return h[:16]
}
