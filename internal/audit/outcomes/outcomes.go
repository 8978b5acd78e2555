// Package outcomes gives each intent in the audit log its outcome, if the request itself could not.
//
// A request ends without an outcome if its caller's timeout expires, or if the peer loses the leader.
// A crash may take outcomes too, because only intents are fsynced at once. The replicated state knows
// the results of recent changes by their write ids. A UnfinishedWriteTracker resolves each such change in three steps:
//
//  1. It looks for the result in a fresh view, once a second.
//  2. Without a result after a minute with a quorum, it records a refusal under the write id. An
//     attempt that is still in flight cannot take effect after that.
//  3. It records the result that the state has.
//
// The package assumes that no other process writes the log. It guarantees that each outcome that it
// records is final. The decision is "unknown" if the state has dropped the result, or if the change has
// no write id.
package outcomes

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// EncodeWriteID returns a write id as audit records have it.
func EncodeWriteID(id *fsmpb.WriteID) string {
	raw, err := proto.Marshal(id)
	if err != nil { // impossible: it has only bytes and numbers
		panic(err)
	}
	return base64.RawURLEncoding.EncodeToString(raw)
}

func decodeWriteID(text string) (*fsmpb.WriteID, error) {
	raw, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return nil, err
	}
	id := &fsmpb.WriteID{}
	if err := proto.Unmarshal(raw, id); err != nil {
		return nil, err
	}
	if len(id.Id) != 16 {
		return nil, fmt.Errorf("a write id must be 16 bytes long, not %d", len(id.Id))
	}
	return id, nil
}

const (
	outcomeCheckInterval = time.Second
	outcomeCheckTimeout  = 5 * time.Second
	// checksBeforeWriteIDRefusal is the number of checks without a result before the write id is refused. Until then
	// the client can complete the change by a retry.
	checksBeforeWriteIDRefusal = 60
)

// Log is the audit log.
type Log interface {
	Append(r audit.Record, durable bool) error
}

// UnfinishedWriteTracker records the outcomes of unfinished changes. It is safe for concurrent use.
type UnfinishedWriteTracker struct {
	log     Log
	replica *replica.Replica
	logger  *slog.Logger

	mu            sync.Mutex // guards changes
	pendingWrites []*pendingWrite
}

// pendingWrite is an unfinished change. Its fields belong to the goroutine that took it from the
// UnfinishedWriteTracker.
type pendingWrite struct {
	audit.UnfinishedWrite
	writeID              *fsmpb.WriteID // nil if the intent has none
	searchedThroughIndex uint64         // index up to which the change has no result
	checkCount           int            // number of views without a result
}

// New returns a UnfinishedWriteTracker that writes to log.
func New(log Log, peer *replica.Replica, logger *slog.Logger) *UnfinishedWriteTracker {
	return &UnfinishedWriteTracker{log: log, replica: peer, logger: logger}
}

// Track adds a change. Run records its missing outcomes.
func (t *UnfinishedWriteTracker) Track(u audit.UnfinishedWrite) {
	id, _ := decodeWriteID(u.Intents[0].WriteID)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pendingWrites = append(t.pendingWrites, &pendingWrite{
		UnfinishedWrite:      u,
		writeID:              id,
		searchedThroughIndex: id.GetIndex(),
	})
}

// Run records outcomes until ctx ends. It begins with the changes that earlier processes left
// unfinished in the first count records of the log in dir.
func (t *UnfinishedWriteTracker) Run(ctx context.Context, auditDir string, recordCount uint64) {
	found, err := audit.FindUnfinishedWrites(auditDir, recordCount)
	if err != nil {
		t.logger.Error(
			"failed to scan the audit log for unfinished writes; outcomes from before this start may be missing",
			"error", err)
	}
	for _, u := range found {
		t.Track(u)
	}
	for more := true; more; more = wait.Sleep(ctx, outcomeCheckInterval) {
		t.resolvePending(ctx)
	}
}

// resolvePending records the outcomes that a fresh view has.
func (t *UnfinishedWriteTracker) resolvePending(ctx context.Context) {
	t.mu.Lock()
	changes := t.pendingWrites
	t.pendingWrites = nil
	t.mu.Unlock()
	if len(changes) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, outcomeCheckTimeout)
	defer cancel()
	view, err := t.replica.LinearizableView(ctx)
	var left []*pendingWrite
	for _, c := range changes {
		if err != nil || !t.resolveOutcome(ctx, view, c) {
			left = append(left, c)
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pendingWrites = append(left, t.pendingWrites...)
}

// resolveOutcome takes the next step for c. It reports whether all outcomes of c are on record.
func (t *UnfinishedWriteTracker) resolveOutcome(ctx context.Context, view *fsm.View, c *pendingWrite) bool {
	result := c.finalResult(view)
	if result == nil {
		c.searchedThroughIndex = max(c.searchedThroughIndex, view.Index())
		if c.checkCount++; c.checkCount >= checksBeforeWriteIDRefusal && !view.Seal().Sealed && ctx.Err() == nil {
			// The next check sees the result. After an error, it tries again.
			refusal := &fsmpb.RefuseWrite{Refusal: &fsmpb.Refusal{Code: string(secret.CodeWriteIDExpired)}}
			_, _ = t.replica.ProposeCommand(ctx, &fsmpb.Command{
				WriteId: c.writeID,
				Op:      &fsmpb.Command_RefuseWrite{RefuseWrite: refusal},
			})
		}
		return false
	}
	for ; c.OutcomeCount < len(c.Intents); c.OutcomeCount++ {
		r, intent := outcomeRecord(result, c.OutcomeCount), c.Intents[c.OutcomeCount]
		r.RequestID, r.Caller, r.Op, r.Path, r.EncryptedPath = intent.RequestID, intent.Caller, intent.Op, intent.Path,
			intent.EncryptedPath
		if err := t.log.Append(r, false); err != nil && !errors.Is(err, audit.ErrWriteDeferred) {
			return false
		}
	}
	return true
}

// finalResult returns the final result of c, or nil if c may still take effect.
func (c *pendingWrite) finalResult(view *fsm.View) *fsmpb.Result {
	if c.writeID == nil {
		return &fsmpb.Result{Code: fsmpb.Code_WINDOW_EXPIRED, Index: view.Index()}
	}
	result := view.ResultForRetry([16]byte(c.writeID.Id), c.writeID.Request, c.searchedThroughIndex)
	// never applied, and too old to be applied now
	if result == nil && c.writeID.Index < view.MinAcceptedWriteIDIndex() {
		return &fsmpb.Result{
			Code:    fsmpb.Code_REFUSED,
			Index:   view.Index(),
			Refusal: &fsmpb.Refusal{Code: string(secret.CodeWriteIDExpired)},
		}
	}
	return result
}

// outcomeRecord returns what result says about one object of a change.
func outcomeRecord(result *fsmpb.Result, objectIndex int) audit.Record {
	r := audit.Record{Phase: audit.PhaseOutcome, RaftIndex: result.Index, Detail: "found later"}
	switch result.Code {
	case fsmpb.Code_OK:
		r.Decision, r.Result = audit.DecisionAllow, "ok"
		if objectIndex < len(result.Operations) { // a policy has no versions
			r.Version = result.Operations[objectIndex].Version
		}
	case fsmpb.Code_REFUSED:
		r.Decision, r.Result = audit.DecisionRefuse, result.Refusal.GetCode()
	case fsmpb.Code_WRITE_ID_REUSED:
		r.Decision, r.Result = audit.DecisionRefuse, string(secret.CodeInvalid)
	default:
		r.Decision, r.Result = audit.DecisionOutcomeUnknown, string(secret.CodeOutcomeUnknown)
		r.Detail = "the cluster keeps no result of this change"
	}
	return r
}
