package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// liveRestoreFlags returns the flags of 'snapshot restore' for --live.
func liveRestoreFlags() []cli.Flag {
	return []cli.Flag{
		&cli.BoolFlag{
			Name: "live",
			Usage: "restore into the running cluster, from the archive that its peers are configured with (role " +
				"superuser)",
		},
		&cli.StringFlag{Name: "confirm", Usage: "with --live: `CODE` of the restore plan to execute"},
		&cli.StringFlag{Name: "path", Usage: "with --live: restore only the secret at `PATH`, as a new version"},
		&cli.StringFlag{Name: "prefix", Usage: "with --live: restore only the secrets whose paths begin with `PREFIX`"},
	}
}

const restoreDescription = "" +
	`Without --live, it verifies the whole archive and creates the data directory of the first peer of a
new cluster. It requires --archive, --data-dir, --id, --peer-address and shares, but no running cluster.
The cluster keeps its ID and gets a higher incarnation number. Afterwards:
  1. Start the peer with only itself in --peers.
  2. Unseal it with the same shares ('operator restore').
  3. Add the other peers ('cluster join', 'cluster promote'). For new Keepers, run 'spikectl key rekey'.
With --rehearsal, the new cluster and all peers that join it never write to an archive.

With --live, it rolls the secrets and policies of a running cluster back to an earlier state (--at,
--incarnation). The first call changes nothing: it verifies the archive, shows the changes, and prints a
code. A second call with --confirm CODE applies them atomically on all peers. If that call is interrupted,
repeat it with the same code; the restore is applied only once.
With --path or --prefix in both calls, only those secrets get their archived values, as new versions. That
code is refused once one of them has changed. After an interruption, make a new plan for the remaining ones.`

// parseAtFlag reads --at: an index or a time.
func parseAtFlag(c *cli.Context) (index uint64, when time.Time, err error) {
	at := c.String("at")
	if at == "" {
		return 0, when, nil
	}
	if index, err = strconv.ParseUint(at, 10, 64); err == nil {
		return index, when, nil
	}
	if when, err = time.Parse(time.RFC3339, at); err != nil {
		return 0, when, usageErrorf("--at: %q is neither an index nor a time like 2026-01-31T15:04:05Z", at)
	}
	return 0, when, nil
}

// restoreAction runs one of the two kinds of restore.
func restoreAction(c *cli.Context) error {
	if c.Bool("live") {
		for _, name := range []string{
			"archive", "cluster", "share", "identity", "data-dir", "audit-dir", "id", "peer-address", "rehearsal",
		} {
			if c.IsSet(name) && !isSetOnlyByEnv(c, name) {
				return usageErrorf(
					"--%s cannot be combined with --live: the peers read their own archive, with their own keys", name)
			}
		}
		return withConnection(connectWithoutTimeout, restoreLive)(c)
	}
	for _, name := range []string{"confirm", "path", "prefix"} {
		if c.IsSet(name) {
			return usageErrorf("--%s requires --live", name)
		}
	}
	for _, name := range []string{"archive", "data-dir", "id", "peer-address"} {
		if c.String(name) == "" {
			return usageErrorf("--%s is missing; see %s --help (a running cluster: --live)", name, c.Command.HelpName)
		}
	}
	return restoreArchive(c)
}

// isSetOnlyByEnv reports whether a flag is set only by an environment variable.
func isSetOnlyByEnv(c *cli.Context, name string) bool {
	for _, given := range c.FlagNames() {
		if given == name {
			return false
		}
	}
	return true
}

func restoreLive(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	q := types.RestoreArchiveRequest{Incarnation: c.Uint64("incarnation"), Confirm: c.String("confirm")}
	var err error
	if q.Index, q.Time, err = parseAtFlag(c); err != nil {
		return err
	}
	if c.IsSet("path") || c.IsSet("prefix") {
		q.Only = &types.SecretSelection{Path: c.String("path"), Prefix: c.String("prefix")}
		if c.IsSet("path") && c.IsSet("prefix") {
			return usageErrorf("specify either --path or --prefix")
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	plan, err := cl.RestoreArchive(ctx, q, func(l types.RestoreProgress) { showRestoreProgress(c, l) })
	if err != nil {
		return markIfInterrupted(ctx, withRoleHint(err, "superuser"))
	}
	return printResult(c, plan, func(w io.Writer) {
		if plan.Only != nil {
			printPartialRestore(w, c.App.ErrWriter, plan)
			return
		}
		printRestorePlan(w, plan)
		if plan.RestoredAtIndex == 0 {
			fmt.Fprintf(c.App.ErrWriter,
				"nothing was changed. To restore: 'spikectl snapshot restore --live --confirm %s'\n", plan.Code)
		} else {
			fmt.Fprintf(c.App.ErrWriter,
				"restored at index %d; records under older keys are now being re-encrypted ('spikectl key status')\n",
				plan.RestoredAtIndex)
		}
	})
}

// markIfInterrupted marks the error of a restore that the user interrupted, unless its outcome is
// unknown.
func markIfInterrupted(ctx context.Context, err error) error {
	if ctx.Err() != nil && !errors.Is(err, context.Canceled) && secret.CodeOf(err) != secret.CodeOutcomeUnknown {
		return fmt.Errorf("%w: %w", context.Canceled, err)
	}
	return err
}

func showRestoreProgress(c *cli.Context, l types.RestoreProgress) {
	labels := map[string]string{
		"reading": "reading objects",
		"staging": "staging records",
		"writing": "writing secrets",
	}
	if label, ok := labels[l.Step]; ok {
		progressBar(c).Set(label, int64(l.Done), int64(l.Total))
	}
}

func printRestorePlan(w io.Writer, p types.RestorePlan) {
	if p.Snapshot == "" { // already restored by an earlier run, so the archive was not read again
		fmt.Fprintf(w, "the state of index %d of incarnation %d is restored\n", p.Index, p.Incarnation)
		return
	}
	stored := ""
	if p.ArchivedAt != nil {
		stored = ", stored " + formatTime(*p.ArchivedAt)
	}
	fmt.Fprintf(w, "back to index %d of incarnation %d%s\n", p.Index, p.Incarnation, stored)
	fmt.Fprintf(w, "  from %s and %s after it\n", p.Snapshot, pluralizeAs(p.Entries, "entry", "entries"))
	fmt.Fprintf(w, "  %s with %s, %s; each decrypted\n",
		pluralize(p.Secrets, "secret"), pluralize(p.Versions, "version"), pluralizeAs(p.Policies, "policy", "policies"))
	fmt.Fprintf(w, "  data hash %s\n", p.DataHash)
	newest := ""
	if p.NewestLiveChange != nil {
		newest = ", the newest change of " + formatTime(*p.NewestLiveChange)
	}
	fmt.Fprintf(w, "replaces the state at index %d%s: %s, %s\n",
		p.LiveIndex, newest, pluralize(p.LiveSecrets, "secret"), pluralizeAs(p.LivePolicies, "policy", "policies"))
	changes := func(what string, r types.RecordChanges, names types.RecordNames) {
		fmt.Fprintf(w, "  %s: %d appear, %d vanish, %d change\n", what, r.Added, r.Removed, r.Changed)
		printRestoreChanges(w, r, names)
	}
	changes("secrets", p.SecretChanges, p.SecretNames)
	changes("policies", p.PolicyChanges, p.PolicyNames)
	if p.RestoredAtIndex == 0 {
		fmt.Fprintf(w, "all changes after index %d are rolled back; they remain in the archive\n", p.Index)
		fmt.Fprintf(w, "code %s\n", p.Code)
	}
}

// printRestoreChanges lists the records that a restore removes, brings back and changes.
func printRestoreChanges(w io.Writer, counts types.RecordChanges, names types.RecordNames) {
	list := func(verb string, names []string, total uint64) {
		for _, name := range names {
			fmt.Fprintf(w, "    %-8s  %s\n", verb, name)
		}
		if more := total - uint64(len(names)); more > 0 {
			fmt.Fprintf(w, "    %-8s  … and %d more\n", verb, more)
		}
	}
	list("vanishes", names.Removed, counts.Removed)
	list("returns", names.Added, counts.Added)
	list("changes", names.Changed, counts.Changed)
}

// printPartialRestore prints the plan or the result of a restore of selected secrets.
func printPartialRestore(w, notes io.Writer, p types.RestorePlan) {
	fmt.Fprintf(w, "values of index %d of incarnation %d, stored %s\n",
		p.Index, p.Incarnation, formatTime(*p.ArchivedAt))
	fmt.Fprintf(w, "  secrets: %d return, %d change, %d have that value already, %d left out as deleted\n",
		p.SecretChanges.Added, p.SecretChanges.Changed, p.UnchangedSecrets, p.Deleted)
	printRestoreChanges(w, p.SecretChanges, p.SecretNames)
	if written := p.SecretChanges.Added + p.SecretChanges.Changed; p.RestoredAtIndex != 0 {
		fmt.Fprintf(notes, "restored: %s written\n", pluralize(int(written), "new version"))
		return
	}
	fmt.Fprintln(w, "each value becomes a new version; older versions and metadata do not come back")
	fmt.Fprintf(w, "code %s\n", p.Code)
	fmt.Fprintf(notes, "nothing was changed. To restore, run the same command with --confirm %s\n", p.Code)
}
