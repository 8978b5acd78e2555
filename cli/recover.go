package cli

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/user"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/strictjson"
)

// offlineCommands returns the commands of 'spikectl cluster' for the data directory of a
// stopped peer.
func offlineCommands() []*cli.Command {
	dir := &cli.StringFlag{
		Name:    "data-dir",
		EnvVars: []string{"SPIKE_DATA_DIR", "SPIKE_NEXUS_DATA_DIR"},
		Usage:   "data `DIRECTORY` of the stopped peer",
	}
	auditDir := &cli.StringFlag{
		Name:    "audit-dir",
		EnvVars: []string{"SPIKE_NEXUS_AUDIT_DIR"},
		Usage:   "the peer's audit `DIRECTORY` (default: audit in the data directory)",
	}
	return []*cli.Command{
		{
			Name:   "inspect",
			Usage:  "show what a stopped peer's data directory holds",
			Flags:  []cli.Flag{dir},
			Action: inspectDataDir,
		},
		{
			Name:  "recover",
			Usage: "rebuild the cluster from one stopped peer, after a majority lost its disks",
			Flags: []cli.Flag{
				dir, auditDir,
				&cli.StringFlag{Name: "peers", Usage: "all surviving peers, including this one: `ID=HOST:PORT,…`"},
				&cli.StringSliceFlag{
					Name: "report",
					Usage: "`FILE` with the output of 'spikectl cluster inspect --format json' for another stopped " +
						"survivor",
				},
				&cli.BoolFlag{Name: "dry-run", Usage: "show what would be done, without changing anything"},
				&cli.BoolFlag{
					Name: "mistaken-recovery",
					Usage: "recover even if another recovered peer has superseded this one; " +
						"writes acknowledged by that peer since then are lost",
				},
				&cli.BoolFlag{
					Name:  "force",
					Usage: "recover even if another survivor has newer data or is unreachable; its newer data is lost",
				},
				yesFlag(),
			},
			Description: "The peer becomes the only voter of the cluster, under a new incarnation, with everything " +
				"that is in its\n" +
				"log; later writes that the lost peers acknowledged are gone. Choose the most up-to-date survivor. " +
				"The state of each\n" +
				"other peer in --peers must be known, from --report or from its API (--address), and none\n" +
				"may have newer data. Afterwards start this peer and add the others again: " +
				"move raft/ out of each data\n" +
				"directory and leave audit/ there, then 'spikectl cluster join ID HOST:PORT' and promote. " +
				"A peer that restarts with its old data exits.\n" +
				"If the command is interrupted, run it again with the same arguments.",
			Action: recoverFromDataDir,
		},
	}
}

// dataDirReport is the document of 'cluster inspect', and the format of the files for --report.
type dataDirReport struct {
	ID          string              `json:"id"`
	ClusterID   string              `json:"clusterId"`
	Incarnation uint64              `json:"incarnation"`
	LastTerm    uint64              `json:"lastTerm"`
	LastIndex   uint64              `json:"lastIndex"`
	Members     []dataDirRaftMember `json:"members"`
	Recovering  bool                `json:"recovering"`
	// SupersededByIncarnation is the incarnation of a recovered cluster that has stopped this peer.
	SupersededByIncarnation uint64 `json:"supersededBy,omitempty"`
}

type dataDirRaftMember struct {
	ID      string `json:"id"`
	Address string `json:"address"`
	Voter   bool   `json:"voter"`
}

func newDataDirReport(r cluster.DataDirReport) dataDirReport {
	d := dataDirReport{
		r.ID, hex.EncodeToString(r.ClusterID[:]), r.Incarnation, r.LastTerm, r.LastIndex,
		[]dataDirRaftMember{},
		r.Recovering, r.SupersededByIncarnation,
	}
	for _, m := range r.Members {
		d.Members = append(d.Members, dataDirRaftMember(m))
	}
	return d
}

func (d dataDirReport) toClusterReport() (r cluster.DataDirReport, err error) {
	id, err := hex.DecodeString(d.ClusterID)
	if err != nil || len(id) != 16 || d.ID == "" || d.Incarnation == 0 {
		return r, errors.New("the file is not the output of 'spikectl cluster inspect --format json'")
	}
	return cluster.DataDirReport{
		ID:          d.ID,
		ClusterID:   [16]byte(id),
		Incarnation: d.Incarnation,
		LastTerm:    d.LastTerm,
		LastIndex:   d.LastIndex,
	}, nil
}

func dataDirFromFlags(c *cli.Context) (string, error) {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
		return "", err
	}
	if c.String("data-dir") == "" {
		return "", usageErrorf("specify the data directory of the stopped peer with --data-dir")
	}
	return c.String("data-dir"), nil
}

func inspectDataDir(c *cli.Context) error {
	dir, err := dataDirFromFlags(c)
	if err != nil {
		return err
	}
	r, err := node.InspectDataDir(c.Context, dir)
	if err != nil {
		return err
	}
	d := newDataDirReport(r)
	return printResult(c, d, func(w io.Writer) { printDataDirReport(w, d) })
}

func printDataDirReport(w io.Writer, d dataDirReport) {
	fmt.Fprintf(w, "Peer      %s, of cluster %s, incarnation %d\nLog       ends at entry %d of term %d\n",
		d.ID, d.ClusterID, d.Incarnation, d.LastIndex, d.LastTerm)
	if d.Recovering {
		fmt.Fprintln(w, "Recovery  was interrupted: run 'spikectl cluster recover' again")
	}
	if d.SupersededByIncarnation > 0 {
		fmt.Fprintf(w, "Recovery  of another peer has stopped this one (incarnation %d). If that was a mistake: "+
			"'spikectl cluster recover --mistaken-recovery'\n", d.SupersededByIncarnation)
	}
	rows := [][]string{{"MEMBER", "VOTE", "ADDRESS"}}
	for _, m := range d.Members {
		rows = append(rows, []string{m.ID, formatYesNo(m.Voter), m.Address})
	}
	printTable(w, rows...)
}

func recoverFromDataDir(c *cli.Context) error {
	dir, err := dataDirFromFlags(c)
	if err != nil {
		return err
	}
	here, err := node.InspectDataDir(c.Context, dir)
	if err != nil {
		return err
	}
	r := node.RecoverOptions{
		DataDir:         dir,
		AuditDir:        c.String("audit-dir"),
		Force:           c.Bool("force"),
		AllowSuperseded: c.Bool("mistaken-recovery"),
		DryRun:          c.Bool("dry-run"),
		OperatorName:    localUserName(),
		Logger:          slog.New(slog.DiscardHandler),
	}
	var ids []string
	for _, item := range splitCommaList([]string{c.String("peers")}) {
		id, address, ok := strings.Cut(item, "=")
		if !ok || id == "" || address == "" || slices.Contains(ids, id) {
			return usageErrorf("--peers: %q is not in the form ID=HOST:PORT, or is listed twice", item)
		}
		ids = append(ids, id)
		if id == here.ID {
			r.AdvertiseAddress = address
		}
	}
	if r.AdvertiseAddress == "" {
		return usageErrorf("--peers must list all survivors, this one (%s) included: %s=HOST:PORT,…", here.ID, here.ID)
	}
	if r.OtherSurvivorReports, err = collectSurvivorReports(c, here, ids); err != nil {
		return err
	}
	before, incarnation, err := node.RecoverAsSolePeer(c.Context, node.RecoverOptions{
		DataDir:              r.DataDir,
		AdvertiseAddress:     r.AdvertiseAddress,
		OtherSurvivorReports: r.OtherSurvivorReports,
		Force:                r.Force,
		AllowSuperseded:      r.AllowSuperseded,
		DryRun:               true,
	})
	if err != nil {
		return markLocalError(err)
	}
	lost, w := printRecoveryPlan(c.App.ErrWriter, r, before, ids), c.App.ErrWriter
	if r.DryRun {
		fmt.Fprintln(w, "Nothing was changed (--dry-run).")
	} else {
		if err := confirmIrreversible(c, fmt.Sprintf("Recover the cluster from %s alone?", here.ID)); err != nil {
			return err
		}
		if before, incarnation, err = node.RecoverAsSolePeer(c.Context, r); err != nil {
			return err
		}
	}
	response := struct {
		BeforeRecovery dataDirReport `json:"before"`
		Incarnation    uint64        `json:"incarnation,omitempty"`
		PossibleLosses []string      `json:"lost"`
		DryRun         bool          `json:"dryRun"`
	}{newDataDirReport(before), incarnation, lost, r.DryRun}
	if r.DryRun {
		response.Incarnation = 0 // the actual recovery chooses a new one
	}
	return printResult(c, response, func(io.Writer) {
		if !r.DryRun {
			fmt.Fprintf(w, "Recovered: incarnation %d. Start %s; then join the others, each with raft/ moved out of "+
				"its data directory and audit/ left there: 'spikectl cluster join ID HOST:PORT'\n", incarnation,
				here.ID)
		}
	})
}

// printRecoveryPlan prints what a recovery keeps and loses. It returns the members that are not among the
// survivors ids.
func printRecoveryPlan(w io.Writer, r node.RecoverOptions, before cluster.DataDirReport, ids []string) []string {
	var lost []string
	for _, m := range before.Members {
		if m.ID != before.ID && !slices.Contains(ids, m.ID) {
			lost = append(lost, m.ID)
		}
	}
	fmt.Fprintf(w, "%s, which ends at entry %d of term %d, becomes the only voter of cluster %s.\n",
		before.ID, before.LastIndex, before.LastTerm, hex.EncodeToString(before.ClusterID[:]))
	if len(lost) > 0 {
		fmt.Fprintf(w,
			"Not listed, so permanently lost: %s. Writes that those peers acknowledged after that entry are gone.\n",
			strings.Join(lost, ", "))
	}
	if r.Force {
		for _, line := range describeForcedLosses(before, r.OtherSurvivorReports, ids) {
			fmt.Fprintln(w, line)
		}
	}
	return lost
}

// collectSurvivorReports returns the reports of the other survivors, from files and from their APIs.
func collectSurvivorReports(
	c *cli.Context, local cluster.DataDirReport, ids []string,
) ([]cluster.DataDirReport, error) {
	known := map[string]cluster.DataDirReport{}
	for _, file := range c.StringSlice("report") {
		b, err := readInput(c, file)
		if err != nil {
			return nil, err
		}
		var d dataDirReport
		if strictjson.Decode(b, &d) != nil {
			d = dataDirReport{} // toClusterReport says what the file must be
		}
		if _, twice := known[d.ID]; twice {
			return nil, usageErrorf("%s is a second report of %s; pass only the newest report of each peer", file, d.ID)
		}
		known[d.ID], err = d.toClusterReport()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
	}
	missing := func() (ids2 []string) {
		for _, id := range ids {
			if _, ok := known[id]; !ok && id != local.ID {
				ids2 = append(ids2, id)
			}
		}
		return ids2
	}
	why := errors.New("the peer is not responding, and no --report was given")
	if len(missing()) > 0 {
		if err := querySurvivors(c, known); err != nil {
			if errors.Is(err, errHasQuorum) {
				return nil, err
			}
			why = err
		}
	}
	if left := missing(); len(left) > 0 && !c.Bool("force") {
		return nil, hintedError{
			fmt.Errorf("cannot determine which data %s has in its Raft log: %w", strings.Join(left, ", "), why),
			"pass the peer's API address (--address), or stop it and pass --report FILE from " +
				"'spikectl cluster inspect --format json'; do not list lost peers in --peers",
		}
	}
	var list []cluster.DataDirReport
	for id, r := range known {
		if id != local.ID {
			list = append(list, r)
		}
	}
	return list, nil
}

// describeForcedLosses lists the data of the survivors ids that the recovered peer lacks, or may lack.
// Without --force, such a loss stops the recovery.
func describeForcedLosses(local cluster.DataDirReport, others []cluster.DataDirReport, ids []string) (lines []string) {
	for _, id := range ids {
		at := slices.IndexFunc(others, func(o cluster.DataDirReport) bool { return o.ID == id })
		switch {
		case id == local.ID:
		case at < 0:
			lines = append(lines, fmt.Sprintf("The data of %s is unknown: it may be newer, and would be lost.", id))
		case others[at].Incarnation != local.Incarnation || !others[at].IsNewerThan(local):
		case others[at].LastTerm == local.LastTerm:
			lines = append(lines, fmt.Sprintf("LOST by --force: %s holds %s more (up to %d of term %d).", id,
				pluralizeAs(int(others[at].LastIndex-local.LastIndex), "entry", "entries"), others[at].LastIndex,
				others[at].LastTerm))
		default: // it is unknown where the two logs diverge
			lines = append(lines, fmt.Sprintf("LOST by --force: %s holds newer entries (up to %d of term %d).",
				id, others[at].LastIndex, others[at].LastTerm))
		}
	}
	return lines
}

var errHasQuorum = errors.New("the cluster has a quorum, so there is nothing to recover")

// querySurvivors asks the peers at all configured addresses for the state of their data.
func querySurvivors(c *cli.Context, known map[string]cluster.DataDirReport) error {
	cl, ctx, done, err := connect(c)
	if err != nil {
		return err
	}
	defer done()
	for i := range cl.Peers() {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		status, err := cl.StatusOf(ctx, i)
		cancel()
		if err != nil {
			continue // the caller reports peers without a response
		}
		if status.Leader != "" && !c.Bool("force") {
			return fmt.Errorf("%w: %s follows the leader %s", errHasQuorum, status.RespondingPeer, status.Leader)
		}
		for _, p := range status.Peers {
			if _, have := known[p.ID]; have || p.ID != status.RespondingPeer || !p.Reachable {
				continue
			}
			r, err := dataDirReport{
				ID:          p.ID,
				ClusterID:   status.ClusterID,
				Incarnation: status.Incarnation,
				LastTerm:    p.LastTerm,
				LastIndex:   p.LastIndex,
			}.toClusterReport()
			if err != nil {
				return fmt.Errorf("%s: cannot decode the peer's report of its data", p.ID)
			}
			known[p.ID] = r
		}
	}
	return nil
}

func localUserName() string {
	if u, err := user.Current(); err == nil {
		return "local user " + u.Username
	}
	return fmt.Sprintf("local user %d", os.Getuid())
}
