package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// These functions work on the data directory of a stopped peer, or create one. Each change is
// recorded in that peer's audit log, as intent and outcome.

func raftDir(dataDir string) string { return filepath.Join(dataDir, "raft") }

// RecoverOptions holds the arguments of RecoverAsSolePeer.
type RecoverOptions struct {
	DataDir, AuditDir    string                  // as in Config
	AdvertiseAddress     string                  // new host:port of this peer for other peers
	OtherSurvivorReports []cluster.DataDirReport // reports of the other survivors; without Force, none may be newer
	OperatorName         string                  // name of the operator for the audit log
	Force, DryRun        bool
	AllowSuperseded      bool // see cluster.RecoverOptions
	Logger               *slog.Logger
}

// InspectDataDir returns a report on a stopped peer's data directory.
func InspectDataDir(ctx context.Context, dataDir string) (cluster.DataDirReport, error) {
	return cluster.InspectDataDir(ctx, raftDir(dataDir))
}

// RecoverAsSolePeer turns the stopped peer into a cluster of its own: see cluster.Recover.
func RecoverAsSolePeer(
	ctx context.Context, r RecoverOptions,
) (before cluster.DataDirReport, incarnation uint64, err error) {
	if before, err = InspectDataDir(ctx, r.DataDir); err != nil {
		return before, 0, err
	}
	do := func(dry bool) error {
		before, incarnation, err = cluster.Recover(ctx, cluster.RecoverOptions{
			Dir:             raftDir(r.DataDir),
			Address:         r.AdvertiseAddress,
			OtherSurvivors:  r.OtherSurvivorReports,
			StateMachine:    stateMachineAdapter{fsm.New(fsm.Options{})},
			Logger:          r.Logger,
			Force:           r.Force,
			AllowSuperseded: r.AllowSuperseded,
			DryRun:          dry,
		})
		return err
	}
	if err := do(true); err != nil || r.DryRun {
		return before, incarnation, err
	}
	dir, err := existingAuditDir(r.DataDir, r.AuditDir)
	if err != nil {
		return before, 0, err
	}
	record := audit.Record{
		Op:        "cluster.recover",
		GrantedBy: "the data directory",
		Caller:    r.OperatorName,
		RaftIndex: before.LastIndex,
		Detail: fmt.Sprintf("from incarnation %d, entry %d of term %d, force %t",
			before.Incarnation, before.LastIndex, before.LastTerm, r.Force),
	}
	err = runWithOfflineAudit(dir, before.ID, record, func() (string, error) {
		err := do(false)
		return fmt.Sprintf("incarnation %d", incarnation), err
	})
	return before, incarnation, errors.Join(err, chownToDirOwner(r.DataDir), chownToDirOwner(dir))
}

// chownToDirOwner gives all files in dir to the owner of dir. Root may work on the data of a service that runs as
// another user, and that user must be able to read the new files.
func chownToDirOwner(dir string) error {
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 {
		return err
	}
	owner, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return nil
	}
	return filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Lchown(path, int(owner.Uid), int(owner.Gid))
	})
}

// existingAuditDir returns the directory of a stopped peer's audit log, which must exist.
func existingAuditDir(dataDir, auditDir string) (string, error) {
	dir := (&Config{DataDir: dataDir, Audit: AuditConfig{Dir: auditDir}}).auditDir()
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf(
			"there is no audit log in %s, and this operation must be audited: specify the audit directory", dir)
	}
	return dir, nil
}

// RestoreOptions holds the arguments of RestoreDataDir.
type RestoreOptions struct {
	backup.ArchiveReadOptions
	DataDir, AuditDir    string // as in Config; DataDir may hold only the audit log
	ID, AdvertiseAddress string // id of the peer, and its host:port for other peers
	OperatorName         string // name of the operator for the audit log
	// IsRehearsal makes a cluster that never writes to an archive, whatever its peers are configured with.
	IsRehearsal bool
	// Confirm, if set, is called after the archive was verified and before anything is written. Its error
	// ends RestoreDataDir.
	Confirm func(backup.ArchiveReport) error
}

// RestoreDataDir creates a data directory from an archive, after it has verified the archive. The
// directory is that of the only peer of a new cluster, with the same id and a higher
// incarnation.
//
// The peer starts sealed. 'spikectl operator restore' opens it with the shares of the archived
// cluster. Other peers then join it.
func RestoreDataDir(
	ctx context.Context, r RestoreOptions,
) (report backup.ArchiveReport, incarnation uint64, err error) {
	report, seeding, err := r.LoadInitialState(ctx)
	if err == nil && r.Confirm != nil {
		err = r.Confirm(report)
	}
	if err != nil {
		return report, 0, err
	}
	incarnation = seeding.Incarnation + rand.Uint64N(1<<20)
	if r.IsRehearsal {
		incarnation = rehearsal.IncarnationFor(incarnation)
	}
	seeding.Dir, seeding.ID, seeding.Address, seeding.Incarnation, seeding.Logger = raftDir(r.DataDir), r.ID,
		r.AdvertiseAddress,
		incarnation, r.Logger
	if err := durable.MkdirAll(r.DataDir); err != nil {
		return report, 0, err
	}
	detail := fmt.Sprintf("cluster %x, incarnation %d, to incarnation %d",
		report.ClusterID, report.Incarnation, incarnation)
	record := audit.Record{
		Op:        "snapshot.restore",
		GrantedBy: "recovery shares",
		Caller:    r.OperatorName,
		RaftIndex: seeding.StateIndex,
		Detail:    detail,
	}
	auditDir := (&Config{DataDir: r.DataDir, Audit: AuditConfig{Dir: r.AuditDir}}).auditDir()
	err = runWithOfflineAudit(auditDir, r.ID, record, func() (string, error) {
		return detail, cluster.CreateDataDirFromState(ctx, seeding)
	})
	return report, incarnation, errors.Join(err, chownToDirOwner(r.DataDir), chownToDirOwner(auditDir))
}

// runWithOfflineAudit runs do, which changes the data of a peer. It records the intent before, and the
// outcome after, in the audit log in dir. do returns the details of the outcome.
func runWithOfflineAudit(dir, peer string, record audit.Record, action func() (string, error)) (err error) {
	log, err := audit.Open(audit.Config{Dir: dir, PeerID: peer, MaxFileBytes: DefaultConfig().Audit.MaxFileBytes})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	record.Phase, record.Decision = audit.PhaseIntent, audit.DecisionAllow
	if err := log.Append(record, true); err != nil {
		return err
	}
	detail, failed := action()
	record.Phase, record.Result, record.Detail = audit.PhaseOutcome, "ok", detail
	if failed != nil {
		record.Decision, record.Result = audit.DecisionRefuse, "interrupted"
	}
	return errors.Join(failed, log.Append(record, true))
}
