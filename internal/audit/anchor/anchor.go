// Package anchor regularly records the end of this peer's audit chain in the replicated state. So
// the cluster notices if the chain is cut or replaced.
//
// It assumes only one Service for an audit log. It guarantees that it compares the chain with its
// last anchor before it records a new one. A new anchor would otherwise hide a cut chain.
package anchor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
)

const (
	anchorInterval = time.Second     // time between two anchors, if there are new records
	anchorTimeout  = 5 * time.Second // time limit for one anchor
)

// Service anchors one audit log. It is safe for concurrent use.
type Service struct {
	peer    string
	log     *audit.Log
	replica *replica.Replica
	logger  *slog.Logger

	acceptedAnchors, failedAnchors atomic.Uint64

	mu           sync.Mutex  // held while the chain is compared
	isReconciled atomic.Bool // the chain was compared with its anchor

	chainMismatch atomic.Pointer[string]
}

// New returns a Service for the audit log of a peer.
func New(peer string, log *audit.Log, r *replica.Replica, logger *slog.Logger) *Service {
	return &Service{peer: peer, log: log, replica: r, logger: logger}
}

// ChainMismatch describes how the chain differs from its anchor. It is empty if there is no difference.
func (a *Service) ChainMismatch() string {
	if f := a.chainMismatch.Load(); f != nil {
		return *f
	}
	return ""
}

// AnchorCounts returns the number of anchors that the cluster accepted, and of failed attempts.
func (a *Service) AnchorCounts() (accepted, failed uint64) {
	return a.acceptedAnchors.Load(), a.failedAnchors.Load()
}

// IsReconciled reports whether this process has compared the chain with its anchor.
func (a *Service) IsReconciled() bool { return a.isReconciled.Load() }

// ReconcileChainWithAnchor compares the chain with its anchor, once per process. It needs no keys. If the chain
// does not contain the anchor, ReconcileChainWithAnchor logs this and adds a record to the audit log, and ChainMismatch
// describes it. This is not an error.
func (a *Service) ReconcileChainWithAnchor(ctx context.Context) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isReconciled.Load() {
		return nil
	}
	view, err := a.replica.LinearizableView(ctx)
	if err != nil {
		return err
	}
	good, count := true, uint64(0)
	if anchor, ok := view.AuditAnchor(a.peer); ok {
		count = anchor.Count
		if good, err = a.log.ReconcileWithAnchor(
			audit.ChainAnchor{RecordCount: anchor.Count, HeadHash: [32]byte(anchor.Head)}); err != nil {
			return err
		}
	}
	a.isReconciled.Store(true)
	if good {
		return nil
	}
	fault := "the audit log was truncated or replaced before this peer started; " +
		"run 'spikectl audit verify DIRECTORY', and find out who changed it"
	if a.log.WasEmptyAtOpen() {
		fault = fmt.Sprintf("the previous audit log is missing: the cluster had seen %d records, and a new log was "+
			"started after them; "+
			"keep the old one if you have it; otherwise find out where it went", count)
	}
	a.logger.Error(
		"this peer's audit log lacks the last record that the cluster confirmed; recorded a break in the hash chain",
		"fault", fault)
	a.chainMismatch.Store(&fault)
	return nil
}

// Run anchors the end of the chain until ctx ends: every second if there are new records, and
// after every 1,024 records. It also retries a log that refuses records.
func (a *Service) Run(ctx context.Context) {
	ticker := time.NewTicker(anchorInterval)
	defer ticker.Stop()
	var done uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		case <-a.log.AnchorDue():
		}
		a.log.RetryWrites()
		if a.log.RecordCount() == done || !a.replica.View().IsBootstrapped() {
			continue
		}
		stepCtx, cancel := context.WithTimeout(ctx, anchorTimeout)
		at, err := a.commitAnchor(stepCtx)
		cancel()
		if err != nil {
			a.failedAnchors.Add(1)
			a.logger.Debug("failed to record the audit log's latest hash in the cluster; retrying", "error", err)
			continue
		}
		a.acceptedAnchors.Add(1)
		done = at
	}
}

// commitAnchor records the current end of the chain in the state, and returns its count.
func (a *Service) commitAnchor(ctx context.Context) (uint64, error) {
	if err := a.ReconcileChainWithAnchor(ctx); err != nil {
		return 0, err
	}
	at, err := a.log.SyncAndGetAnchor()
	if err != nil {
		return 0, err
	}
	result, err := a.replica.ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_AnchorAudit{AnchorAudit: &fsmpb.AnchorAudit{
			Peer: a.peer, Count: at.RecordCount, Head: at.HeadHash[:],
		}},
	})
	switch {
	case err != nil:
		return 0, err
	// A conflict means that an earlier attempt with an unknown outcome reached the log after all.
	case result.Code == fsmpb.Code_OK, result.Code == fsmpb.Code_CONFLICT:
		return at.RecordCount, nil
	}
	return 0, errors.New(result.Code.String())
}
