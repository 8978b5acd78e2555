package store

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/secret"
)

// Settings apply to the whole cluster.
type Settings struct {
	MaxVersions     uint32 // limit for secrets created from now on
	StateLimitBytes uint64
	SpikeRecovery   bool // recovery shares in plaintext on the SPIKE protocol
	IndexReads      bool // reads of level AtLeastIndexToken
	RaftIndex       uint64

	ArchiveSnapshotSeconds uint64 // interval between snapshots; 0: as configured at each peer
	ArchiveDrillSeconds    uint64 // interval between drills; 0: no drills
	Retention              SnapshotRetention
}

// SnapshotRetention is the number of snapshots to keep of each kind. If all are 0, every snapshot is
// kept.
type SnapshotRetention struct{ Hourly, Daily, Weekly, Monthly, Minimum uint32 }

// defaultRestoreDrillIntervalSeconds is the interval between drills if no setting changes it.
const defaultRestoreDrillIntervalSeconds = 24 * 3600

// SettingsChange holds the settings to change. A nil field leaves its setting unchanged.
type SettingsChange struct {
	MaxVersions     *uint32
	StateLimitBytes *uint64
	SpikeRecovery   *bool `json:"WireRecovery"` // the digest of a request has this name
	IndexReads      *bool

	ArchiveSnapshotSeconds, ArchiveDrillSeconds                 *uint64
	KeepHourly, KeepDaily, KeepWeekly, KeepMonthly, KeepMinimum *uint32
}

// minStateLimitBytes guards against a limit given in MiB by mistake, which would refuse every write.
const minStateLimitBytes = 1 << 20

// GetSettings returns the settings to superusers, admins and operators.
func (s *Store) GetSettings(ctx context.Context, r Request) (Settings, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	if err := s.AuthorizeAdminRead(r, AdminOp{
		AuditOp:      "settings.get",
		AllowedRoles: []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator},
	}); err != nil {
		return Settings{}, err
	}
	p, err := s.linearizableState(ctx)
	if err != nil {
		return Settings{}, err
	}
	r.setResponseIndex(p.view.Index())
	return settingsFromProto(p.view.Settings(), p.view.Index()), nil
}

func settingsFromProto(pb *fsmpb.Settings, index uint64) Settings {
	s := Settings{
		MaxVersions:         pb.MaxVersions,
		StateLimitBytes:     pb.StateLimitBytes,
		SpikeRecovery:       pb.WireRecovery,
		IndexReads:          pb.IndexReads,
		RaftIndex:           index,
		ArchiveDrillSeconds: defaultRestoreDrillIntervalSeconds,
	}
	if c := pb.Archive; c != nil {
		s.ArchiveSnapshotSeconds = c.SnapshotSeconds
		setIfNotNil(&s.ArchiveDrillSeconds, c.DrillSeconds)
		s.Retention = SnapshotRetention{c.Hourly, c.Daily, c.Weekly, c.Monthly, c.Minimum}
	}
	return s
}

// PutSettings changes settings. Only superusers may, and no policy can grant it. Concurrent
// changes of different settings all take effect.
func (s *Store) PutSettings(ctx context.Context, r Request, change SettingsChange) (Settings, error) {
	body, err := json.Marshal(change)
	if err != nil {
		return Settings{}, err
	}
	var made *fsmpb.Settings
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp: "settings.put", requestFingerprintParts: fingerprintOf(string(body)), needsLinearizableRead: true,
		accessChecks: []accessCheck{
			{auditOp: "settings.put", requiredRole: secret.RoleSuperuser, auditDetail: change.auditDetail()},
		},
		validate: func() error { return change.validate() },
		buildCommand: func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
			old := p.view.Settings()
			made = &fsmpb.Settings{
				MaxVersions:      old.MaxVersions,
				StateLimitBytes:  old.StateLimitBytes,
				SecretLimitBytes: old.SecretLimitBytes,
				WireRecovery:     old.WireRecovery,
				IndexReads:       old.IndexReads,
				WindowEntries:    old.WindowEntries,
				WindowBytes:      old.WindowBytes,
				Archive:          change.mergeArchiveSettings(old.Archive),
			}
			setIfNotNil(&made.MaxVersions, change.MaxVersions)
			setIfNotNil(&made.StateLimitBytes, change.StateLimitBytes)
			setIfNotNil(&made.WireRecovery, change.SpikeRecovery)
			setIfNotNil(&made.IndexReads, change.IndexReads)
			return &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
				ExpectedRevision: p.view.SettingsRevision(), Settings: made,
			}}}, nil
		},
	})
	if err != nil {
		return Settings{}, err
	}
	return settingsFromProto(made, result.Index), nil
}

// mergeArchiveSettings returns the new settings of the archive, or nil if none was ever set.
func (c SettingsChange) mergeArchiveSettings(old *fsmpb.ArchiveCare) *fsmpb.ArchiveCare {
	if !c.hasArchiveChange() {
		return old
	}
	made := &fsmpb.ArchiveCare{
		SnapshotSeconds: old.GetSnapshotSeconds(),
		Hourly:          old.GetHourly(),
		Daily:           old.GetDaily(),
		Weekly:          old.GetWeekly(),
		Monthly:         old.GetMonthly(),
		Minimum:         old.GetMinimum(),
	}
	if old != nil {
		made.DrillSeconds = old.DrillSeconds
	}
	if c.ArchiveDrillSeconds != nil {
		made.DrillSeconds = c.ArchiveDrillSeconds
	}
	setIfNotNil(&made.SnapshotSeconds, c.ArchiveSnapshotSeconds)
	setIfNotNil(&made.Hourly, c.KeepHourly)
	setIfNotNil(&made.Daily, c.KeepDaily)
	setIfNotNil(&made.Weekly, c.KeepWeekly)
	setIfNotNil(&made.Monthly, c.KeepMonthly)
	setIfNotNil(&made.Minimum, c.KeepMinimum)
	return made
}

func (c SettingsChange) hasArchiveChange() bool {
	return c.ArchiveSnapshotSeconds != nil || c.ArchiveDrillSeconds != nil || c.KeepHourly != nil ||
		c.KeepDaily != nil || c.KeepWeekly != nil || c.KeepMonthly != nil || c.KeepMinimum != nil
}

// auditDetail returns the names and new values of the settings in c, for the audit log.
func (c SettingsChange) auditDetail() string {
	return strings.Join(slices.Concat(
		describeIfSet("max_versions", c.MaxVersions), describeIfSet("state_limit_bytes", c.StateLimitBytes),
		describeIfSet("wire_recovery", c.SpikeRecovery), describeIfSet("index_reads", c.IndexReads),
		describeIfSet("archive_snapshot_seconds", c.ArchiveSnapshotSeconds),
		describeIfSet("archive_drill_seconds", c.ArchiveDrillSeconds),
		describeIfSet("keep_hourly", c.KeepHourly), describeIfSet("keep_daily", c.KeepDaily),
		describeIfSet("keep_weekly", c.KeepWeekly), describeIfSet("keep_monthly", c.KeepMonthly),
		describeIfSet("keep_minimum", c.KeepMinimum)), ", ")
}

func describeIfSet[T any](name string, value *T) []string {
	if value == nil {
		return nil
	}
	return []string{fmt.Sprintf("%s=%v", name, *value)}
}

func setIfNotNil[T any](dst *T, src *T) {
	if src != nil {
		*dst = *src
	}
}

func (c SettingsChange) validate() error {
	switch {
	case c == SettingsChange{}:
		return secret.Invalid("settings", "specify at least one setting")
	case c.MaxVersions != nil && (*c.MaxVersions == 0 || *c.MaxVersions > fsm.MaxVersionsPerSecret):
		return secret.Invalid("max_versions", "must be a number from 1 to "+strconv.Itoa(fsm.MaxVersionsPerSecret))
	case c.StateLimitBytes != nil && (*c.StateLimitBytes < minStateLimitBytes || *c.StateLimitBytes > math.MaxInt64):
		return secret.Invalid("state_limit_bytes", "must be at least 1048576")
	}
	for _, seconds := range []*uint64{c.ArchiveSnapshotSeconds, c.ArchiveDrillSeconds} {
		if seconds != nil && *seconds > fsm.MaxArchiveIntervalSeconds {
			return secret.Invalid("archive", "snapshot and restore drill intervals must be at most ten years")
		}
	}
	for _, count := range []*uint32{c.KeepHourly, c.KeepDaily, c.KeepWeekly, c.KeepMonthly, c.KeepMinimum} {
		if count != nil && *count > fsm.MaxRetainedSnapshots {
			return secret.Invalid("retention", "each snapshot retention count must be at most 100000")
		}
	}
	return nil
}
