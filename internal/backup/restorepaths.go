package backup

import (
	"bytes"
	"context"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// A restore of selected secrets takes nothing away. It writes their archived values as new versions,
// by ordinary writes of the caller.

// PutSecretFunc writes the next version of a secret, if expect is its newest one (0: it has none). It
// authorizes and audits the write.
type PutSecretFunc = func(ctx context.Context, path string, values secret.Values, expect secret.Version) error

// RestoreSecrets plans a restore of the secrets that q.Only selects. With the code of that plan, it
// writes them with put, in the order of their paths. The code is refused once a selected secret has
// changed, also by this restore. A new plan completes an interrupted one, because it skips the secrets
// that have their archived value already.
func (b *Service) RestoreSecrets(ctx context.Context, q types.RestoreArchiveRequest, put PutSecretFunc,
	progress func(types.RestoreProgress),
) (plan types.RestorePlan, err error) {
	if q.Only == nil || (q.Only.Path == "") == (q.Only.Prefix == "") {
		return plan, secret.Invalid("only", "specify either a path or a prefix")
	}
	if q.Confirm != "" {
		if q, err = restorePointFromPlanCode(q); err != nil {
			return plan, err
		}
	}
	r, done, err := b.newRestore(ctx, progress)
	if err != nil {
		return plan, err
	}
	defer done()
	if err := r.loadRestorePoint(ctx, q); err != nil {
		return plan, err
	}
	writes, err := r.selectSecrets(*q.Only)
	if err != nil || q.Confirm == "" {
		return r.plan, err
	}
	if subtle.ConstantTimeCompare([]byte(r.plan.Code), []byte(q.Confirm)) != 1 {
		return plan, errSecretsPlanOutdated
	}
	for i, w := range writes {
		progress(types.RestoreProgress{Step: "writing", Done: uint64(i), Total: uint64(len(writes))})
		if err := r.writeSecret(ctx, w, put); err != nil {
			return plan, partialRestoreError(i, len(writes), err)
		}
	}
	r.plan.RestoredAtIndex = b.replica.View().Index()
	return r.plan, nil
}

var errSecretsPlanOutdated = restoreConflictError("plan_outdated", "the restore plan code is out of date: "+
	"a selected secret has changed since (possibly by a restore with this code), the cluster was sealed, or the "+
	"plan had "+
	"another --path or --prefix; this request changed nothing: make a new plan, without --confirm")

// secretWrite is one secret that a restore writes.
type secretWrite struct {
	path            string
	archivedSecret  *fsmpb.Secret
	expectedVersion secret.Version // newest version in the cluster; 0 if there is none
}

// selectSecrets returns the selected secrets whose archived value differs from the current one, and
// describes them in the plan.
func (r *liveRestore) selectSecrets(selection types.SecretSelection) (writes []secretWrite, err error) {
	p := &r.plan
	var compared []string // current state of each selected secret
	for archived := range r.archivedState.machine.View().Secrets() {
		path, err := r.decryptPath(archived)
		if err != nil {
			return nil, err
		}
		if path != selection.Path && (selection.Prefix == "" || !strings.HasPrefix(path, selection.Prefix)) {
			continue
		}
		// An older version must not take the place of a deleted one: it may be a revoked password.
		if newestVersion(archived) == nil {
			p.Deleted++
			continue
		}
		current, _ := r.liveView.Secret(fsm.LookupToken(archived.Token))
		expect, newest := secret.Version(fsm.NextVersion(current)-1), newestVersion(current)
		// The time tells a version from one with the same number before a purge.
		compared = append(compared,
			fmt.Sprintf("%x %d %t %d", archived.Token, expect, newest != nil, newest.GetCreated()))
		switch {
		case newest == nil:
			p.SecretNames.Added = append(p.SecretNames.Added, path)
		case r.hasSameValue(archived, current):
			p.UnchangedSecrets++
			continue
		default:
			p.SecretNames.Changed = append(p.SecretNames.Changed, path)
		}
		writes = append(writes, secretWrite{path, archived, expect})
	}
	if len(writes)+p.UnchangedSecrets == 0 {
		return nil, &secret.Error{Code: secret.CodeNotFound, Reason: "nothing_selected", Message: fmt.Sprintf(
			"the archived state of index %d has no such secret, or only deleted ones; nothing was changed: "+
				"choose an earlier state with --at", p.Index)}
	}
	slices.Sort(compared)
	p.Only, p.Code = &selection, computePlanCode(*p, r.sealState,
		fmt.Sprintf("%q %q %q\n", selection.Path, selection.Prefix, compared))
	names := &p.SecretNames
	p.SecretChanges = types.RecordChanges{Added: uint64(len(names.Added)), Changed: uint64(len(names.Changed))}
	names.Added, names.Changed = sortAndLimitNames(names.Added), sortAndLimitNames(names.Changed)
	slices.SortFunc(writes, func(x, y secretWrite) int { return strings.Compare(x.path, y.path) })
	return writes, nil
}

// newestVersion returns the newest version of a secret, or nil if it is deleted or there is none.
func newestVersion(s *fsmpb.Secret) *fsmpb.Version {
	if list := s.GetVersions(); len(list) > 0 && list[len(list)-1].Deleted == 0 {
		return list[len(list)-1]
	}
	return nil
}

func (r *liveRestore) decrypt(kind replica.RecordKind, token []byte, version uint64, sealed []byte) ([]byte, error) {
	return replica.Crypter{Seal: r.archivedState.seal}.Decrypt(kind, fsm.LookupToken(token), version, sealed)
}

func (r *liveRestore) decryptPath(s *fsmpb.Secret) (string, error) {
	path, err := r.decrypt(replica.KindSecretPath, s.Token, 0, s.Name)
	return string(path), err
}

// decryptValue decrypts the newest version of a secret, which must not be deleted. The caller clears it.
func (r *liveRestore) decryptValue(s *fsmpb.Secret) ([]byte, error) {
	v := newestVersion(s)
	return r.decrypt(replica.KindSecretValue, s.Token, v.Version, v.Value)
}

// hasSameValue reports whether the newest versions of two secrets decrypt to the same value.
func (r *liveRestore) hasSameValue(a, b *fsmpb.Secret) bool {
	x, errX := r.decryptValue(a)
	defer clear(x)
	y, errY := r.decryptValue(b)
	defer clear(y)
	return errX == nil && errY == nil && bytes.Equal(x, y)
}

func (r *liveRestore) writeSecret(ctx context.Context, w secretWrite, put PutSecretFunc) error {
	if err := ctx.Err(); err != nil {
		return &secret.Error{Code: secret.CodeUnavailable, Message: "the request was canceled or timed out", Cause: err}
	}
	plain, err := r.decryptValue(w.archivedSecret)
	if err != nil {
		return err
	}
	defer clear(plain)
	object, binary, err := secret.ParsePlaintext(plain)
	if err != nil {
		return err
	}
	values, err := secret.ParseValues(object, binary)
	if err != nil {
		return err
	}
	return put(ctx, w.path, values, w.expectedVersion)
}

// partialRestoreError returns the error of a restore whose write failed after others had succeeded.
func partialRestoreError(written, total int, err error) error {
	why := "a secret could not be written"
	e := &secret.Error{Code: secret.CodeOf(err), Subject: "restore", Reason: "restore_incomplete", Cause: err}
	if known := (*secret.Error)(nil); errors.As(err, &known) {
		why = known.Message
	}
	e.Message = fmt.Sprintf(
		"the restore stopped after %d of %d secrets (%s); make a new plan for the rest, without --confirm",
		written, total, why)
	return e
}

// decryptRecordNames returns the sorted names of records. A record that does not decrypt has the name "?", so that
// damage does not prevent the restore that repairs it.
func (r *liveRestore) decryptRecordNames(
	t fsm.ChangedLookupTokens, name func(*fsm.View, fsm.LookupToken) (string, error),
) types.RecordNames {
	list := func(in *fsm.View, tokens []fsm.LookupToken) (names []string) {
		for _, token := range tokens {
			text, err := name(in, token)
			if err != nil {
				text = "?"
			}
			names = append(names, text)
		}
		return sortAndLimitNames(names)
	}
	archived := r.archivedState.machine.View()
	return types.RecordNames{
		Added:   list(archived, t.Added),
		Removed: list(r.liveView, t.Removed),
		Changed: list(archived, t.Changed),
	}
}

func (r *liveRestore) decryptSecretName(view *fsm.View, token fsm.LookupToken) (string, error) {
	s, _ := view.Secret(token)
	return r.decryptPath(s)
}

func (r *liveRestore) decryptPolicyName(view *fsm.View, token fsm.LookupToken) (string, error) {
	p, _ := view.Policy(token)
	plain, err := r.decrypt(replica.KindPolicy, p.Token, 0, p.Body)
	if err != nil {
		return "", err
	}
	var body struct {
		Name string `json:"name"`
	}
	err = json.Unmarshal(plain, &body)
	return body.Name, err
}

// sortAndLimitNames sorts names, and returns as many as a plan may have.
func sortAndLimitNames(names []string) []string {
	slices.Sort(names)
	return names[:min(len(names), types.MaxRestorePlanNames)]
}
