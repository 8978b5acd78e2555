// Package auditlog keeps a gateway's audit log: it anchors the log in the cluster, archives it, and searches it.
//
// Each log has a random name, and an audit.GatewayState in the cluster. Its closed files become objects in a bucket
// without a tenant. So they are encrypted, repaired and restored like all objects, and no caller can name them.
//
// The package assumes that only gateways write those states and the catalog. It guarantees:
//
//   - A change of records that were anchored, and not yet archived, raises an alarm.
//   - A search names every part of a log that it could not read.
//   - A local file is deleted only after the archive has it.
//   - Nothing is written to the cluster or to the stores before Start.
package auditlog

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	anchorSaveInterval = 2 * time.Second
	// maxFileBytes lets a file fit into memory, and into one blob.
	maxFileBytes = 4 << 20
	// archiveLagAlarmDelay is how late the archive may be without an alarm.
	archiveLagAlarmDelay = 2 * time.Minute
	// lossAlarmDuration is how long a loss is an alarm. Searches show it forever.
	lossAlarmDuration = 7 * 24 * time.Hour
	// maxLossesPerState keeps a state small. Older losses are merged.
	maxLossesPerState = 32
	// shutdownStepTimeout is the longest time for the last upload, and again for the last anchor.
	shutdownStepTimeout = 4 * time.Second
)

// StateStore keeps the states of all logs. An id is a log's name without objects.AuditLogNamePrefix.
type StateStore interface {
	// AuditStates returns a copy of the states, by id. They may be a moment old.
	AuditStates() map[string]audit.GatewayState
	// PutAuditState replaces a state durably.
	PutAuditState(ctx context.Context, id string, state audit.GatewayState) error
}

// Config has the settings of a Log.
type Config struct {
	DataDir         string        // gets the directory audit, and the file audit-id
	ArchiveInterval time.Duration // time between two uploads of new records
	// ArchiveRegionLock has the countries for new files. It follows no bucket, so that no tenant can narrow it.
	ArchiveRegionLock placement.RegionLock
	States            StateStore
	Logger            *slog.Logger
}

// Log is the audit log of one gateway. It is safe for concurrent use.
type Log struct {
	// Catalog and Blobs hold the archive. The caller sets them before it calls any method but Append and Close.
	Catalog *catalog.Catalog
	Blobs   *blob.Store

	config     Config
	id, dir    string
	localLog   *audit.Log
	savedState audit.GatewayState // owned by saveState

	mu                   sync.Mutex // guards the next fields; never held during a call to the cluster or a store
	state                audit.GatewayState
	startedAt            time.Time        // zero before Start
	closedFileSizeByPath map[string]int64 // sizes of the closed files when they were first seen, by path
}

// Open continues or begins the log, and locks it for this process. Errors: those of audit.Open.
func Open(c Config) (l *Log, err error) {
	l = &Log{config: c, closedFileSizeByPath: map[string]int64{}}
	if l.dir, err = filepath.Abs(filepath.Join(c.DataDir, "audit")); err != nil {
		return nil, err
	}
	// The id lies outside of the log's directory, so that it survives when that is wiped.
	idFile := filepath.Join(c.DataDir, "audit-id")
	id, err := os.ReadFile(idFile)
	if errors.Is(err, fs.ErrNotExist) {
		id = []byte(strings.ToLower(rand.Text()[:12]) + "\n")
		err = durable.Replace(idFile, id)
	}
	if err != nil {
		return nil, err
	}
	l.id = strings.TrimSpace(string(id))
	l.localLog, err = audit.Open(audit.Config{Dir: l.dir, PeerID: logName(l.id), MaxFileBytes: maxFileBytes})
	if errors.Is(err, audit.ErrWrongPeer) {
		return nil, fmt.Errorf("the audit log in %s is not the one that %s names; bring that file back, "+
			"or move the log aside and keep it", l.dir, idFile)
	} else if err != nil {
		return nil, err
	}
	if err := l.localLog.Rotate(); err != nil { // Stop has archived the last file, so that file must not grow
		return nil, errors.Join(err, l.localLog.Close())
	}
	return l, nil
}

func logName(id string) string { return objects.AuditLogNamePrefix + id }

// Append implements denials.Log.
func (l *Log) Append(r audit.Record, durable bool) error { return l.localLog.Append(r, durable) }

// Close makes all records durable, and refuses later ones.
func (l *Log) Close() error { return l.localLog.Close() }

// Start compares the log with its anchor and with the archive. It must come before the first record.
func (l *Log) Start(ctx context.Context) error {
	l.mu.Lock()
	l.state = l.config.States.AuditStates()[l.id]
	l.mu.Unlock()
	if err := l.catchUpStateWithArchive(ctx); err != nil {
		return fmt.Errorf("listing the archive of the audit log: %w", err)
	}
	if err := l.reconcileFilesWithState(); err != nil {
		return fmt.Errorf("checking the audit log in %s: %w", l.dir, err)
	}
	return l.saveNewestAnchor(ctx)
}

func (l *Log) reconcileFilesWithState() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	report, first, err := audit.VerifyRemainingFiles(l.dir, nil)
	if err != nil {
		return err
	}
	isIntact := first <= l.state.ArchivedAnchor.RecordCount+1 &&
		!slices.ContainsFunc(report.Findings, func(f audit.IntegrityFinding) bool {
			return !l.hasLossSince(audit.FirstSeqFromName(f.File))
		})
	anchor := l.state.Anchor
	if anchor.RecordCount < l.state.ArchivedAnchor.RecordCount { // after a crash, or a restore of the cluster
		anchor = l.state.ArchivedAnchor
	}
	if anchor.RecordCount >= first {
		hasAnchor, err := l.localLog.ReconcileWithAnchor(anchor)
		if isIntact = isIntact && hasAnchor; err != nil {
			return err
		}
	}
	if !isIntact {
		l.markUnarchivedAsSuspect()
	}
	host, _ := os.Hostname() // only for alarms
	l.startedAt, l.state.LogLocation, l.state.IsLogOpen, l.state.NextArchiveDueAt = time.Now(), host+":"+
		l.dir, true, time.Time{}
	return l.checkClosedFileSizes()
}

// hasLossSince reports whether a loss was noted since a record was written. The caller holds mu.
func (l *Log) hasLossSince(seq uint64) bool {
	return len(l.state.RecordLosses) > 0 && seq <= l.state.RecordLosses[len(l.state.RecordLosses)-1].LastSeq
}

// markUnarchivedAsSuspect marks all records that are not in the archive as doubtful. The caller holds mu.
func (l *Log) markUnarchivedAsSuspect() {
	l.config.Logger.Error("the audit log was cut, altered or wiped; find out who can write its directory",
		"directory", l.dir)
	losses := slices.Concat(l.state.RecordLosses, []audit.GatewayRecordLoss{{
		FirstSeq:      l.state.ArchivedAnchor.RecordCount + 1,
		LastSeq:       l.localLog.RecordCount(),
		AffectedSince: l.state.LastArchivedRecordTime,
		DetectedAt:    time.Now().UTC(),
	}})
	if len(losses) > maxLossesPerState {
		losses[1].FirstSeq, losses[1].AffectedSince = losses[0].FirstSeq, losses[0].AffectedSince
		losses = losses[1:]
	}
	l.state.RecordLosses = losses
}

// detectAlteredFiles notes a loss if the files are no longer what this process has written.
func (l *Log) detectAlteredFiles() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.startedAt.IsZero() {
		return nil
	}
	head, err := l.localLog.SyncAndGetAnchor()
	if err := errors.Join(err, durable.MkdirAll(l.dir)); err != nil {
		return err
	}
	if hasHead, err := l.localLog.ReconcileWithAnchor(head); err != nil {
		return err
	} else if !hasHead {
		l.markUnarchivedAsSuspect()
	}
	return l.checkClosedFileSizes()
}

// checkClosedFileSizes compares only sizes. Hashes are checked when a file is archived, and at a start. The caller
// holds mu.
func (l *Log) checkClosedFileSizes() error {
	paths, err := audit.ListClosedFiles(l.dir)
	if err != nil {
		return err
	}
	sizes := map[string]int64{}
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			sizes[path] = info.Size()
		}
	}
	for path, size := range l.closedFileSizeByPath {
		if sizes[path] != size {
			l.markUnarchivedAsSuspect()
			break
		}
	}
	l.closedFileSizeByPath = sizes
	return nil
}

// Run anchors and archives new records until ctx ends. Stores that hang delay no anchor.
func (l *Log) Run(ctx context.Context) {
	var loops sync.WaitGroup
	defer loops.Wait()
	repeat := func(what string, every time.Duration, do func(context.Context) error) {
		loops.Go(func() {
			for wait.Sleep(ctx, every) {
				if err := do(ctx); err != nil && ctx.Err() == nil {
					l.config.Logger.Warn(what+" failed; retrying later", "error", err)
				}
			}
		})
	}
	repeat("anchoring the audit log", anchorSaveInterval, l.saveNewestAnchor)
	repeat("archiving the audit log", l.config.ArchiveInterval, l.Archive)
}

// saveNewestAnchor saves the state with the newest record.
func (l *Log) saveNewestAnchor(ctx context.Context) (err error) {
	head := l.savedState.Anchor
	if l.localLog.RecordCount() != head.RecordCount {
		if head, err = l.localLog.SyncAndGetAnchor(); err != nil {
			return err
		}
	}
	return l.saveState(ctx, head)
}

// saveState writes the state with an anchor, if it has changed. Calls must not overlap.
func (l *Log) saveState(ctx context.Context, anchor audit.ChainAnchor) error {
	l.mu.Lock()
	if l.state.Anchor = anchor; l.state.HasUnarchivedRecords() && l.state.NextArchiveDueAt.IsZero() {
		l.state.NextArchiveDueAt = time.Now().UTC().Add(l.config.ArchiveInterval + archiveLagAlarmDelay)
	}
	if reflect.DeepEqual(l.state, l.savedState) {
		l.mu.Unlock()
		return nil
	}
	l.state.UpdatedAt = time.Now().UTC()
	state := l.state
	l.mu.Unlock()
	if err := l.config.States.PutAuditState(ctx, l.id, state); err != nil {
		return err
	}
	l.savedState = state
	return nil
}

// Stop closes the log and anchors it. With canArchive it also archives all of it. Run must have returned.
func (l *Log) Stop(ctx context.Context, canArchive bool) error {
	err := l.detectAlteredFiles()
	anchor, anchorErr := l.localLog.SyncAndGetAnchor()
	if anchorErr != nil {
		anchor = l.savedState.Anchor
	}
	if err = errors.Join(err, anchorErr, l.localLog.Close()); canArchive {
		limited, cancel := context.WithTimeout(ctx, shutdownStepTimeout)
		defer cancel()
		err = errors.Join(err, l.archiveFiles(limited, audit.ListFiles))
	}
	l.mu.Lock()
	l.state.IsLogOpen = false
	l.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, shutdownStepTimeout)
	defer cancel()
	return errors.Join(err, l.saveState(ctx, anchor))
}

// statesByLogID returns the states of all logs by id, with the newest one of this log.
func (l *Log) statesByLogID() map[string]audit.GatewayState {
	states := l.config.States.AuditStates()
	l.mu.Lock()
	defer l.mu.Unlock()
	states[l.id] = l.state
	return states
}

// Alarms checks this log's files, and says what is wrong with the logs of all gateways.
func (l *Log) Alarms(now time.Time) (alarms []string) {
	if err := l.detectAlteredFiles(); err != nil {
		alarms = append(alarms, fmt.Sprintf("the audit log in %s cannot be checked: %v; check its disk", l.dir, err))
	}
	states := l.statesByLogID()
	for _, id := range slices.Sorted(maps.Keys(states)) {
		s := states[id]
		subject := fmt.Sprintf("the audit log %s in %s", logName(id), s.LogLocation)
		if n := len(s.RecordLosses); n > 0 && now.Sub(s.RecordLosses[n-1].DetectedAt) < lossAlarmDuration {
			alarms = append(alarms, fmt.Sprintf("%s was found cut, altered or wiped at %s; "+
				"find out who can write that directory", subject, s.RecordLosses[n-1].DetectedAt.Format(time.RFC3339)))
		}
		isReplaced := id != l.id && s.LogLocation == states[l.id].LogLocation && s.UpdatedAt.Before(l.startedAt)
		if s.HasUnarchivedRecords() && (isReplaced || now.After(s.NextArchiveDueAt) && !s.NextArchiveDueAt.IsZero()) &&
			now.Sub(s.UpdatedAt) < lossAlarmDuration {
			alarms = append(alarms, fmt.Sprintf("records %d to %d of %s are not archived, and are lost if it was "+
				"wiped; start its gateway, or see that gateway's log", s.ArchivedAnchor.RecordCount+1,
				s.Anchor.RecordCount, subject))
		}
	}
	return alarms
}
