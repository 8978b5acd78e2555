package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// searchAudit prints the records page by page, so that any number of them fits into memory.
func searchAudit(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	q := types.AuditSearchRequest{Path: c.String("path"), Identity: c.String("identity")}
	now := time.Now()
	var err error
	switch {
	case q.Path == "" && q.Identity == "":
		return usageErrorf("specify --path, --identity, or both")
	case c.String("since") == "":
		return usageErrorf("--since is required, because searching entire audit logs can be slow")
	}
	if q.Since, err = parseTimeOrAge("since", c.String("since"), now); err != nil {
		return err
	}
	if c.IsSet("until") {
		if q.Until, err = parseTimeOrAge("until", c.String("until"), now); err != nil {
			return err
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var gaps []types.AuditGap
	hidden, found := false, false
	for {
		page, err := cl.SearchAudit(ctx, q)
		if err != nil {
			return withRoleHint(err, "auditor or superuser")
		}
		for _, r := range page.Records {
			if err := printAuditRecord(c, r); err != nil {
				return markLocalError(err)
			}
			found = found || strings.HasPrefix(r.Op, "secret.")
			hidden = hidden || page.NamesHidden && q.Path == "" && r.Name == "" && strings.HasPrefix(r.Op, "secret.")
		}
		gaps = append(gaps, page.Gaps...)
		if q.Next = page.Next; q.Next == "" {
			break
		}
	}
	if hidden {
		fmt.Fprintln(c.App.ErrWriter, "names of secrets are not shown: this requires an unsealed peer, "+
			"and the role superuser or the right list on spike/system/secret")
	}
	for _, g := range gaps {
		fmt.Fprintln(c.App.ErrWriter, "NOT SEARCHED", formatAuditGap(g))
	}
	if !found && strings.HasSuffix(q.Path, "*") {
		return usageErrorf("nothing was found, and --path does not accept patterns: " +
			"specify a folder, such as tenants/acme/, to find all secrets below it")
	}
	return exitStatusForFindings(nil, len(gaps))
}

// parseTimeOrAge reads a time, or how long before now it was.
func parseTimeOrAge(flag, text string, now time.Time) (time.Time, error) {
	ago, days := text, uint64(0)
	if number, rest, ok := strings.Cut(text, "d"); ok {
		if n, err := strconv.ParseUint(number, 10, 16); err == nil {
			ago, days = cmp.Or(rest, "0"), n
		}
	}
	if d, err := time.ParseDuration(ago); err == nil && d >= 0 {
		return now.Add(-d).Add(-time.Duration(days) * 24 * time.Hour), nil
	}
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return at, usageErrorf(
			"--%s %q is neither a time such as 2006-01-02T15:04:05Z nor a duration such as 24h or 7d",
			flag, text)
	}
	return at, nil
}

func printAuditRecord(c *cli.Context, r types.AuditRecord) error {
	switch c.String("format") {
	case "json":
		encoder := json.NewEncoder(c.App.Writer)
		encoder.SetEscapeHTML(false)
		return encoder.Encode(r)
	case "yaml":
		if _, err := fmt.Fprintln(c.App.Writer, "---"); err != nil {
			return err
		}
		return printYAML(c.App.Writer, r)
	}
	did := r.Op
	if r.Phase == audit.PhaseIntent || r.Phase == audit.PhasePending || r.Phase == audit.PhaseOutcome {
		did += " " + r.Phase
	}
	parts := []string{formatTime(r.Time), r.Peer, r.Caller, did, strings.TrimSpace(r.Decision + " " + r.Result)}
	if r.Name != "" {
		parts = append(parts, quoteIfUnprintable(r.Name))
	}
	if r.Version > 0 {
		parts = append(parts, fmt.Sprintf("version %d", r.Version))
	}
	switch r.Phase {
	case audit.PhaseSeriesStart:
		parts = append(parts, "further denials of this kind, for any path, are only counted")
	case audit.PhaseSeriesEnd:
		parts = append(parts, fmt.Sprintf("%d requests, since the record of request %s", r.Count, r.Request))
	}
	if r.Detail != "" {
		parts = append(parts, quoteIfUnprintable(r.Detail))
	}
	_, err := fmt.Fprintln(c.App.Writer, strings.Join(parts, "  "))
	return err
}

// quoteIfUnprintable quotes a text that could forge lines or control the terminal. Callers choose names, even
// callers without rights.
func quoteIfUnprintable(text string) string {
	if secret.IsPrintable(text) {
		return text
	}
	return strconv.Quote(text)
}

// auditGapMessages has the text for each reason of a gap.
var auditGapMessages = map[string]string{
	types.GapUnreachable: "the peer is not responding; search again when it is back",
	types.GapRemoved:     "the peer is no longer a member, and these records exist only in its data directory",
	types.GapMoved: "the audit files are in neither the peer's directory nor the archive; " +
		"put them back and search again",
	types.GapLost:    "the peer's audit log was truncated or lost, and its last records are not in the archive",
	types.GapDamaged: "the audit log is damaged; 'spikectl audit verify DIRECTORY' shows where",
	types.GapArchive: "failed to read the archive; search again on an unsealed peer",
	types.GapUnconfirmed: "the peer has not yet checked its audit log against the cluster's anchor; " +
		"search again when it is ready",
	types.GapRestored: "the cluster was restored, so only the archived files of earlier audit logs were searched",
	types.GapName:     "the name in this record could not be decrypted; search again",
}

func formatAuditGap(g types.AuditGap) string {
	from, until := "the beginning", "now"
	if !g.From.IsZero() {
		from = formatTime(g.From)
	}
	if !g.Until.IsZero() {
		until = formatTime(g.Until)
	}
	text := fmt.Sprintf("%s from %s until %s", cmp.Or(g.Peer, "all peers"), from, until)
	switch {
	case g.Last > 0:
		text += fmt.Sprintf(", records %d to %d", g.First, g.Last)
	case g.First > 0:
		text += fmt.Sprintf(", any records from %d on", g.First)
	}
	return text + ": " + cmp.Or(auditGapMessages[g.Reason], g.Reason)
}
