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
	WireRecovery    bool // recovery shares in plaintext on the SPIKE protocol
	IndexReads      bool // reads of level AtIndex
	Index           uint64

	ArchiveSnapshotSeconds uint64 // interval between snapshots; 0: as configured at each peer
	ArchiveDrillSeconds    uint64 // interval between drills; 0: no drills
	Retention              Retention
}

// Retention is the number of snapshots to keep of each kind. If all are 0, every snapshot is
// kept.
type Retention struct{ Hourly, Daily, Weekly, Monthly, Minimum uint32 }

// defaultDrillSeconds is the interval between drills if no setting changes it.
const defaultDrillSeconds = 24 * 3600

// SettingsChange holds the settings to change. A nil field leaves its setting unchanged.
type SettingsChange struct {
	MaxVersions     *uint32
	StateLimitBytes *uint64
	WireRecovery    *bool
	IndexReads      *bool

	ArchiveSnapshotSeconds, ArchiveDrillSeconds                 *uint64
	KeepHourly, KeepDaily, KeepWeekly, KeepMonthly, KeepMinimum *uint32
}

// minStateLimit guards against a limit given in MiB by mistake, which would refuse every write.
const minStateLimit = 1 << 20

// GetSettings returns the settings to superusers, admins and operators.
func (s *Store) GetSettings(ctx context.Context, r Request) (Settings, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if err := s.Ask(r, Act{Op: "settings.get", Roles: []secret.Role{secret.RoleSuperuser, secret.RoleAdmin, secret.RoleOperator}}); err != nil {
		return Settings{}, err
	}
	p, err := s.fresh(ctx)
	if err != nil {
		return Settings{}, err
	}
	r.saw(p.view.Index())
	return settingsOf(p.view.Settings(), p.view.Index()), nil
}

func settingsOf(pb *fsmpb.Settings, index uint64) Settings {
	s := Settings{MaxVersions: pb.MaxVersions, StateLimitBytes: pb.StateLimitBytes, WireRecovery: pb.WireRecovery, IndexReads: pb.IndexReads, Index: index, ArchiveDrillSeconds: defaultDrillSeconds}
	if c := pb.Archive; c != nil {
		s.ArchiveSnapshotSeconds = c.SnapshotSeconds
		set(&s.ArchiveDrillSeconds, c.DrillSeconds)
		s.Retention = Retention{c.Hourly, c.Daily, c.Weekly, c.Monthly, c.Minimum}
	}
	return s
}

// PutSettings changes settings. Only superusers may, and no policy can grant it. Concurrent
// changes of different settings all take effect.
func (s *Store) PutSettings(ctx context.Context, r Request, want SettingsChange) (Settings, error) {
	body, err := json.Marshal(want)
	if err != nil {
		return Settings{}, err
	}
	var made *fsmpb.Settings
	result, err := s.change(ctx, r, change{
		op: "settings.put", fingerprint: request(string(body)), again: true,
		acts:     []act{{op: "settings.put", role: secret.RoleSuperuser, detail: want.describe()}},
		validate: func() error { return want.validate() },
		build: func(p *published, _ *fsmpb.Current) (*fsmpb.Command, error) {
			old := p.view.Settings()
			made = &fsmpb.Settings{MaxVersions: old.MaxVersions, StateLimitBytes: old.StateLimitBytes, SecretLimitBytes: old.SecretLimitBytes,
				WireRecovery: old.WireRecovery, IndexReads: old.IndexReads, WindowEntries: old.WindowEntries, WindowBytes: old.WindowBytes, Archive: want.care(old.Archive)}
			set(&made.MaxVersions, want.MaxVersions)
			set(&made.StateLimitBytes, want.StateLimitBytes)
			set(&made.WireRecovery, want.WireRecovery)
			set(&made.IndexReads, want.IndexReads)
			return &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
				ExpectedRevision: p.view.SettingsRevision(), Settings: made}}}, nil
		},
	})
	if err != nil {
		return Settings{}, err
	}
	return settingsOf(made, result.Index), nil
}

// care returns the new settings of the archive, or nil if none was ever set.
func (c SettingsChange) care(old *fsmpb.ArchiveCare) *fsmpb.ArchiveCare {
	if !c.ofArchive() {
		return old
	}
	made := &fsmpb.ArchiveCare{SnapshotSeconds: old.GetSnapshotSeconds(), Hourly: old.GetHourly(), Daily: old.GetDaily(), Weekly: old.GetWeekly(), Monthly: old.GetMonthly(), Minimum: old.GetMinimum()}
	if old != nil {
		made.DrillSeconds = old.DrillSeconds
	}
	if c.ArchiveDrillSeconds != nil {
		made.DrillSeconds = c.ArchiveDrillSeconds
	}
	set(&made.SnapshotSeconds, c.ArchiveSnapshotSeconds)
	set(&made.Hourly, c.KeepHourly)
	set(&made.Daily, c.KeepDaily)
	set(&made.Weekly, c.KeepWeekly)
	set(&made.Monthly, c.KeepMonthly)
	set(&made.Minimum, c.KeepMinimum)
	return made
}

func (c SettingsChange) ofArchive() bool {
	return c.ArchiveSnapshotSeconds != nil || c.ArchiveDrillSeconds != nil || c.KeepHourly != nil || c.KeepDaily != nil || c.KeepWeekly != nil || c.KeepMonthly != nil || c.KeepMinimum != nil
}

// describe returns the names and new values of the settings in c, for the audit log.
func (c SettingsChange) describe() string {
	return strings.Join(slices.Concat(
		described("max_versions", c.MaxVersions), described("state_limit_bytes", c.StateLimitBytes),
		described("wire_recovery", c.WireRecovery), described("index_reads", c.IndexReads),
		described("archive_snapshot_seconds", c.ArchiveSnapshotSeconds),
		described("archive_drill_seconds", c.ArchiveDrillSeconds),
		described("keep_hourly", c.KeepHourly), described("keep_daily", c.KeepDaily),
		described("keep_weekly", c.KeepWeekly), described("keep_monthly", c.KeepMonthly),
		described("keep_minimum", c.KeepMinimum)), ", ")
}

func described[T any](name string, value *T) []string {
	if value == nil {
		return nil
	}
	return []string{fmt.Sprintf("%s=%v", name, *value)}
}

func set[T any](at *T, to *T) {
	if to != nil {
		*at = *to
	}
}

func (c SettingsChange) validate() error {
	switch {
	case c == SettingsChange{}:
		return secret.Invalid("settings", "none is named")
	case c.MaxVersions != nil && (*c.MaxVersions == 0 || *c.MaxVersions > fsm.MaxVersions):
		return secret.Invalid("max_versions", "it is a number from 1 to "+strconv.Itoa(fsm.MaxVersions))
	case c.StateLimitBytes != nil && (*c.StateLimitBytes < minStateLimit || *c.StateLimitBytes > math.MaxInt64):
		return secret.Invalid("state_limit_bytes", "it is at least 1048576")
	}
	for _, seconds := range []*uint64{c.ArchiveSnapshotSeconds, c.ArchiveDrillSeconds} {
		if seconds != nil && *seconds > fsm.MaxCareSeconds {
			return secret.Invalid("archive", "snapshots and drills are at most ten years apart")
		}
	}
	for _, count := range []*uint32{c.KeepHourly, c.KeepDaily, c.KeepWeekly, c.KeepMonthly, c.KeepMinimum} {
		if count != nil && *count > fsm.MaxRetention {
			return secret.Invalid("retention", "at most 100000 snapshots of a kind are kept")
		}
	}
	return nil
}
