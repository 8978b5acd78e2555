package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// snapshotMaintenanceCommands returns the commands that ask a cluster to work on its archive.
func snapshotMaintenanceCommands() []*cli.Command {
	timeout := &cli.DurationFlag{Name: "wait", Value: time.Hour, Usage: "maximum `DURATION` to wait for completion"}
	return []*cli.Command{
		{
			Name:  "save",
			Usage: "save a snapshot to the cluster's archive now, or to a file (role superuser)",
			Description: "With --out any unsealed peer writes a single-file archive, encrypted like any other: " +
				"list, show, verify and restore read it\n" +
				"with --archive FILE.tar. The file is written atomically, and only you can read it (mode 0600).",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "out", Usage: "`FILE.tar` to save into; - is standard output"}, timeout,
			},
			Action: withConnection(connectWithoutTimeout, saveSnapshotToArchive),
		},
		{
			Name:  "drill",
			Usage: "run a test restore of the archive on a peer, and record the result (role superuser)",
			Description: "The newest state is restored into the memory of the peer that is asked, every record " +
				"decrypted, and all of it thrown away.\n" +
				"Exit status 2 means that it failed, and why.",
			Flags:  []cli.Flag{timeout},
			Action: withConnection(connectWithoutTimeout, runRestoreDrill),
		},
		{
			Name: "schedule",
			Usage: "show or change the schedule of snapshots, restore drills and retention (changes require the role " +
				"superuser)",
			Description: "The counts keep the newest snapshots, and the newest one of each of the last hours, days, " +
				"weeks and months that have any.\n" +
				"If all counts are 0, everything is kept. The leader prunes after each successful drill, if the " +
				"storage backend allows it.",
			Flags: []cli.Flag{
				&cli.DurationFlag{
					Name:  "snapshots",
					Usage: "`DURATION` between two snapshots; 0: use each peer's --archive-snapshot-every",
				},
				&cli.DurationFlag{Name: "drills", Usage: "`DURATION` between two restore drills; 0: no drills"},
				&cli.UintFlag{Name: "keep-newest", Usage: "`NUMBER` of newest snapshots to keep regardless of age"},
				&cli.UintFlag{Name: "keep-hourly", Usage: "`NUMBER` of hourly snapshots to keep"},
				&cli.UintFlag{Name: "keep-daily", Usage: "`NUMBER` of daily snapshots to keep"},
				&cli.UintFlag{Name: "keep-weekly", Usage: "`NUMBER` of weekly snapshots to keep"},
				&cli.UintFlag{Name: "keep-monthly", Usage: "`NUMBER` of monthly snapshots to keep"},
			},
			Action: withClient(scheduleArchiveSnapshots),
		},
	}
}

// contextWithWaitFlag returns a context with the time limit of --wait.
func contextWithWaitFlag(c *cli.Context, ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, c.Duration("wait"))
}

func saveSnapshotToArchive(c *cli.Context, dial clientDialer) (err error) {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	if c.IsSet("out") {
		return exportSnapshot(c, dial)
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	ctx, cancel := contextWithWaitFlag(c, ctx)
	defer cancel()
	saved, err := cl.SaveSnapshot(ctx)
	if err != nil {
		return withArchiveJobHint(err)
	}
	return printResult(c, saved, func(w io.Writer) {
		fmt.Fprintf(w, "%s\n  the state at index %d, %s\n", saved.Name, saved.Index, formatBytes(uint64(saved.Size)))
	})
}

// exportResult is the document of 'snapshot save --out'.
type exportResult struct {
	File      string `json:"file"`
	SizeBytes int64  `json:"size"`
}

func exportSnapshot(c *cli.Context, dial clientDialer) (err error) {
	if err := refuseBinaryOnTerminal(c); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	ctx, cancel := contextWithWaitFlag(c, ctx)
	defer cancel()
	file, size, err := cl.ExportSnapshot(ctx)
	if err != nil {
		return withArchiveJobHint(err)
	}
	defer file.Close()
	out, keep, err := openOutput(c)
	if err != nil {
		return err
	}
	defer func() { // print the result only once the file is complete, and never into it
		if err = keep(err); err == nil && !isOutStdout(c) {
			err = printResult(c, exportResult{c.String("out"), size}, func(w io.Writer) {
				fmt.Fprintf(w, "%s, %s\n", c.String("out"), formatBytes(uint64(size)))
			})
		}
	}()
	in := progressBar(c).Reader("saving the snapshot", file, size)
	output := &ioErrorTracker{Writer: out}
	n, err := io.Copy(output, in)
	switch {
	case output.err != nil:
		return markLocalError(fmt.Errorf("writing the output failed: %w", output.err))
	case err == nil && n != size:
		return markRemoteError(fmt.Errorf("received %d bytes instead of %d; the snapshot was not saved", n, size))
	}
	return err
}

// withArchiveJobHint adds a hint to an error of a peer about its archive.
func withArchiveJobHint(err error) error {
	var e *secret.Error
	if !errors.As(err, &e) {
		return err
	}
	switch e.Reason {
	case "no_archive":
		return hintedError{err, "'spikectl snapshot save --out FILE.tar' works without an archive"}
	case "under_way":
		return hintedError{err, "'spikectl snapshot schedule' shows the result when the job has finished"}
	case "archive_forbidden", "archive_failed":
		return hintedError{
			err, "'spikectl status' shows the state of archiving; for a bucket, " +
				"'spikectl snapshot probe --archive URL' shows what the store allows",
		}
	}
	return withRoleHint(err, "superuser")
}

func runRestoreDrill(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	ctx, cancel := contextWithWaitFlag(c, ctx)
	defer cancel()
	drill, err := cl.DrillArchive(ctx)
	if err != nil {
		return withArchiveJobHint(err)
	}
	if err := printResult(c, drill, func(w io.Writer) { printRestoreDrill(w, drill) }); err != nil {
		return err
	}
	if !drill.OK {
		return hintedError{
			markRemoteError(errors.New("the archive could not be restored: " + drill.Reason)),
			"find out what changed the archive, write a fresh snapshot with 'spikectl snapshot save', then drill " +
				"again. Do not prune until that succeeds",
		}
	}
	return nil
}

func printRestoreDrill(w io.Writer, d types.DrillResponse) {
	if !d.OK {
		fmt.Fprintf(w, "FAILED on %s after %.1f s: %s\n", d.Peer, d.DurationSeconds, d.Reason)
		return
	}
	fmt.Fprintf(w, "restored on %s in %.1f s: the state at index %d\n", d.Peer, d.DurationSeconds, d.Index)
	fmt.Fprintf(w, "  snapshot of index %d and %s after it\n",
		d.SnapshotIndex, pluralizeAs(int(d.ReplayedEntries), "entry", "entries"))
	fmt.Fprintf(w, "  %s with %s, %s; each decrypted\n", pluralize(int(d.Secrets), "secret"),
		pluralize(int(d.Versions), "version"), pluralizeAs(int(d.Policies), "policy", "policies"))
	fmt.Fprintf(w, "  data hash %s\n", d.DataHash)
}

func scheduleArchiveSnapshots(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	change, err := scheduleFromFlags(c)
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	if change != (types.SettingsRequest{}) {
		if _, err := cl.PutSettings(ctx, change); err != nil {
			return withRoleHint(err, "superuser")
		}
	}
	response, err := cl.Snapshots(ctx)
	if err != nil {
		return withRoleHint(err, "operator")
	}
	return printResult(c, response, func(w io.Writer) { printSchedule(w, response) })
}

func scheduleFromFlags(c *cli.Context) (q types.SettingsRequest, err error) {
	seconds := func(name string) (*uint64, error) {
		d := c.Duration(name)
		switch {
		case !c.IsSet(name):
			return nil, nil
		case d < 0 || d%time.Second != 0:
			return nil, usageErrorf("--%s must be a duration in whole seconds, such as 1h or 90s; 0 turns it off", name)
		}
		n := uint64(d / time.Second)
		return &n, nil
	}
	number := func(name string) *uint32 {
		if !c.IsSet(name) {
			return nil
		}
		n := uint32(min(c.Uint(name), 1<<31))
		return &n
	}
	q.KeepMinimum, q.KeepHourly, q.KeepDaily, q.KeepWeekly, q.KeepMonthly = number("keep-newest"),
		number("keep-hourly"), number("keep-daily"), number("keep-weekly"), number("keep-monthly")
	if q.ArchiveSnapshotSeconds, err = seconds("snapshots"); err != nil {
		return q, err
	}
	q.ArchiveDrillSeconds, err = seconds("drills")
	return q, err
}

func printSchedule(w io.Writer, a types.SnapshotsResponse) {
	every := func(seconds float64) string {
		if seconds == 0 {
			return "never"
		}
		return "every " + (time.Duration(seconds) * time.Second).String()
	}
	when := func(t *time.Time) string {
		switch {
		case t == nil:
			return "-"
		case !t.After(time.Now()):
			return "due"
		}
		return formatTime(*t)
	}
	snapshots := every(a.SnapshotIntervalSeconds)
	if a.SnapshotIntervalSetting == 0 {
		snapshots += " (--archive-snapshot-every of the peers)"
	}
	last := "none is known"
	if a.LastSnapshot != nil {
		last = fmt.Sprintf("%s, index %d", formatTime(*a.LastSnapshot), a.SnapshotIndex)
	}
	fmt.Fprintf(w, "Archive    %s, shipped by %s\n", orDash(a.Archive), orDash(a.ShippingPeer))
	fmt.Fprintf(w, "Snapshots  %s; last %s; next %s\n", snapshots, last, when(a.NextSnapshot))
	fmt.Fprintf(w, "Drills     %s; last %s; next %s\n",
		every(a.DrillIntervalSeconds), formatLastRestoreDrill(a.Drills), when(a.NextDrill))
	fmt.Fprintf(w, "Retention  %s\n", formatRetention(a.Retention))
	if a.LastPrune != nil {
		fmt.Fprintf(w, "Pruned     %s\n", formatPruneResult(*a.LastPrune))
	}
	if len(a.Drills) == 0 {
		return
	}
	fmt.Fprintln(w)
	rows := [][]string{{"DRILL", "PEER", "RESULT", "INDEX", "SECRETS", "SECONDS"}}
	for _, d := range a.Drills {
		result := "ok"
		if !d.OK {
			result = "FAILED: " + d.Reason
		}
		rows = append(rows, []string{
			formatTime(d.Time), d.Peer, result, fmt.Sprint(d.Index), fmt.Sprint(d.Secrets),
			fmt.Sprintf("%.1f", d.DurationSeconds),
		})
	}
	printTable(w, rows...)
}

func formatLastRestoreDrill(list []types.DrillResponse) string {
	switch {
	case len(list) == 0:
		return "none yet"
	case list[0].OK:
		return formatTime(list[0].Time) + ", ok"
	}
	return formatTime(list[0].Time) + ", FAILED"
}

func formatRetention(r types.Retention) string {
	if r == (types.Retention{}) {
		return "everything is kept"
	}
	return fmt.Sprintf("%d newest, %d hourly, %d daily, %d weekly, %d monthly; after each drill that succeeds",
		max(r.Minimum, 1), r.Hourly, r.Daily, r.Weekly, r.Monthly)
}

func formatPruneResult(p types.PruneResult) string {
	text := fmt.Sprintf("%s: %s deleted, %d kept", formatTime(p.Time), pluralize(p.Deleted, "object"), p.Kept)
	if p.RetentionLocked > 0 {
		text += fmt.Sprintf(", %d more kept by the store's retention", p.RetentionLocked)
	}
	switch {
	case p.DeleteForbidden:
		text += "; the storage backend does not allow the peers to delete: " +
			"prune with another identity ('spikectl snapshot prune --archive URL')"
	case p.Error != "":
		text += "; FAILED: " + p.Error
	}
	return text
}
