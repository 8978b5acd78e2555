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
	return &cli.Command{Name: "status", Usage: "show the whole cluster at a glance", Flags: []cli.Flag{
		&cli.BoolFlag{Name: "watch", Aliases: []string{"w"}, Usage: "look again and again, until interrupted; with --format json each look is one line"},
		&cli.DurationFlag{Name: "interval", Value: 2 * time.Second, Usage: "`DURATION` between two looks of --watch"},
		waitFlag("every peer serves"),
	}, Description: "Exit status 0: the cluster serves, or with --wait every peer does. 2: it does not.",
		Action: func(c *cli.Context) error {
			if c.Bool("watch") {
				return over(connectForever, watchStatus)(c)
			}
			return over(connectToWait, showStatus)(c)
		}}
}

func showStatus(c *cli.Context, dial dialer) error {
	if err := arguments(c, 0, 0); err != nil {
		return err
	}
	if c.IsSet("interval") {
		return usage("--interval goes with --watch")
	}
	if !c.IsSet("timeout") { // users who ask for the status do not want to wait long for an error
		if err := c.Set("timeout", statusPatience); err != nil {
			return err
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var status types.Status
	err = waited(ctx, c, func(ctx context.Context) (bool, error) {
		status, err = cl.Status(ctx)
		return err == nil && serves(status) && len(idle(status)) == 0, err
	})
	if err != nil {
		return err
	}
	if err := show(c, status, func(w io.Writer) { printStatus(w, status) }); err != nil {
		return err
	}
	if !serves(status) || c.IsSet("wait") && len(idle(status)) > 0 {
		return exitStatus(ExitRemote)
	}
	return nil
}

// serves reports whether the cluster answers requests for secrets.
func serves(s types.Status) bool { return whyNot(s) == "" }

// idle returns the peers that do not serve.
func idle(s types.Status) (ids []string) {
	for _, p := range s.Peers {
		if p.Sealed || !p.Reachable || p.Draining {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// statusPatience is enough to find the only one of several peers that answers.
const statusPatience = "10s"

// clusterState returns the state of the cluster in a few words.
func clusterState(s types.Status) string {
	if why := whyNot(s); why != "" {
		return why
	}
	switch idle := idle(s); {
	case len(idle) > 0:
		return "serving, but not " + strings.Join(idle, ", ")
	case slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.AuditFault != "" }):
		return "serving, with a fault in an audit log"
	}
	return "serving"
}

// whyNot says why the cluster answers no requests for secrets, or "" if it does.
func whyNot(s types.Status) string {
	removed := func(p types.PeerStatus) bool { return p.ID == s.AskedPeer && p.State == "removed" }
	switch {
	case slices.ContainsFunc(s.Peers, removed):
		return s.AskedPeer + " was removed from the cluster: stop it, or ask another"
	case s.ClusterID == "" && slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.State == "leader" }):
		return s.AskedPeer + " takes no part in it, and the reason stands below; ask another peer"
	case s.ClusterID == "":
		return "being formed: all peers must be up for that"
	case !s.Initialised && hasAlarm(s, "cluster-in-archive"):
		return "new and empty, and perhaps to be restored: see the alarm before any 'spikectl bootstrap'"
	case !s.Initialised:
		return "waiting for its root key: run 'spikectl bootstrap'"
	case s.Sealed:
		return "sealed by an operator"
	case s.Leader == "":
		return "without a leader: a majority of the peers must be up"
	case !leaderAnswers(s):
		return "about to elect a leader: " + s.Leader + " does not answer"
	case len(idle(s)) == len(s.Peers):
		return "sealed: no peer has its keys"
	}
	return ""
}

func hasAlarm(s types.Status, kind string) bool {
	return slices.ContainsFunc(s.Alarms, func(a types.Alarm) bool { return a.Kind == kind })
}

// archiveText says which changes the archive lacks, and so would be lost with all peers. It
// returns "" without an archive.
func archiveText(peers []types.PeerStatus) (text string) {
	for _, p := range peers {
		switch a := p.Archive; {
		case a == nil:
		case a.Rehearsal:
			return "REHEARSAL: this cluster never writes to it"
		case !a.Active:
			if text == "" {
				text = "nothing is shipped into it now; a leader begins once it has its keys"
			}
		default:
			text = "has everything"
			if a.BehindSeconds > 0 {
				text = fmt.Sprintf("lacks the last %.1f s", a.BehindSeconds)
			}
			if a.SupersededBy != 0 {
				text = fmt.Sprintf("SUPERSEDED: incarnation %d wrote to it; of this one it %s", a.SupersededBy, text)
			}
			if a.Snapshot > 0 {
				text += ", newest snapshot " + shortTime(a.SnapshotTime)
			}
			if a.Error != "" {
				text += "; FAILING: " + a.Error
			}
			for _, store := range a.Stores {
				if !store.Since.IsZero() {
					text += fmt.Sprintf("; %s lags since %s", store.Name, shortTime(store.Since))
				}
			}
			return text
		}
	}
	return text
}

// auditArchiveText names the peers with closed audit files that are not in the archive.
func auditArchiveText(peers []types.PeerStatus) (text string) {
	for _, p := range peers {
		if p.Archive == nil || p.Archive.Audit == nil {
			continue
		}
		a := p.Archive.Audit
		if a.Waiting > 0 {
			text += fmt.Sprintf("; %s of %s not archived", count(a.Waiting, "audit file"), p.ID)
		}
		if a.Error != "" {
			text += fmt.Sprintf("; AUDIT OF %s FAILING: %s", p.ID, a.Error)
		}
	}
	return text
}

// drillText says when the archive was last verified.
func drillText(s types.Status) string {
	text := ", never verified"
	if s.Verified != nil {
		text = ", last verified snapshot " + shortTime(s.Verified.Time)
	}
	if s.Drill != nil && !s.Drill.OK {
		text += "; LAST DRILL FAILED: " + s.Drill.Reason
	}
	for _, p := range s.Peers {
		if p.Archive != nil && p.Archive.Pruned != nil && p.Archive.Pruned.Forbidden {
			text += "; the store lets the peers delete nothing, so something else must delete old snapshots"
		}
	}
	return text
}

func printStatus(w io.Writer, s types.Status) {
	state := clusterState(s)
	if rehearsal.Is(s.Incarnation) {
		state += " (a rehearsal)"
	}
	fmt.Fprintf(w, "Cluster   %s, incarnation %d: %s\n", orDash(s.ClusterID), s.Incarnation, state)
	fmt.Fprintf(w, "Leader    %s, term %d; can lose %s\n", orDash(s.Leader), s.Term, count(s.Tolerance, "more peer"))
	known := ""
	if s.Outdated && s.ClusterID != "" {
		known = "not confirmed by a majority; " + s.AskedPeer + " had "
	}
	quotas := ""
	if s.Quotas > 0 {
		quotas = fmt.Sprintf(", %s, the fullest at %.0f %%", count(s.Quotas, "quota"), 100*s.FullestQuota)
	}
	fmt.Fprintf(w, "State     %s%s, %s, %s of %s%s\n", known, count(s.Secrets, "secret"), countAs(s.Policies, "policy", "policies"), bytesText(s.StateBytes), bytesText(s.StateLimit), quotas)
	fmt.Fprintf(w, "Keepers   %s, threshold %d\n", goodOf(s.Keepers), s.Threshold)
	if text := archiveText(s.Peers); text != "" {
		if !rehearsal.Is(s.Incarnation) { // its drills are those of the cluster that it was restored from
			text += drillText(s) + auditArchiveText(s.Peers)
		}
		fmt.Fprintf(w, "Archive   %s\n", text)
	}
	for _, a := range s.Alarms {
		since := ""
		if !a.Since.IsZero() {
			since = "since " + shortTime(a.Since) + ": "
		}
		fmt.Fprintf(w, "ALARM     %s%s\n", since, a.Detail)
	}
	fmt.Fprintf(w, "Version   %s; format level %d\n\n", versions(s.Peers), s.Level)

	rows := [][]string{{"PEER", "STATE", "SEALED", "TERM", "LAG", "AUDIT", "ALARM", "SVID UNTIL", "ADDRESS"}}
	for _, p := range s.Peers {
		if !p.Reachable {
			rows = append(rows, []string{p.ID, "unreachable", "-", "-", "-", "-", "-", "-", p.Address})
			continue
		}
		state, auditState := stateText(p.State, p.Draining), strconv.FormatUint(p.AuditCount, 10)
		if !p.Voter {
			state = stateText("learner", p.Draining)
			if p.State != "follower" {
				state = p.State + " (learner)"
			}
		}
		if p.AuditFault != "" {
			auditState = "FAULT"
		}
		rows = append(rows, []string{p.ID, state, yesNo(p.Sealed), strconv.FormatUint(p.Term, 10), lagText(p, s.Leader != ""), auditState, alarmsText(p), until(p.SVIDExpiry), p.Address})
	}
	table(w, rows...)
	fmt.Fprintln(w)
	rows = [][]string{{"KEEPER", "SHARE", "SET", "STATE", "LAST CONTACT"}}
	for _, k := range s.Keepers {
		rows = append(rows, keeperRow(k))
	}
	table(w, rows...)
	printTroubles(w, s)
}

// silent is the time since the last contact with the leader, in seconds, above which the table
// shows it. It is the default heartbeat.
const silent = 0.5

// lagText says how far p is behind the leader. It adds the time since the last contact if that
// is long.
func lagText(p types.PeerStatus, led bool) string {
	text := strconv.FormatUint(p.Lag, 10)
	if !led { // without a leader, the lag is unknown
		text = "?"
	}
	switch {
	case p.LastContact < 0:
		return text + ", never"
	case p.LastContact > silent:
		return fmt.Sprintf("%s, %.1fs", text, p.LastContact)
	}
	return text
}

func alarmsText(p types.PeerStatus) string {
	if len(p.Alarms) == 0 {
		return "-"
	}
	return strconv.Itoa(len(p.Alarms)) // the details are below the table
}

// versions returns the releases of the peers that answer. If there are several, it adds the
// peers of each.
func versions(peers []types.PeerStatus) string {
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

func stateText(state string, draining bool) string {
	if draining {
		return state + ", draining"
	}
	return state
}

// leaderless says how to get a leader again. It begins with the steps that lose no data.
func leaderless(s types.Status) string {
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
		return fmt.Sprintf("%d of %d voters answer, which is enough: they elect a leader within seconds, or cannot reach each other at their peer ports", up, voters)
	}
	return fmt.Sprintf("%d of %d voters answer, and %d must: start %s with the same settings and data directories as before, or mend the network between the peers. Nothing is lost by that.\n"+
		"Only when those disks are permanently lost: 'spikectl cluster recover' goes on from one peer, and discards what the others had acknowledged beyond it",
		up, voters, voters/2+1, strings.Join(down, ", "))
}

// printTroubles prints each problem once.
func printTroubles(w io.Writer, s types.Status) {
	if s.ClusterID != "" && s.Leader == "" && !slices.ContainsFunc(s.Peers, func(p types.PeerStatus) bool { return p.State == "removed" }) {
		fmt.Fprintf(w, "\nno leader: %s\n", leaderless(s))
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
			fmt.Fprintf(w, "\n%s, alarm %s since %s: %s\n", p.ID, a.Kind, shortTime(a.Since), a.Detail)
		}
		if p.AuditFault != "" {
			fmt.Fprintf(w, "\n%s, audit log: %s\n", p.ID, p.AuditFault)
		}
		if p.Damaged > 0 {
			fmt.Fprintf(w, "\n%s cannot decrypt %s\n", p.ID, count(p.Damaged, "record"))
		}
	}
	for _, k := range s.Keepers {
		if k.Health != "good" && k.Health != "held" && k.Health != "empty" && k.Detail != "" && s.Initialised { // these states need no details
			fmt.Fprintf(w, "\n%s: %s\n", k.Name, k.Detail)
		}
	}
}

// until formats a time within the next 24 hours without its date.
func until(t time.Time) string {
	if time.Until(t) > 24*time.Hour {
		return shortTime(t)
	}
	return t.UTC().Format("15:04:05Z")
}

func leaderAnswers(s types.Status) bool {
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

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func count(n int, noun string) string { return countAs(n, noun, noun+"s") }

func countAs(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return strconv.Itoa(n) + " " + many
}
