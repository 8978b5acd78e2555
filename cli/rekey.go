package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// minRekeyTimeout is the least time limit for a rekey, which waits for Keepers. --timeout may
// extend it.
const minRekeyTimeout = time.Minute

func rekeyCommand() *cli.Command {
	return &cli.Command{
		Name:  "rekey",
		Usage: "replace the root key, and distribute new shares to the Keepers (role superuser)",
		Description: "A rekey does not block requests. The old shares unseal the cluster until it is committed, and " +
			"the new ones afterwards.\n" +
			"Keepers are added or removed by name, once every peer has them in --keepers. " +
			"Earlier recovery shares no\n" +
			"longer open the cluster afterwards: export new ones. Keep the earlier ones until the archive has the\n" +
			"new keyring. If it is interrupted, run the same command again, or --cancel.",
		Flags: []cli.Flag{
			&cli.IntFlag{Name: "shares", DefaultText: "the number of Keepers", Usage: "`NUMBER` of shares"},
			&cli.IntFlag{
				Name:        "threshold",
				DefaultText: "more than half",
				Usage:       "`NUMBER` of shares needed to unseal",
			},
			&cli.StringSliceFlag{
				Name:        "keepers",
				DefaultText: "all that the peer knows",
				Usage:       "`NAMES` of the Keepers that get a share, separated by commas",
			},
			&cli.BoolFlag{
				Name:  "allow-single-share",
				Usage: "permit a threshold of 1, so that each Keeper holds the whole root key",
			},
			&cli.BoolFlag{
				Name: "force",
				Usage: "continue even if a member is unreachable; that member stays sealed if it does not know the " +
					"new Keepers",
			},
			&cli.BoolFlag{Name: "wait", Usage: "wait until every record is re-encrypted"},
			&cli.StringFlag{
				Name: "id",
				Usage: "`ID` of an earlier rekey with an unknown outcome, to resume it without repeating " +
					"completed steps",
			},
			&cli.BoolFlag{Name: "cancel", Usage: "cancel a rekey that was started but not committed"},
		},
		Action: withConnection(connectWithoutTimeout, rekey),
	}
}

func rekey(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	if err := checkRekeyFlags(c); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	say := func(format string, args ...any) { fmt.Fprintf(c.App.ErrWriter, format+"\n", args...) }
	within, cancel := context.WithTimeout(ctx, max(minRekeyTimeout, c.Duration("timeout")))
	defer cancel()
	if c.Bool("cancel") {
		set, err := cl.CancelRekey(within)
		if err != nil {
			return withRoleHint(err, "superuser")
		}
		return printResult(c, map[string]string{"cancelled": set}, func(io.Writer) {
			if set == "" {
				say("no rekey is pending")
				return
			}
			say("the pending share set %.8s was discarded; the root key is unchanged", set)
		})
	}
	q := types.RekeyRequest{
		ID:               c.String("id"),
		Shares:           c.Int("shares"),
		Threshold:        c.Int("threshold"),
		Keepers:          splitCommaList(c.StringSlice("keepers")),
		AllowSingleShare: c.Bool("allow-single-share"),
		Force:            c.Bool("force"),
	}
	if q.ID == "" {
		q.ID = types.NewID()
	}
	say("creating a new root key and distributing its shares to the Keepers …")
	heard := startSlowResponseWarning(c)
	err = cl.Rekey(within, q)
	heard()
	if secret.CodeOf(err) == secret.CodeOutcomeUnknown {
		return hintedError{err, "run the same command again, with --id " + q.ID}
	}
	if err != nil {
		return withRoleHint(err, "superuser")
	}
	say("rekey committed: the older recovery shares no longer unseal the cluster. ALARM until new ones are exported: " +
		"'spikectl operator recover --recipients-file FILE' (role recover)")
	if text := awaitArchivedKeyring(ctx, cl); text != "" {
		say("%s", text)
	}
	keys, err := awaitReencryption(ctx, cl, c.Bool("wait"), say)
	if err != nil {
		return hintedError{
			err, "the rekey is committed, and re-encryption continues in the background; see 'spikectl key status'",
		}
	}
	if keys.ShareSet != nil { // the defaults may have changed the numbers
		say("share set: %s", describeShareSet(keys.ShareSet))
	}
	return printResult(c, map[string]any{
		"rekeyed":  true,
		"id":       q.ID,
		"shareSet": keys.ShareSet,
		"stale":    keys.RecordsToReencrypt,
	}, func(io.Writer) {})
}

// keyringArchivalTimeout bounds the wait for the archive after a rekey. A healthy archive needs about a second.
const keyringArchivalTimeout = 10 * time.Second

// awaitArchivedKeyring waits until the archive has the log up to a committed rekey, and so its keyring.
// It returns a text that says which recovery shares open the archive, or "" if there is no archive.
func awaitArchivedKeyring(ctx context.Context, cl *client.Client) string {
	ctx, cancel := context.WithTimeout(ctx, keyringArchivalTimeout)
	defer cancel()
	var rekeyed uint64 // an index at or after the commit of the rekey; 0 while unknown
	for failing := false; !failing; failing = failing || !wait.Sleep(ctx, 200*time.Millisecond) {
		status, err := cl.Status(ctx)
		if err != nil || status.Stale {
			continue
		}
		archived := func(p types.PeerStatus) bool { return p.Archive != nil && !p.Archive.Rehearsal }
		if !slices.ContainsFunc(status.Peers, archived) {
			return ""
		}
		if rekeyed == 0 {
			for _, p := range status.Peers {
				rekeyed = max(rekeyed, p.AppliedIndex)
			}
		}
		for _, p := range status.Peers {
			if a := p.Archive; a != nil && a.IsShipping {
				if a.ShippedIndex >= rekeyed {
					return "the archive has the new keyring, so the new shares open it. " +
						"The older shares still open what was archived before, and copies of it"
				}
				failing = a.Error != ""
			}
		}
	}
	return "WARNING: the archive is not known to have the new keyring. Until it has, only the older recovery shares " +
		"open it: keep them until 'spikectl status' says that the archive has everything"
}

// checkRekeyFlags refuses flags that would be misunderstood. A number of 0, from an unset variable,
// would mean the default. Other flags have no effect with --cancel.
func checkRekeyFlags(c *cli.Context) error {
	for _, name := range []string{"shares", "threshold"} {
		if c.IsSet(name) && c.Int(name) < 1 {
			return usageErrorf("--%s %d: must be at least 1, or be omitted", name, c.Int(name))
		}
	}
	if !c.Bool("cancel") {
		return nil
	}
	for _, name := range []string{"shares", "threshold", "keepers", "allow-single-share", "force", "wait", "id"} {
		if c.IsSet(name) {
			return usageErrorf("--cancel cannot be combined with --%s", name)
		}
	}
	return nil
}

// awaitReencryption reports the work that continues after a rekey. The peers take the new root key,
// keys of the previous one are rotated, and records are re-encrypted. If all is false, it asks
// only once.
func awaitReencryption(
	ctx context.Context, cl *client.Client, waitUntilDone bool, logf func(string, ...any),
) (types.KeysResponse, error) {
	said, peers := "", 0
	for {
		keys, err := cl.Keys(ctx)
		if err != nil || !waitUntilDone {
			return keys, err
		}
		now := ""
		switch {
		case keys.HasKeysFromOldRoot:
			if peers, err = countPeersOnShareSet(ctx, cl, keys.ShareSet); err != nil {
				return keys, err
			}
			now = fmt.Sprintf("%s with the new root key; then the previous keys are rotated", pluralize(peers, "peer"))
		case keys.RecordsToReencrypt > 0:
			now = fmt.Sprintf("re-encrypting: %d of %s left",
				keys.RecordsToReencrypt, pluralize(keys.Records, "record"))
		default:
			logf("done: every record is encrypted under keys of the new root key")
			return keys, nil
		}
		if now != said {
			said = now
			logf("%s", now)
		}
		if !wait.Sleep(ctx, 500*time.Millisecond) {
			return keys, ctx.Err()
		}
	}
}

// countPeersOnShareSet returns the number of peers that use the root key of a share set.
func countPeersOnShareSet(ctx context.Context, cl *client.Client, set *types.ShareSet) (n int, err error) {
	status, err := cl.Status(ctx)
	for _, p := range status.Peers {
		if set != nil && p.ShareSet == set.ID {
			n++
		}
	}
	return n, err
}

// describeShareSet returns a line about a share set, for 'key status'.
func describeShareSet(s *types.ShareSet) string {
	var names []string
	for _, name := range s.Keepers {
		if name != "" {
			names = append(names, name)
		}
	}
	return fmt.Sprintf("%.8s, %d of %s unseal, at %s",
		s.ID, s.Threshold, pluralize(s.Shares, "share"), strings.Join(names, ", "))
}
