package cli

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot"
)

// snapshotCommand returns the commands for archives. Most need no cluster, only the credentials
// of the bucket, and recovery shares for encrypted data.
func snapshotCommand() *cli.Command {
	incarnation := &cli.Uint64Flag{Name: "incarnation", Usage: "`NUMBER` of the incarnation (default: the newest)"}
	archive := []cli.Flag{
		archiveFlag(true),
		&cli.StringFlag{Name: "cluster", Usage: "`ID` of the cluster, when the archive holds several"},
	}
	reading := append(append(archive[:2:2], recoveryShareFlags()...),
		incarnation,
		&cli.StringFlag{
			Name:  "at",
			Usage: "`INDEX|TIME` to restore to; write a time as 2026-01-31T15:04:05Z (default: the newest)",
		},
	)
	restore := append(append(liveRestoreFlags(), archiveFlag(false)), reading[1:]...) // optional with --live
	restore = append(restore, offlineRestoreFlags()...)
	retention := append(reading[:len(reading)-2:len(reading)-2], archivePruneFlags()...)
	return &cli.Command{
		Name:  "snapshot",
		Usage: "manage backup archives; save, drill and schedule require a running cluster",
		Subcommands: append(snapshotMaintenanceCommands(), []*cli.Command{
			{
				Name:      "show",
				Usage:     "show the details of a snapshot or log segment; no keys are needed",
				ArgsUsage: "NAME|INDEX",
				Flags:     append(archive[:2:2], incarnation),
				Action:    showArchiveObject,
			},
			{
				Name:   "list",
				Usage:  "list the snapshots, and how far the archived log extends after each",
				Flags:  archive,
				Action: listArchivedSnapshots,
			},
			{
				Name:        "verify",
				Usage:       "verify that an archive is authentic, has no gaps, and can be decrypted",
				Flags:       reading,
				Action:      verifyArchive,
				Description: "Exit status 2 means that something is wrong with the archive.",
			},
			{
				Name:        "probe",
				Usage:       "test which S3 features the archive's bucket supports, and what the credentials allow",
				Flags:       archive[:1],
				Action:      probeArchiveCapabilities,
				Description: "It creates a few small objects below probe/, and deletes them if it may.",
			},
			{
				Name:   "prune",
				Usage:  "delete archive objects outside the retention policy, after verifying those that are kept",
				Flags:  retention,
				Action: pruneArchive,
				Description: "The newest snapshot and the log after it are verified first; " +
					"nothing is deleted if that fails. Every index from the\n" +
					"oldest remaining snapshot on can still be restored. " +
					"Objects under the bucket's own retention are " +
					"counted and kept.",
			},
			{
				Name: "restore",
				Usage: "restore an archive into the first peer of a new cluster, or roll back a running " +
					"cluster (--live)",
				Flags:       restore,
				Action:      restoreAction,
				Description: restoreDescription,
			},
		}...),
	}
}

// offlineRestoreFlags returns the flags of 'snapshot restore' without --live.
func offlineRestoreFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name:    "data-dir",
			EnvVars: []string{"SPIKE_DATA_DIR", "SPIKE_NEXUS_DATA_DIR"},
			Usage:   "data `DIRECTORY` to create",
		},
		&cli.StringFlag{
			Name:    "audit-dir",
			EnvVars: []string{"SPIKE_NEXUS_AUDIT_DIR"},
			Usage:   "audit `DIRECTORY` (default: audit in the data directory)",
		},
		&cli.StringFlag{Name: "id", Usage: "`ID` of the first peer of the restored cluster"},
		&cli.StringFlag{Name: "peer-address", Usage: "`HOST:PORT` at which other peers reach that peer"},
		&cli.BoolFlag{Name: "rehearsal", Usage: "restore into a test cluster, which never writes to an archive"},
		yesFlag(),
	}
}

// archivePruneFlags returns the flags that only 'snapshot prune' has.
func archivePruneFlags() []cli.Flag {
	return []cli.Flag{
		&cli.IntFlag{
			Name:  "newest",
			Value: snapshot.DefaultRetention.MinNewestSnapshots,
			Usage: "`NUMBER` of newest snapshots to keep regardless of age",
		},
		&cli.IntFlag{
			Name:  "hourly",
			Value: snapshot.DefaultRetention.Hourly,
			Usage: "`NUMBER` of hourly snapshots to keep",
		},
		&cli.IntFlag{
			Name:  "daily",
			Value: snapshot.DefaultRetention.Daily,
			Usage: "`NUMBER` of daily snapshots to keep",
		},
		&cli.IntFlag{
			Name:  "weekly",
			Value: snapshot.DefaultRetention.Weekly,
			Usage: "`NUMBER` of weekly snapshots to keep",
		},
		&cli.IntFlag{
			Name:  "monthly",
			Value: snapshot.DefaultRetention.Monthly,
			Usage: "`NUMBER` of monthly snapshots to keep",
		},
		&cli.BoolFlag{Name: "dry-run", Usage: "show what would be deleted, without deleting anything"},
		yesFlag(),
	}
}

func archiveFlag(required bool) cli.Flag {
	return &cli.StringFlag{
		Name:    "archive",
		EnvVars: []string{"SPIKE_NEXUS_ARCHIVE"},
		Usage: "`URL` of the archive: file:///DIRECTORY or s3://BUCKET/PREFIX?endpoint=…, or several, " +
			"comma-separated, or a single-file archive: FILE.tar",
		Required: required,
	}
}

// recoveryShareFlags returns the flags for the recovery shares that open an archive.
func recoveryShareFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringSliceFlag{
			Name:    "share",
			Aliases: []string{"s"},
			Usage:   "`FILE` of a recovery share; repeat until the threshold is reached",
		},
		&cli.StringSliceFlag{
			Name:    "identity",
			Aliases: []string{"i"},
			Usage:   "`FILE` of the private key that a share is encrypted to; may be repeated",
		},
		passphraseFileFlag("one line for each share that is encrypted with a passphrase"),
	}
}

// archiveReadOptionsFromArgs returns the archive and the cluster that the flags select.
func archiveReadOptionsFromArgs(c *cli.Context) (r backup.ArchiveReadOptions, err error) {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
		return r, err
	}
	return archiveReadOptionsFromFlags(c, "cluster")
}

// archiveReadOptionsFromFlags is reading for a command that checks its arguments itself. flag is the name of the
// flag with the cluster's id.
func archiveReadOptionsFromFlags(c *cli.Context, flag string) (r backup.ArchiveReadOptions, err error) {
	if r.Archive, err = openArchive(c); err != nil {
		return r, usageErrorf("%v", err)
	}
	if id := c.String(flag); id != "" {
		b, err := hex.DecodeString(id)
		if err != nil || len(b) != 16 {
			return r, usageErrorf("--%s: %q is not a cluster ID; expected 32 hexadecimal digits", flag, id)
		}
		r.ClusterID = [16]byte(b)
	}
	return r, nil
}

// openArchive opens the archive of --archive. A single-file archive stays open until spikectl
// ends.
func openArchive(c *cli.Context) (*snapshot.Archive, error) {
	name := c.String("archive")
	info, err := os.Stat(name)
	isFile := err == nil && !info.IsDir() || strings.HasSuffix(name, ".tar")
	if !isFile || strings.Contains(name, "://") {
		return backup.OpenArchive(c.Context, name, "")
	}
	file, err := snapshot.OpenTar(name)
	if err != nil {
		return nil, err
	}
	return snapshot.New(file, "", ""), nil
}

// archivedSnapshotRow is one snapshot of 'snapshot list'.
type archivedSnapshotRow struct {
	ClusterID   string    `json:"cluster"`
	Incarnation uint64    `json:"incarnation"`
	Index       uint64    `json:"index"`
	ModifiedAt  time.Time `json:"modified"`
	SizeBytes   int64     `json:"size"`
	LogEndIndex uint64    `json:"through"` // index up to which the log continues after it
	Name        string    `json:"name"`
}

func listArchivedSnapshots(c *cli.Context) error {
	r, err := archiveReadOptionsFromArgs(c)
	if err != nil {
		return err
	}
	list, err := r.Archive.List(c.Context, r.ClusterID)
	if err != nil {
		return markRemoteError(err)
	}
	rows := []archivedSnapshotRow{}
	for _, i := range list {
		if i.Kind == snapshot.KindSnapshot {
			rows = append(rows, archivedSnapshotRow{
				hex.EncodeToString(i.ClusterID[:]), i.Incarnation, i.LastIndex, i.Modified, i.Size,
				snapshot.LastContiguousIndex(list, i), i.Name,
			})
		}
	}
	return printResult(c, rows, func(w io.Writer) {
		out := [][]string{{"CLUSTER", "INCARNATION", "INDEX", "LOG TO", "SIZE", "STORED"}}
		for _, s := range rows {
			out = append(out, []string{
				s.ClusterID[:8], strconv.FormatUint(s.Incarnation, 10), strconv.FormatUint(s.Index, 10),
				strconv.FormatUint(s.LogEndIndex, 10), formatBytes(uint64(s.SizeBytes)), formatTime(s.ModifiedAt),
			})
		}
		printTable(w, out...)
	})
}

// recoverySharesFromFlags returns the decrypted recovery shares that the flags name.
func recoverySharesFromFlags(c *cli.Context) (list []types.SubmitShareRequest, err error) {
	passphrases := newPassphraseReader(c)
	for _, name := range c.StringSlice("share") {
		share, err := readRecoveryShare(c, name, passphrases)
		if err != nil {
			return nil, err
		}
		list = append(list, share)
	}
	return list, nil
}

// archiveOptionsWithShares is reading, together with the shares and the index of --at.
func archiveOptionsWithShares(c *cli.Context) (r backup.ArchiveReadOptions, err error) {
	if r, err = archiveReadOptionsFromArgs(c); err != nil {
		return r, err
	}
	if err := addSharesAndProgress(c, &r); err != nil {
		return r, err
	}
	r.Incarnation = c.Uint64("incarnation")
	r.TargetIndex, r.Time, err = parseAtFlag(c)
	return r, err
}

// addSharesAndProgress adds the recovery shares, and a display of the progress.
func addSharesAndProgress(c *cli.Context, r *backup.ArchiveReadOptions) (err error) {
	if r.RecoveryShares, err = recoverySharesFromFlags(c); err != nil {
		return err
	}
	if len(r.RecoveryShares) == 0 {
		return usageErrorf("recovery shares are required to decrypt the archive: pass each with --share")
	}
	// Anybody who can add objects could make another cluster appear in the archive. The shares say which
	// one is meant.
	if id := r.RecoveryShares[0].Cluster; r.ClusterID == [16]byte{} && len(id) == len(r.ClusterID) {
		r.ClusterID = [16]byte(id)
	}
	r.OnObjectRead = func(i snapshot.ObjectInfo) {
		progressBar(c).Set(fmt.Sprintf("reading the archive, at index %d", i.LastIndex), 0, 0)
	}
	return nil
}

// archiveReport is the document of verify and restore.
type archiveReport struct {
	ClusterID        string    `json:"cluster"`
	Incarnation      uint64    `json:"incarnation"`
	SnapshotIndex    uint64    `json:"snapshot"` // index of the snapshot
	SnapshotTime     time.Time `json:"made"`
	Peer             string    `json:"peer"`
	Index            uint64    `json:"index"`
	EntryCount       int       `json:"entries"`
	SecretCount      int       `json:"secrets"`
	VersionCount     int       `json:"versions"`
	PolicyCount      int       `json:"policies"`
	DataHash         string    `json:"dataHash"`
	NewestObjectTime time.Time `json:"newest"` // time at which the newest object of the cluster was stored
	// ForeignObjects describes the objects that the cluster did not store.
	ForeignObjects string `json:"ignored,omitempty"`
	// RestoredIncarnation is the new incarnation after a restore.
	RestoredIncarnation uint64 `json:"restored,omitempty"`
	// IsRehearsal reports whether the restored cluster is a rehearsal.
	IsRehearsal bool `json:"rehearsal,omitempty"`
}

func newArchiveReport(r backup.ArchiveReport) archiveReport {
	return archiveReport{
		ClusterID:        hex.EncodeToString(r.ClusterID[:]),
		Incarnation:      r.Incarnation,
		SnapshotIndex:    r.SnapshotHeader.LastIndex,
		SnapshotTime:     r.SnapshotHeader.Created,
		Peer:             r.SnapshotHeader.WriterPeerID,
		Index:            r.Index,
		EntryCount:       r.ReplayedEntryCount,
		SecretCount:      r.SecretCount,
		VersionCount:     r.SecretVersionCount,
		PolicyCount:      r.PolicyCount,
		DataHash:         hex.EncodeToString(r.DataHash[:]),
		NewestObjectTime: r.NewestObjectTime,
		ForeignObjects:   r.IgnoredObjectsSummary,
	}
}

func (r archiveReport) print(w io.Writer) {
	fmt.Fprintf(w, "cluster %s, incarnation %d: the state at index %d\n", r.ClusterID, r.Incarnation, r.Index)
	fmt.Fprintf(w, "  snapshot of index %d, made by %s at %s, and %s after it\n",
		r.SnapshotIndex, r.Peer, formatTime(r.SnapshotTime), pluralizeAs(r.EntryCount, "entry", "entries"))
	fmt.Fprintf(w, "  %s with %s, %s; each decrypted\n",
		pluralize(r.SecretCount, "secret"), pluralize(r.VersionCount, "version"),
		pluralizeAs(r.PolicyCount, "policy", "policies"))
	fmt.Fprintf(w, "  data hash %s\n", r.DataHash)
	fmt.Fprintf(w, "  newest object %s old; if the cluster wrote later, the end of the archive is missing\n",
		formatAge(r.NewestObjectTime))
	if r.ForeignObjects != "" {
		fmt.Fprintf(w, "  ignored: %s. After a rekey, only the new shares open what was stored since\n",
			r.ForeignObjects)
	}
}

func formatAge(t time.Time) string { return time.Since(t).Round(time.Second).String() }

func verifyArchive(c *cli.Context) error {
	r, err := archiveOptionsWithShares(c)
	if err != nil {
		return err
	}
	report, err := backup.VerifyArchivedState(c.Context, r)
	if err != nil {
		return markRemoteError(withArchiveHint(err))
	}
	document := newArchiveReport(report)
	return printResult(c, document, func(w io.Writer) { document.print(w) })
}

func restoreArchive(c *cli.Context) error {
	r, err := archiveOptionsWithShares(c)
	if err != nil {
		return err
	}
	dir := c.String("data-dir")
	if _, err := os.Stat(filepath.Join(dir, "raft")); err == nil {
		return usageErrorf("%s already contains a peer's data; restore into a new directory", dir)
	}
	id := c.String("id")
	var refused error
	report, incarnation, err := node.RestoreDataDir(c.Context, node.RestoreOptions{
		ArchiveReadOptions: r,
		DataDir:            dir,
		AuditDir:           c.String("audit-dir"),
		ID:                 id,
		AdvertiseAddress:   c.String("peer-address"),
		OperatorName:       localUserName(),
		IsRehearsal:        c.Bool("rehearsal"),
		Confirm: func(found backup.ArchiveReport) error {
			question := "Make " + id + " the first peer of a new cluster? If the original cluster is still running, " +
				"there will be two, and both write to the archive; a test needs --rehearsal"
			if c.Bool("rehearsal") {
				question = "Make " + id + " the first peer of a rehearsal cluster?"
			}
			refused = confirmAction(c, fmt.Sprintf("The newest object in the archive is %s old. %s",
				formatAge(found.NewestObjectTime), question))
			return refused
		},
	})
	if refused != nil {
		return refused
	}
	if err != nil {
		return markRemoteError(withArchiveHint(err))
	}
	document := newArchiveReport(report)
	document.RestoredIncarnation, document.IsRehearsal = incarnation, rehearsal.IsIncarnation(incarnation)
	return printResult(c, document, func(w io.Writer) {
		document.print(w)
		fmt.Fprintf(c.App.ErrWriter,
			"restored into %s, as incarnation %d. Now: start %s with --peers %s=%s alone; "+
				"'spikectl operator restore FILE --identity KEY' with the same shares; then let others join\n",
			dir, incarnation, c.String("id"), c.String("id"), c.String("peer-address"))
		if document.IsRehearsal {
			fmt.Fprintln(c.App.ErrWriter,
				"this is a rehearsal cluster: it never writes to an archive, and needs its own Keepers")
		}
	})
}

// archivePruneReport is the document of 'snapshot prune'.
type archivePruneReport struct {
	VerifiedSnapshot     string   `json:"verified"` // name of the verified snapshot
	KeptCount            int      `json:"kept"`     // number of objects
	ObjectsToDelete      []string `json:"drop"`     // names of the objects to delete
	DeletedCount         int      `json:"deleted"`
	RetentionLockedCount int      `json:"retained"` // objects that the bucket's own retention keeps
}

func pruneArchive(c *cli.Context) error {
	r, err := archiveOptionsWithShares(c)
	if err != nil {
		return err
	}
	policy := snapshot.Retention{
		MinNewestSnapshots: c.Int("newest"),
		Hourly:             c.Int("hourly"),
		Daily:              c.Int("daily"),
		Weekly:             c.Int("weekly"),
		Monthly:            c.Int("monthly"),
	}
	verified, err := backup.VerifyArchivedState(c.Context, r)
	if err != nil {
		return markRemoteError(fmt.Errorf("nothing was deleted, because the objects to keep failed verification: %w",
			withArchiveHint(err)))
	}
	list := verified.ClusterObjects
	keep, drop, err := r.Archive.SplitByRetention(c.Context, list, policy, map[string]bool{verified.SnapshotName: true})
	if err != nil {
		return markRemoteError(err)
	}
	report := archivePruneReport{
		VerifiedSnapshot: verified.SnapshotName,
		KeptCount:        len(keep),
		ObjectsToDelete:  []string{},
	}
	for _, i := range drop {
		report.ObjectsToDelete = append(report.ObjectsToDelete, i.Name)
	}
	if len(drop) > 0 && !c.Bool("dry-run") {
		if err := confirmIrreversible(c,
			fmt.Sprintf("Delete %s of %d?", pluralize(len(drop), "object"), len(list))); err != nil {
			return err
		}
		done, err := r.Archive.Prune(c.Context, drop)
		if err != nil {
			return markRemoteError(err)
		}
		report.DeletedCount, report.RetentionLockedCount = done.DeletedCount, len(done.RetentionLockedObjects)
	}
	return printResult(c, report, func(w io.Writer) {
		fmt.Fprintf(w, "verified: %s\n", report.VerifiedSnapshot)
		switch {
		case c.Bool("dry-run"):
			fmt.Fprintf(w, "%s would be kept, %s would be deleted\n",
				pluralize(report.KeptCount, "object"), pluralize(len(drop), "object"))
		default:
			fmt.Fprintf(w, "%s kept, %s deleted, %s kept by the store's retention\n",
				pluralize(report.KeptCount, "object"),
				pluralize(report.DeletedCount, "object"), pluralize(report.RetentionLockedCount, "object"))
		}
	})
}

func probeArchiveCapabilities(c *cli.Context) error {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
		return err
	}
	found, err := backup.ProbeBackend(c.Context, c.String("archive"))
	if err != nil {
		return markRemoteError(err)
	}
	document := map[string]any{
		"create":            found.CanCreateObjects,
		"read":              found.CanReadObjects,
		"list":              found.CanListObjects,
		"delete":            found.CanDeleteObjects,
		"conditionalCreate": found.ConditionalPut,
		"freshLists":        found.ConsistentList,
		"versioning":        found.Versioning,
		"objectLock":        found.ObjectLock,
		"clockSeconds":      found.ClockSkew.Seconds(),
		"left":              append([]string{}, found.UndeletedProbeObjects...),
	}
	return printResult(c, document, func(w io.Writer) {
		rows := [][]string{
			{"create objects", string(found.CanCreateObjects)},
			{"list them", string(found.CanListObjects)},
			{"read them", string(found.CanReadObjects)},
			{"delete them", string(found.CanDeleteObjects)},
			{"conditional writes", string(found.ConditionalPut)},
			{"consistent listing after writes", string(found.ConsistentList)},
			{"versioning", string(found.Versioning)},
			{"object lock by default", string(found.ObjectLock)},
			{"clock skew", found.ClockSkew.Round(time.Second).String()},
		}
		printTable(w, rows...)
		if found.ConditionalPut == "no" {
			fmt.Fprintln(c.App.ErrWriter,
				"add conditional=false to the bucket's URL, so that each object is checked for existence before it "+
					"is written")
		}
		for _, name := range found.UndeletedProbeObjects {
			fmt.Fprintf(c.App.ErrWriter, "probe object left in the bucket: %s\n", name)
		}
	})
}

// withArchiveHint adds a hint to an error about an archive that cannot be read. Only recovery shares
// help here, because no Keeper is asked.
func withArchiveHint(err error) error {
	var few *seal.NotEnoughSharesError
	var gap *snapshot.LogGapError
	var fork *snapshot.IncarnationForkError
	switch {
	case errors.As(err, &fork):
		return hintedError{
			err, fmt.Sprintf("find out which incarnation the applications used, and verify or restore it with "+
				"--incarnation %d or --incarnation %d; docs/recovery.md says how to end the fork",
				fork.OlderIncarnation,
				fork.NewerIncarnation),
		}
	case errors.As(err, &few):
		return hintedError{
			fmt.Errorf("%d of the %d recovery shares needed to decrypt the archive were given",
				few.GoodShares, few.NeededShares),
			"pass different shares of the cluster's current share set, each with its own --share, and their private " +
				"keys with --identity",
		}
	case errors.As(err, &gap):
		return hintedError{
			err, fmt.Sprintf("'--at %d' stops before the gap in the log; "+
				"'spikectl snapshot list --archive URL' shows the snapshots after the gap", gap.LastContiguousIndex),
		}
	case errors.Is(err, snapshot.ErrCorrupt), errors.Is(err, snapshot.ErrFormat),
		errors.Is(err, snapshot.ErrHeaderMismatch):
		return hintedError{
			err, "choose a point before that object with --at ('spikectl snapshot list --archive URL'), or restore " +
				"it from a copy of the bucket; a running cluster can write a fresh snapshot with " +
				"'spikectl snapshot save'",
		}
	case errors.Is(err, snapshot.ErrNoSnapshot), errors.Is(err, snapshot.ErrNoKeyring):
		return hintedError{
			err, "check --archive, its prefix, and --incarnation: 'spikectl snapshot list --archive URL' shows what " +
				"is there",
		}
	}
	return err
}

// markRemoteError marks an error of a bucket or an archive as a remote failure.
func markRemoteError(err error) error {
	if err == nil || errors.Is(err, context.Canceled) {
		return err
	}
	return remoteError{err}
}

type remoteError struct{ error }

func (e remoteError) Unwrap() []error { return []error{e.error, errRemote} }
