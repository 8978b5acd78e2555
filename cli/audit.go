package cli

import (
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/backup"
)

func auditCommand() *cli.Command {
	return &cli.Command{Name: "audit", Usage: "work with audit logs", Subcommands: []*cli.Command{
		{
			Name:      "verify",
			Usage:     "verify the hash chain of a peer's audit log, in its directory, in an archive, or both",
			ArgsUsage: "[DIRECTORY]",
			Description: "Exit status 2 means that verification failed. Records that were written after\n" +
				"the anchored point (the last second, or 1,024 records) could be rewritten without detection.\n" +
				"--archive verifies the archived logs of all peers. With DIRECTORY, it also checks that the local " +
				"log matches and continues the archived one.\n" +
				"For the log of an S3 gateway, the anchor is fetched from the cluster without --cluster.",
			Flags: append([]cli.Flag{
				&cli.StringFlag{Name: "peer", Usage: "`NAME` of the peer that the audit log must belong to"},
				&cli.StringFlag{
					Name:  "anchor",
					Usage: "`COUNT:HEAD` that the log must contain, from 'spikectl status --format json'",
				},
				&cli.BoolFlag{
					Name:  "cluster",
					Usage: "fetch the audit anchor (the expected end of the log) from the cluster",
				},
				&cli.StringFlag{
					Name: "gateway-prefix", EnvVars: []string{"SPIKE_GATEWAY_PREFIX"}, Value: "objects",
					Usage: "`PATH` prefix of the gateways' secrets, which hold the anchors of their logs",
				},
				&cli.StringFlag{Name: "archive", Usage: "`URL` of an archive, as for the snapshot commands"},
				&cli.StringFlag{Name: "cluster-id", Usage: "`ID` of the cluster, when the archive holds several"},
			}, recoveryShareFlags()...),
			Action: verifyAudit,
		},
		{
			Name: "search",
			Usage: "search the audit logs of peers and gateways by path, identity or tenant (role auditor or " +
				"superuser)",
			Description: "Records that the peers no longer have are read from the archive. " +
				"Superusers see the names of secrets, and so do\n" +
				"auditors with the right list on spike/system/secret. With --format json each record is one line.\n" +
				"With --gateway, the logs of all S3 gateways are searched, too.\n" +
				"Exit status 2 means that a part of the period could not be searched.",
			Flags: []cli.Flag{
				&cli.StringFlag{
					Name:  "path",
					Usage: "`PATH` of a secret, or of a folder above secrets, or s3://BUCKET/PREFIX",
				},
				&cli.StringFlag{Name: "identity", Usage: "`SPIFFE-ID` or access key id of the caller"},
				&cli.StringFlag{Name: "tenant", Usage: "`TENANT` of the caller or of the bucket, at S3 gateways"},
				gatewayFlag(),
				&cli.StringFlag{
					Name:  "since",
					Usage: "start `TIME`, such as 2006-01-02T15:04:05Z, or an age, such as 24h or 7d",
				},
				&cli.StringFlag{Name: "until", Usage: "end `TIME`, in the same format as --since (default: now)"},
			},
			Action: withConnection(connectWithoutTimeout, searchAudit),
		},
	}}
}

func verifyAudit(c *cli.Context) error {
	if c.String("archive") != "" {
		return verifyAuditArchive(c)
	}
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 1, 1)); err != nil {
		return err
	}
	report, anchor, err := verifyAuditLog(c, func(anchor *audit.ChainAnchor) (audit.VerifyReport, error) {
		return audit.Verify(c.Args().First(), anchor)
	})
	if err != nil {
		return err
	}
	err = printResult(c, report, func(w io.Writer) {
		fmt.Fprintf(w, "peer %s: %d records in %s, %s to %s\n", report.Peer, report.VerifiedRecordCount,
			pluralize(report.FileCount, "file"), formatTime(report.FirstRecordTime), formatTime(report.LastRecordTime))
		printDenialCounts(w, report)
		printAuditFindings(w, report.Findings)
		printAuditChainVerdict(w, report, anchor)
	})
	return exitStatusForFindings(err, len(report.Findings))
}

// verifyAuditLog verifies a log in a directory, against the anchor that the flags select.
func verifyAuditLog(
	c *cli.Context, verify func(*audit.ChainAnchor) (audit.VerifyReport, error),
) (report audit.VerifyReport, anchor *audit.ChainAnchor, err error) {
	if report, err = verify(nil); err != nil {
		return report, nil, err
	}
	if isGatewayLog(report.Peer) {
		report, anchor, err = verifyGatewayLog(c, c.Args().First(), report.Peer)
	} else if anchor, err = auditAnchorFromFlags(c, report.Peer); err == nil && anchor != nil {
		// Read the log again. It may have grown since the first reading, and the anchor may be
		// newer than that reading.
		report, err = verify(anchor)
	}
	if err != nil {
		return report, nil, err
	}
	if want := c.String("peer"); want != "" && want != report.Peer {
		report.Findings = append(report.Findings, audit.IntegrityFinding{
			Kind:   audit.FindingForeign,
			Detail: fmt.Sprintf("the audit log belongs to peer %q, not to %q", report.Peer, want),
		})
	}
	report.Findings = append([]audit.IntegrityFinding{}, report.Findings...) // a list in JSON, even if it is empty
	return report, anchor, nil
}

// exitStatusForFindings returns the exit status of a command that has found this many problems.
func exitStatusForFindings(err error, found int) error {
	if err == nil && found > 0 {
		return exitStatusError(ExitRemoteError)
	}
	return err
}

func printAuditFindings(w io.Writer, list []audit.IntegrityFinding) {
	for _, f := range list {
		place := ""
		if f.File != "" {
			place = f.File
			if f.Line > 0 {
				place += fmt.Sprintf(" line %d", f.Line)
			}
			place += ": "
		}
		fmt.Fprintf(w, "FOUND %s%s\n", place, f.Detail)
	}
}

// printDenialCounts prints what a report says about refusals that have no record each.
func printDenialCounts(w io.Writer, report audit.VerifyReport) {
	if report.DenialsInSeries > 0 {
		fmt.Fprintf(w, "%d repeated denials were counted instead of being recorded individually\n",
			report.DenialsInSeries)
	}
	if report.OpenDenialSeries > 0 {
		fmt.Fprintf(w, "%s of repeated denials without a final count: still open, or the peer crashed\n",
			pluralizeAs(report.OpenDenialSeries, "series", "series"))
	}
}

func printAuditChainVerdict(w io.Writer, report audit.VerifyReport, anchor *audit.ChainAnchor) {
	switch {
	case len(report.Findings) > 0:
	case report.ChainReachesAnchor:
		fmt.Fprintf(w, "the hash chain is intact and contains the anchored point, record %d\n", anchor.RecordCount)
	default:
		fmt.Fprintln(w, "the hash chain is intact; truncation cannot be detected without an anchor (use --cluster)")
	}
}

// auditArchiveReport is the document of 'audit verify --archive'.
type auditArchiveReport struct {
	Peers []archivedAuditLog `json:"peers"`
	// StateReadError is the reason why the newest state of the archive, with its anchors, could not be read.
	StateReadError string `json:"state,omitempty"`
}

type archivedAuditLog struct {
	Peer              string              `json:"peer"`
	Incarnations      []uint64            `json:"incarnations"`     // incarnations that have parts of the log
	NewestChainAnchor string              `json:"anchor,omitempty"` // anchor in the newest state of the archive
	ArchivedReport    *audit.VerifyReport `json:"archived"`         // files are objects; null: none archived
	LocalReport       *audit.VerifyReport `json:"local,omitempty"`  // log in the directory
	selectedAnchor    *audit.ChainAnchor  // anchor selected by the flags
}

func verifyAuditArchive(c *cli.Context) error {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 1)); err != nil {
		return err
	}
	dir, peer := c.Args().First(), c.String("peer")
	if dir == "" && (c.String("anchor") != "" || c.Bool("cluster")) {
		return usageErrorf("--anchor and --cluster require a DIRECTORY; an archive contains its own anchors")
	}
	if dir != "" && peer == "" {
		local, err := audit.Verify(dir, nil)
		if err != nil {
			return err
		}
		peer = local.Peer
	}
	r, err := archiveReadOptionsFromFlags(c, "cluster-id")
	if err == nil {
		err = addSharesAndProgress(c, &r)
	}
	if err != nil {
		return err
	}
	logs, noState, err := backup.VerifyAudit(c.Context, r, peer)
	if err != nil {
		return markRemoteError(withArchiveHint(err))
	}
	document := auditArchiveReport{Peers: []archivedAuditLog{}}
	if noState != nil {
		document.StateReadError = noState.Error()
	}
	for _, l := range logs {
		l.Report.Findings = append([]audit.IntegrityFinding{}, l.Report.Findings...)
		row := archivedAuditLog{Peer: l.Peer, Incarnations: l.Incarnations, ArchivedReport: &l.Report}
		if l.Anchor != nil {
			row.NewestChainAnchor = l.Anchor.String()
		}
		document.Peers = append(document.Peers, row)
	}
	switch {
	case dir != "" && len(logs) == 0:
		document.Peers = append(document.Peers, archivedAuditLog{Peer: peer, Incarnations: []uint64{}})
		logs = append(logs, backup.AuditLogVerifyResult{ArchiveVerifyResult: new(audit.ArchiveVerifyResult)})
	case len(logs) == 0:
		what := "no audit log of any peer"
		if peer != "" {
			what = fmt.Sprintf("no audit log of the peer %q", peer)
		}
		return markRemoteError(hintedError{
			fmt.Errorf("the archive holds %s", what),
			"an unsealed peer archives its audit files within a minute (audit-archive-every); see 'spikectl status'",
		})
	}
	if dir != "" {
		row := &document.Peers[0]
		report, anchor, err := verifyAuditLog(c, func(anchor *audit.ChainAnchor) (audit.VerifyReport, error) {
			if anchor == nil && logs[0].ReachesNewestIncarnation {
				anchor = logs[0].Anchor
			}
			return logs[0].VerifyLocalLog(dir, anchor, logs[0].ReachesNewestIncarnation)
		})
		if err != nil {
			return err
		}
		if row.LocalReport, row.selectedAnchor = &report, anchor; anchor == nil {
			row.selectedAnchor = logs[0].Anchor
		}
	}
	err = printResult(c, document, func(w io.Writer) { document.print(w) })
	return exitStatusForFindings(err, document.countFindings())
}

// countFindings returns the number of problems in all logs.
func (d auditArchiveReport) countFindings() int {
	found := 0
	for _, p := range d.Peers {
		for _, r := range []*audit.VerifyReport{p.ArchivedReport, p.LocalReport} {
			if r != nil {
				found += len(r.Findings)
			}
		}
	}
	return found
}

func (d auditArchiveReport) print(w io.Writer) {
	for _, p := range d.Peers {
		if r := p.ArchivedReport; r == nil {
			fmt.Fprintf(w, "peer %s: no audit records in the archive\n", p.Peer)
		} else {
			fmt.Fprintf(w, "peer %s: %d records to number %d in %s of incarnation %s, %s to %s\n",
				p.Peer, r.VerifiedRecordCount,
				r.LastSeq, pluralize(r.FileCount, "object"), joinNumbers(p.Incarnations), formatTime(r.FirstRecordTime),
				formatTime(r.LastRecordTime))
			printDenialCounts(w, *r)
			printAuditFindings(w, r.Findings)
			seen, _, _ := strings.Cut(p.NewestChainAnchor, ":")
			switch {
			case len(r.Findings) > 0:
			case r.ChainReachesAnchor:
				fmt.Fprintf(w, "  the archived hash chain is intact and contains the anchored point, record %s\n", seen)
			case seen != "":
				fmt.Fprintf(w, "  the archived hash chain is intact, but ends before the anchored point, record %s; "+
					"the newest records are in the peer's local log\n", seen)
			default:
				fmt.Fprintln(w,
					"  the archived hash chain is intact; missing newest objects cannot be detected without an anchor")
			}
		}
		if r := p.LocalReport; r != nil {
			fmt.Fprintf(w, "  local log: %d records to number %d in %s, %s to %s\n",
				r.VerifiedRecordCount, r.LastSeq, pluralize(r.FileCount, "file"), formatTime(r.FirstRecordTime),
				formatTime(r.LastRecordTime))
			printDenialCounts(w, *r)
			printAuditFindings(w, r.Findings)
			fmt.Fprint(w, "  ")
			printAuditChainVerdict(w, *r, p.selectedAnchor)
		}
	}
	if d.StateReadError != "" {
		fmt.Fprintf(w, "failed to read the audit anchors from the archive's newest state: %s\n", d.StateReadError)
	}
}

func joinNumbers(list []uint64) string {
	var text []string
	for _, n := range list {
		text = append(text, strconv.FormatUint(n, 10))
	}
	return strings.Join(text, ", ")
}

func auditAnchorFromFlags(c *cli.Context, peer string) (*audit.ChainAnchor, error) {
	text := c.String("anchor")
	if c.Bool("cluster") {
		cl, ctx, done, err := connect(c)
		if err != nil {
			return nil, err
		}
		defer done()
		status, err := cl.Status(ctx)
		if err != nil {
			return nil, err
		}
		for _, p := range status.Peers {
			if p.ID == peer {
				text = p.AuditAnchor
			}
		}
		if text == "" {
			return nil, usageErrorf("the cluster has no audit anchor for the peer %q", peer)
		}
		if status.Stale {
			fmt.Fprintf(c.App.ErrWriter,
				"the audit anchor may be stale: %s cannot reach a majority of the peers; "+
					"retry later, or pass the newest known anchor with --anchor\n", status.RespondingPeer)
		}
	}
	if text == "" {
		return nil, nil
	}
	anchor, err := audit.ParseAnchor(text)
	return &anchor, err
}
