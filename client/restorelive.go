package client

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// RouteSnapshotRestore plans a restore of the archive into the running cluster. With the code
// of a plan, it carries that plan out. The answer consists of lines of JSON, each a
// RestoreLine.
const RouteSnapshotRestore = "/v1/sys/snapshots/restore"

// RestoreArchiveRequest selects the state of the archive to restore.
type RestoreArchiveRequest struct {
	Incarnation uint64    `json:"incarnation,omitempty"` // 0: the cluster's own
	Index       uint64    `json:"index,omitempty"`       // 0: the latest in the archive
	Time        time.Time `json:"time,omitzero"`         // alternative to an index
	// Confirm is the code of the plan to carry out. If it is empty, the peer only makes a plan. The
	// code identifies the state to restore; Only must be that of the plan.
	Confirm string `json:"confirm,omitempty"`
	// Only, if set, restores just these secrets, as new versions. Everything else stays as it is.
	Only *Selection `json:"only,omitempty"`
}

// Selection selects secrets. Exactly one of its fields is set.
type Selection struct {
	Path   string `json:"path,omitempty"`   // path of one secret
	Prefix string `json:"prefix,omitempty"` // text that the paths begin with
}

// RestoreLine is one line of the answer. The last line holds a plan or a failure. Without that
// line, the answer is incomplete.
type RestoreLine struct {
	Step  string `json:"step,omitempty"` // "reading" the archive, "staging" its records, or "writing" secrets
	Done  uint64 `json:"done,omitempty"` // number of objects or records
	Total uint64 `json:"total,omitempty"`

	Plan    *RestorePlan `json:"plan,omitempty"`
	Failure *Failure     `json:"failure,omitempty"`
}

// RestorePlan describes the effect of a restore, before or after it.
type RestorePlan struct {
	Code          string        `json:"code"` // confirms this plan only
	Incarnation   uint64        `json:"incarnation"`
	Index         uint64        `json:"index"`
	Stored        *time.Time    `json:"stored,omitempty"`   // time when the last part reached the archive
	Snapshot      string        `json:"snapshot,omitempty"` // snapshot object that the restore starts from
	SnapshotIndex uint64        `json:"snapshotIndex,omitempty"`
	Entries       int           `json:"entries"` // log entries after the snapshot
	Secrets       int           `json:"secrets"`
	Versions      int           `json:"versions"`
	Policies      int           `json:"policies"`
	DataHash      string        `json:"dataHash,omitempty"`
	LiveIndex     uint64        `json:"liveIndex"`              // index of the live state
	NewestChange  *time.Time    `json:"newestChange,omitempty"` // time of the latest change in the live state
	LiveSecrets   int           `json:"liveSecrets"`
	LivePolicies  int           `json:"livePolicies"`
	SecretChanges RecordChanges `json:"secretChanges"`
	PolicyChanges RecordChanges `json:"policyChanges"`
	SecretNames   RecordNames   `json:"secretNames,omitzero"`
	PolicyNames   RecordNames   `json:"policyNames,omitzero"`
	// Only is the selection of the request. Of the selected secrets, Unchanged have their archived value
	// already, and Deleted had a deleted newest version in the archive. Neither kind is written.
	Only      *Selection `json:"only,omitempty"`
	Unchanged int        `json:"unchanged,omitempty"`
	Deleted   int        `json:"deleted,omitempty"`
	// RestoredAt is the Raft index of the restore. It is 0 if this is only a plan.
	RestoredAt uint64 `json:"restoredAt,omitempty"`
}

// RecordChanges counts the records that a restore adds, removes and changes.
type RecordChanges struct {
	Appear uint64 `json:"appear"`
	Vanish uint64 `json:"vanish"`
	Change uint64 `json:"change"`
}

// RecordNames has the names of the records that RecordChanges counts. Each list is sorted, and ends
// after MaxPlanNames names.
type RecordNames struct {
	Appear []string `json:"appear,omitempty"`
	Vanish []string `json:"vanish,omitempty"`
	Change []string `json:"change,omitempty"`
}

// MaxPlanNames is the greatest length of a list in RecordNames.
const MaxPlanNames = 1000

// maxRestoreLine bounds a line of the answer, in bytes. A plan with the longest names fits.
const maxRestoreLine = 64 << 20

// RestoreArchive plans a restore, or carries out a plan. progress, if not nil, receives the
// progress.
//
// If a peer fails, the Client asks another one. A restore is never carried out twice under the
// same code. CodeConflict means that the restore is impossible now, or that the plan is
// outdated. Its Reason and message say more, and nothing was changed. After CodeUnknown, repeat
// the call with the same code.
//
// With Only, the code is outdated once a selected secret has changed, also by the restore itself. Such
// a restore may stop halfway, with the Reason "restore_incomplete" or with CodeUnknown. A new plan then
// has the rest.
func (c *Client) RestoreArchive(ctx context.Context, q RestoreArchiveRequest, progress func(RestoreLine)) (RestorePlan, error) {
	body, err := secret.EncodeJSON(q)
	if err != nil {
		return RestorePlan{}, err
	}
	if progress == nil {
		progress = func(RestoreLine) {}
	}
	patient, cancel := context.WithTimeout(ctx, c.cfg.Patience) // only for finding a peer that accepts it
	defer cancel()
	maybe, next := false, "ask again with the same code, which says whether it was done"
	if q.Only != nil {
		next = "make a new plan, which shows what is left to do"
	}
	for try := 0; ; try++ {
		peer := c.peers[(int(c.prefer.Load())+try)%len(c.peers)]
		plan, taken, err := c.restoreArchive(ctx, peer, body, progress)
		if err == nil {
			return plan, nil
		}
		if e := (*secret.Error)(nil); errors.As(err, &e) && e.Reason == "restore_incomplete" {
			return plan, err // its writes have outdated the code
		}
		maybe = maybe || q.Confirm != "" && taken || secret.CodeOf(err) == secret.CodeUnknown
		switch secret.CodeOf(err) {
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded, secret.CodeUnknown:
		case secret.CodeConflict:
			if maybe { // this peer changed nothing, but an earlier one may still do so
				err = &secret.Error{Code: secret.CodeUnknown, Cause: err,
					Message: "the outcome is unknown: another peer was at work on it and did not say how it ended; " + next}
			}
			return plan, err
		default:
			return plan, err
		}
		if ctx.Err() != nil || !pause(patient, try, len(c.peers)) {
			if maybe {
				err = &secret.Error{Code: secret.CodeUnknown, Message: "the outcome is unknown: " + next, Cause: err}
			}
			return plan, unavailable(err)
		}
	}
}

// restoreArchive asks one peer. taken reports that the peer may have begun but did not report
// the outcome.
func (c *Client) restoreArchive(ctx context.Context, peer string, body []byte, progress func(RestoreLine)) (plan RestorePlan, taken bool, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silent := time.AfterFunc(stalled, func() { cancel(errStalled) })
	defer silent.Stop()
	var sent atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent.Store(true) }})
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, peer+RouteSnapshotRestore, bytes.NewReader(body))
	if err != nil {
		return plan, false, err
	}
	request.Header.Set("Content-Type", "application/json")
	request.GetBody = nil
	response, err := c.http.Do(request)
	if err != nil {
		return plan, sent.Load(), describe(peer, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		message, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
		if err != nil {
			return plan, true, describe(peer, err)
		}
		return plan, false, c.refusal(response.StatusCode, message)
	}
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, maxRestoreLine)
	for lines.Scan() {
		silent.Reset(stalled)
		var line RestoreLine
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			return plan, true, secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
		}
		switch {
		case line.Plan != nil:
			return *line.Plan, false, nil
		case line.Failure != nil:
			f := line.Failure
			return plan, false, &secret.Error{Code: f.Code, Message: f.Message, Reason: f.Reason}
		}
		progress(line)
	}
	if err = lines.Err(); err == nil {
		err = errors.New("the answer ended early")
	}
	return plan, true, describe(peer, err)
}
