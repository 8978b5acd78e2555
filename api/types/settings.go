package types

// Routes for the settings of the cluster.
const (
	RouteSettings    = "/v1/sys/settings" // GET
	RouteSettingsPut = "/v1/sys/settings/put"
)

// Settings apply to the whole cluster.
type Settings struct {
	MaxVersions     uint32 `json:"maxVersions"` // limit for secrets created from now on
	StateLimitBytes uint64 `json:"stateLimitBytes"`
	SpikeRecovery   bool   `json:"wireRecovery"` // recovery shares in plaintext on the SPIKE protocol
	IndexReads      bool   `json:"indexReads"`   // reads of level "index"
	Index           uint64 `json:"index"`

	// Settings of the archive; see 'spikectl snapshot schedule'.
	ArchiveSnapshotSeconds uint64    `json:"archiveSnapshotSeconds"` // 0: as configured at each peer
	ArchiveDrillSeconds    uint64    `json:"archiveDrillSeconds"`    // 0: no drills
	Retention              Retention `json:"retention"`
}

// SettingsRequest holds the settings to change. A nil field leaves its setting unchanged.
type SettingsRequest struct {
	MaxVersions     *uint32 `json:"maxVersions,omitempty"`
	StateLimitBytes *uint64 `json:"stateLimitBytes,omitempty"`
	SpikeRecovery   *bool   `json:"wireRecovery,omitempty"`
	IndexReads      *bool   `json:"indexReads,omitempty"`

	ArchiveSnapshotSeconds *uint64 `json:"archiveSnapshotSeconds,omitempty"`
	ArchiveDrillSeconds    *uint64 `json:"archiveDrillSeconds,omitempty"`
	KeepHourly             *uint32 `json:"keepHourly,omitempty"`
	KeepDaily              *uint32 `json:"keepDaily,omitempty"`
	KeepWeekly             *uint32 `json:"keepWeekly,omitempty"`
	KeepMonthly            *uint32 `json:"keepMonthly,omitempty"`
	KeepMinimum            *uint32 `json:"keepMinimum,omitempty"`
}
