package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

func statusCommand() *cli.Command {
	return &cli.Command{
		Name:  "status",
		Usage: "show the whole cluster at a glance",
		Flags: []cli.Flag{
			&cli.BoolFlag{
				Name:    "watch",
				Aliases: []string{"w"},
				Usage:   "refresh the status until interrupted; with --format json each update is one line",
			},
			&cli.DurationFlag{
				Name:  "interval",
				Value: 2 * time.Second,
				Usage: "`DURATION` between two updates of --watch",
			},
			waitFlag("every peer is ready"),
		},
		Description: "Exit status 0: the cluster serves, or with --wait every peer does. 2: it does not.",
		Action: func(c *cli.Context) error {
			if c.Bool("watch") {
				return withConnection(connectWithoutTimeout, watchStatus)(c)
			}
			return withConnection(connectForWaitFlag, showStatus)(c)
		},
	}
}

func showStatus(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	if c.IsSet("interval") {
		return usageErrorf("--interval requires --watch")
	}
	if !c.IsSet("timeout") { // users who ask for the status do not want to wait long for an error
		if err := c.Set("timeout", statusTimeout); err != nil {
			return err
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var status types.Status
	err = retryUntilDone(ctx, c, func(ctx context.Context) (bool, error) {
		status, err = cl.Status(ctx)
		return err == nil && isServing(status) && len(nonServingPeers(status)) == 0, err
	})
	if err != nil {
		return err
	}
	if err := printResult(c, status, func(w io.Writer) { printStatus(w, status) }); err != nil {
		return err
	}
	if !isServing(status) || c.IsSet("wait") && len(nonServingPeers(status)) > 0 {
		return exitStatusError(ExitRemoteError)
	}
	return nil
}

// isServing reports whether the cluster answers requests for secrets.
func isServing(s types.Status) bool { return notServingReason(s) == "" }

// nonServingPeers returns the peers that do not serve.
func nonServingPeers(s types.Status) (ids []string) {
	for _, p := range s.Peers {
		if p.Sealed || !p.Reachable || p.Draining {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// statusTimeout is enough to find the only one of several peers that answers.
const statusTimeout = "10s"

// clusterState returns the state of the cluster in a few words.
func clusterState(s types.Status) string {
	if why := notServingReason(s); why != "" {
		return why
	}
	switch idle := nonServingPeers(s); {
	case len(idle) > 0:
		return "serving, but not " + strings.Join(idle, ", ")
	case slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.AuditFault != "" }):
		return "serving, with a fault in an audit log"
	}
	return "serving"
}

// notServingReason says why the cluster answers no requests for secrets, or "" if it does.
func notServingReason(s types.Status) string {
	removed := func(p types.PeerStatus) bool { return p.ID == s.RespondingPeer && p.State == "removed" }
	switch {
	case slices.ContainsFunc(s.Peers, removed):
		return s.RespondingPeer + " was removed from the cluster: stop it, or query another peer"
	case s.ClusterID == "" &&
		slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.State == "leader" }):
		return s.RespondingPeer + " is not part of the cluster, for the reason shown below; query another peer"
	case s.ClusterID == "":
		return "being formed: all initial peers must be up"
	case !s.Initialized && hasAlarm(s, "cluster-in-archive"):
		return "new and empty, and may need a restore: read the alarm before running 'spikectl bootstrap'"
	case !s.Initialized:
		return "waiting for its root key: run 'spikectl bootstrap'"
	case s.Sealed:
		return "sealed by an operator"
	case s.Leader == "":
		return "without a leader: a majority of the peers must be up"
	case !isLeaderReachable(s):
		return "about to elect a leader: " + s.Leader + " does not answer"
	case len(nonServingPeers(s)) == len(s.Peers):
		return "sealed: no peer has its keys"
	}
	return ""
}

func hasAlarm(s types.Status, kind string) bool {
	return slices.ContainsFunc(s.Alarms, func(a types.Alarm) bool { return a.Kind == kind })
}

// formatArchiveStatus says which changes the archive lacks, and so would be lost with all peers. It
// returns "" without an archive.
func formatArchiveStatus(peers []types.PeerStatus) (text string) {
	for _, p := range peers {
		switch a := p.Archive; {
		case a == nil:
		case a.Rehearsal:
			return "REHEARSAL: this cluster never writes to it"
		case !a.IsShipping:
			if text == "" {
				text = "not being written; the leader starts archiving once it is unsealed"
			}
		default:
			text = "has everything"
			if a.LagSeconds > 0 {
				text = fmt.Sprintf("lacks the last %.1f s", a.LagSeconds)
			}
			if a.SupersededByIncarnation != 0 {
				text = fmt.Sprintf("SUPERSEDED: incarnation %d wrote to the archive; of this incarnation it %s",
					a.SupersededByIncarnation, text)
			}
			if a.SnapshotIndex > 0 {
				text += ", newest snapshot " + formatTime(a.SnapshotTime)
			}
			if a.Error != "" {
				text += "; FAILING: " + a.Error
			}
			for _, store := range a.Backends {
				if !store.LaggingSince.IsZero() {
					text += fmt.Sprintf("; %s lags since %s", store.Name, formatTime(store.LaggingSince))
				}
			}
			return text
		}
	}
	return text
}

// formatAuditArchiveStatus names the peers with closed audit files that are not in the archive.
func formatAuditArchiveStatus(peers []types.PeerStatus) (text string) {
	for _, p := range peers {
		if p.Archive == nil || p.Archive.Audit == nil {
			continue
		}
		a := p.Archive.Audit
		if a.PendingFiles > 0 {
			text += fmt.Sprintf("; %s of %s not archived", pluralize(a.PendingFiles, "audit file"), p.ID)
		}
		if a.Error != "" {
			text += fmt.Sprintf("; AUDIT OF %s FAILING: %s", p.ID, a.Error)
		}
	}
	return text
}

// formatRestoreDrillStatus says when the archive was last verified.
func formatRestoreDrillStatus(s types.Status) string {
	text := ", never verified"
	if s.LastSuccessfulDrill != nil {
		text = ", last verified snapshot " + formatTime(s.LastSuccessfulDrill.Time)
	}
	if s.LastDrill != nil && !s.LastDrill.OK {
		text += "; LAST DRILL FAILED: " + s.LastDrill.Reason
	}
	for _, p := range s.Peers {
		if p.Archive != nil && p.Archive.LastPrune != nil && p.Archive.LastPrune.DeleteForbidden {
			text += "; the storage backend does not allow the peers to delete, so something else must delete old " +
				"snapshots"
		}
	}
	return text
}

func printStatus(w io.Writer, s types.Status) {
	state := clusterState(s)
	if rehearsal.IsIncarnation(s.Incarnation) {
		state += " (a rehearsal)"
	}
	fmt.Fprintf(w, "Cluster   %s, incarnation %d: %s\n", orDash(s.ClusterID), s.Incarnation, state)
	fmt.Fprintf(w, "Leader    %s, term %d; can lose %s\n",
		orDash(s.Leader), s.Term, pluralize(s.FailureTolerance, "more peer"))
	known := ""
	if s.Stale && s.ClusterID != "" {
		known = "not confirmed by a majority; " + s.RespondingPeer + " had "
	}
	quotas := ""
	if s.Quotas > 0 {
		quotas = fmt.Sprintf(", %s, the fullest at %.0f %%", pluralize(s.Quotas, "quota"), 100*s.FullestQuotaFraction)
	}
	fmt.Fprintf(w, "State     %s%s, %s, %s of %s%s\n", known, pluralize(s.Secrets, "secret"),
		pluralizeAs(s.Policies, "policy", "policies"), formatBytes(s.StateBytes), formatBytes(s.StateLimitBytes),
		quotas)
	fmt.Fprintf(w, "Keepers   %s, threshold %d\n", formatKeeperHealth(s.Keepers), s.Threshold)
	if text := formatArchiveStatus(s.Peers); text != "" {
		if !rehearsal.IsIncarnation(s.Incarnation) { // its drills are those of the cluster that it was restored from
			text += formatRestoreDrillStatus(s) + formatAuditArchiveStatus(s.Peers)
		}
		fmt.Fprintf(w, "Archive   %s\n", text)
	}
	for _, a := range s.Alarms {
		since := ""
		if !a.Since.IsZero() {
			since = "since " + formatTime(a.Since) + ": "
		}
		fmt.Fprintf(w, "ALARM     %s%s\n", since, a.Detail)
	}
	fmt.Fprintf(w, "Version   %s; format level %d\n\n", formatPeerVersions(s.Peers), s.FormatLevel)

	rows := [][]string{{"PEER", "STATE", "SEALED", "TERM", "LAG", "AUDIT", "ALARM", "SVID UNTIL", "ADDRESS"}}
	for _, p := range s.Peers {
		if !p.Reachable {
			rows = append(rows, []string{p.ID, "unreachable", "-", "-", "-", "-", "-", "-", p.Address})
			continue
		}
		state, auditState := formatPeerState(p.State, p.Draining), strconv.FormatUint(p.AuditRecordCount, 10)
		if !p.Voter {
			state = formatPeerState("learner", p.Draining)
			if p.State != "follower" {
				state = p.State + " (learner)"
			}
		}
		if p.AuditFault != "" {
			auditState = "FAULT"
		}
		rows = append(rows, []string{
			p.ID, state, formatYesNo(p.Sealed), strconv.FormatUint(p.Term, 10), formatReplicationLag(p, s.Leader != ""),
			auditState, formatAlarmCount(p), formatExpiry(p.SVIDExpiry), p.Address,
		})
	}
	printTable(w, rows...)
	fmt.Fprintln(w)
	rows = [][]string{{"KEEPER", "SHARE", "SET", "STATE", "LAST CONTACT"}}
	for _, k := range s.Keepers {
		rows = append(rows, keeperRow(k))
	}
	printTable(w, rows...)
	printProblems(w, s)
}

// staleLeaderContactSeconds is the time since the last contact with the leader, in seconds, above which the table
// shows it. It is the default heartbeat.
const staleLeaderContactSeconds = 0.5

// formatReplicationLag says how far p is behind the leader. It adds the time since the last contact if that
// is long.
func formatReplicationLag(p types.PeerStatus, hasLeader bool) string {
	text := strconv.FormatUint(p.Lag, 10)
	if !hasLeader { // without a leader, the lag is unknown
		text = "?"
	}
	switch {
	case p.SecondsSinceLeaderContact < 0:
		return text + ", never"
	case p.SecondsSinceLeaderContact > staleLeaderContactSeconds:
		return fmt.Sprintf("%s, %.1fs", text, p.SecondsSinceLeaderContact)
	}
	return text
}

func formatAlarmCount(p types.PeerStatus) string {
	if len(p.Alarms) == 0 {
		return "-"
	}
	return strconv.Itoa(len(p.Alarms)) // the details are below the table
}

// formatPeerVersions returns the releases of the peers that answer. If there are several, it adds the
// peers of each.
func formatPeerVersions(peers []types.PeerStatus) string {
	var list []string
	who := map[string][]string{}
	for _, p := range peers {
		if !p.Reachable {
			continue
		}
		if who[p.Version] == nil {
			list = append(list, p.Version)
		}
		who[p.Version] = append(who[p.Version], p.ID)
	}
	if len(list) > 1 {
		for i, v := range list {
			list[i] = v + " (" + strings.Join(who[v], ", ") + ")"
		}
	}
	return orDash(strings.Join(list, ", "))
}

func formatPeerState(state string, draining bool) string {
	if draining {
		return state + ", draining"
	}
	return state
}

// noLeaderAdvice says how to get a leader again. It begins with the steps that lose no data.
func noLeaderAdvice(s types.Status) string {
	voters, up := 0, 0
	var down []string
	for _, p := range s.Peers {
		switch {
		case !p.Voter:
		case p.Reachable:
			voters, up = voters+1, up+1
		default:
			voters, down = voters+1, append(down, p.ID)
		}
	}
	if up >= voters/2+1 {
		return fmt.Sprintf("%d of %d voters respond, which is a quorum: "+
			"a leader is elected within seconds, unless they cannot reach each other's peer ports", up, voters)
	}
	return fmt.Sprintf("%d of %d voters respond, and %d are needed: start %s with the same settings and data "+
		"directories as before, or repair the network between the peers. This loses no data.\n"+
		"Only if those disks are permanently lost: 'spikectl cluster recover' rebuilds the cluster from one peer, "+
		"and discards newer writes that the others acknowledged",
		up, voters, voters/2+1, strings.Join(down, ", "))
}

// printProblems prints each problem once.
func printProblems(w io.Writer, s types.Status) {
	if s.ClusterID != "" && s.Leader == "" &&
		!slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.State == "removed" }) {
		fmt.Fprintf(w, "\nno leader: %s\n", noLeaderAdvice(s))
	}
	var reasons []string
	peers := map[string][]string{}
	for _, p := range s.Peers {
		if p.Reachable && p.Sealed && p.Reason != "" {
			if peers[p.Reason] == nil {
				reasons = append(reasons, p.Reason)
			}
			peers[p.Reason] = append(peers[p.Reason], p.ID)
		}
	}
	for _, reason := range reasons {
		fmt.Fprintf(w, "\nsealed: %s: %s\n", strings.Join(peers[reason], ", "), reason)
	}
	for _, p := range s.Peers {
		for _, a := range p.Alarms {
			fmt.Fprintf(w, "\n%s, alarm %s since %s: %s\n", p.ID, a.Kind, formatTime(a.Since), a.Detail)
		}
		if p.AuditFault != "" {
			fmt.Fprintf(w, "\n%s, audit log: %s\n", p.ID, p.AuditFault)
		}
		if p.DamagedRecords > 0 {
			fmt.Fprintf(w, "\n%s cannot decrypt %s\n", p.ID, pluralize(p.DamagedRecords, "record"))
		}
	}
	for _, k := range s.Keepers {
		// these states need no details
		if k.Health != "good" && k.Health != "held" && k.Health != "empty" && k.Detail != "" && s.Initialized {
			fmt.Fprintf(w, "\n%s: %s\n", k.Name, k.Detail)
		}
	}
}

// formatExpiry formats a time within the next 24 hours without its date.
func formatExpiry(t time.Time) string {
	if time.Until(t) > 24*time.Hour {
		return formatTime(t)
	}
	return t.UTC().Format("15:04:05Z")
}

func isLeaderReachable(s types.Status) bool {
	for _, p := range s.Peers {
		if p.ID == s.Leader {
			return p.Reachable
		}
	}
	return false
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

func formatYesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func pluralize(n int, noun string) string { return pluralizeAs(n, noun, noun+"s") }

func pluralizeAs(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return strconv.Itoa(n) + " " + many
}
