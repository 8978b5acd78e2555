package cli

import (
	"cmp"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// auditSource is a stream of records in the order of time.
type auditSource struct {
	fetch      func(next string) (types.AuditSearchResponse, error)
	page       types.AuditSearchResponse // its Records are those that were not printed yet
	isLastPage bool                      // whether page is the last one
	gaps       []types.AuditGap
}

// fetchUntilRecord fetches pages until the source has a record, or has ended.
func (s *auditSource) fetchUntilRecord() (err error) {
	for len(s.page.Records) == 0 && !s.isLastPage && err == nil {
		s.page, err = s.fetch(s.page.Next)
		s.gaps, s.isLastPage = append(s.gaps, s.page.Gaps...), s.page.Next == ""
	}
	return err
}

// searchAudit searches the peers, the gateways, or both: whichever can have matching records.
func searchAudit(c *cli.Context, dial clientDialer) error {
	q, err := auditQueryFromFlags(c)
	if err != nil {
		return err
	}
	addresses := gatewayAddresses(c)
	objectPath, isObject := strings.CutPrefix(q.Path, "s3://")
	isSecret := q.Path != "" && !isObject
	isAccessKey := len(addresses) > 0 && !isSecret && q.Identity != "" && !strings.Contains(q.Identity, "/")
	forGateways := objects.AuditSearchRequest{
		Tenant: c.String("tenant"), Identity: q.Identity, Since: q.Since, Until: q.Until,
	}
	forGateways.Bucket, forGateways.Prefix, _ = strings.Cut(objectPath, "/")
	var sources []*auditSource
	switch {
	case isSecret && forGateways.Tenant != "", isObject && forGateways.Bucket == "":
		return usageErrorf("to search for objects, specify --path s3://BUCKET or s3://BUCKET/PREFIX")
	case !isObject && !isAccessKey && forGateways.Tenant == "":
		cl, ctx, err := dial()
		if err != nil {
			return err
		}
		sources = append(sources, &auditSource{fetch: func(next string) (types.AuditSearchResponse, error) {
			q.Next = next
			page, err := cl.SearchAudit(ctx, q)
			return page, withRoleHint(err, "auditor or superuser")
		}})
		if isSecret || len(addresses) == 0 {
			return printAuditSearch(c, sources)
		}
	}
	return withGatewayTLS(c, addresses, func(config *tls.Config) error {
		var gateways []*objects.Client
		for _, address := range addresses {
			gateway := objects.NewClient([]string{address}, config)
			defer gateway.Close()
			gateways = append(gateways, gateway)
		}
		logs, err := gatewayAuditSources(c, gateways, forGateways)
		if err != nil {
			return err
		}
		return printAuditSearch(c, append(sources, logs...))
	})
}

func auditQueryFromFlags(c *cli.Context) (q types.AuditSearchRequest, err error) {
	if err := checkArgCount(c, 0, 0); err != nil {
		return q, err
	}
	q.Path, q.Identity = c.String("path"), c.String("identity")
	now := time.Now()
	switch {
	case q.Path == "" && q.Identity == "" && c.String("tenant") == "":
		return q, usageErrorf("specify --path, --identity or --tenant")
	case c.String("since") == "":
		return q, usageErrorf("--since is required, because searching entire audit logs can be slow")
	}
	if q.Since, err = parseTimeOrAge("since", c.String("since"), now); err == nil && c.IsSet("until") {
		q.Until, err = parseTimeOrAge("until", c.String("until"), now)
	}
	return q, err
}

// earliestAuditSource returns the source with the earliest record, or nil after the last one.
func earliestAuditSource(sources []*auditSource) (earliest *auditSource, err error) {
	for _, s := range sources {
		if err := s.fetchUntilRecord(); err != nil {
			return nil, err
		}
		if len(s.page.Records) > 0 &&
			(earliest == nil || s.page.Records[0].Time.Before(earliest.page.Records[0].Time)) {
			earliest = s
		}
	}
	return earliest, nil
}

// printAuditSearch merges the sources page by page, so that any number of records fits into memory.
func printAuditSearch(c *cli.Context, sources []*auditSource) error {
	var hasHiddenSecrets, hasHiddenObjects, found bool
	for {
		s, err := earliestAuditSource(sources)
		if err != nil {
			return err
		} else if s == nil {
			break
		}
		r := s.page.Records[0]
		if err := printAuditRecord(c, r); err != nil {
			return markLocalError(err)
		}
		s.page.Records = s.page.Records[1:]
		isSecret, isObject := strings.HasPrefix(r.Op, "secret."), strings.HasPrefix(r.Op, "s3:")
		found = found || isSecret || isObject
		hasHiddenSecrets = hasHiddenSecrets || s.page.NamesHidden && c.String("path") == "" && r.Name == "" && isSecret
		hasHiddenObjects = hasHiddenObjects || s.page.NamesHidden && isObject
	}
	if hasHiddenSecrets {
		fmt.Fprintln(c.App.ErrWriter, "names of secrets are not shown: this requires an unsealed peer, "+
			"and the role superuser or the right list on spike/system/secret")
	}
	if hasHiddenObjects {
		fmt.Fprintln(c.App.ErrWriter,
			"names of objects are not shown: this requires the role superuser, or a grant to read in their tenant")
	}
	gaps := 0
	for _, s := range sources {
		for _, g := range s.gaps {
			fmt.Fprintln(c.App.ErrWriter, "NOT SEARCHED", formatAuditGap(g))
		}
		gaps += len(s.gaps)
	}
	if !found && strings.HasSuffix(c.String("path"), "*") {
		return usageErrorf("nothing was found, and --path does not accept patterns: " +
			"specify a folder, such as tenants/acme/, to find all secrets below it")
	}
	if path := c.String("path"); !found && path != "" {
		fmt.Fprintln(c.App.ErrWriter, describeEmptyPathSearch(path))
	}
	return exitStatusForFindings(nil, gaps)
}

// describeEmptyPathSearch says what was searched, because a path is not a prefix of letters for every caller.
func describeEmptyPathSearch(path string) string {
	objectPath, isObject := strings.CutPrefix(path, "s3://")
	switch {
	case strings.HasSuffix(path, "/") || isObject && !strings.Contains(objectPath, "/"):
		return fmt.Sprintf("no records were found in %q", path)
	case isObject:
		return fmt.Sprintf("no records were found for the object %q or in the folder %q; other names with this "+
			"beginning are searched only with the role superuser, or a grant to read in their tenant", path, path+"/")
	}
	return fmt.Sprintf("no records were found for the secret %q or in the folder %q", path, path+"/")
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
	if r.Phase == audit.PhaseIntent || r.Phase == audit.PhaseOutcomePending || r.Phase == audit.PhaseOutcome {
		did += " " + r.Phase
	}
	parts := []string{formatTime(r.Time), r.Peer, r.Caller, did, strings.TrimSpace(r.Decision + " " + r.Result)}
	if r.IsSuspect { // before any text that a forger chooses
		parts = append([]string{"SUSPECT"}, parts...)
	}
	if r.Name != "" {
		parts = append(parts, quoteIfUnprintable(r.Name))
	}
	if r.Login != "" {
		parts = append(parts, "login "+quoteIfUnprintable(r.Login))
	}
	if r.Tenant != "" {
		parts = append(parts, "tenant "+quoteIfUnprintable(r.Tenant))
	}
	if r.BucketTenant != "" && r.BucketTenant != r.Tenant {
		parts = append(parts, "bucket of "+quoteIfUnprintable(r.BucketTenant))
	}
	if r.Version > 0 {
		parts = append(parts, fmt.Sprintf("version %d", r.Version))
	}
	switch r.Phase {
	case audit.PhaseDenialSeriesStart:
		parts = append(parts, "further denials of this kind, for any path, are only counted")
	case audit.PhaseDenialSeriesEnd:
		parts = append(parts, fmt.Sprintf("%d requests, since the record of request %s", r.DenialCount, r.Request))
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
	types.GapPeerUnreachable: "the peer is not responding; search again when it is back",
	types.GapPeerRemoved:     "the peer is no longer a member, and these records exist only in its data directory",
	types.GapFilesMoved: "the audit files are in neither the peer's directory nor the archive; " +
		"put them back and search again",
	types.GapLost: "the peer's audit log was truncated or lost, and its last records are not in the " +
		"archive",
	types.GapDamaged:           "the audit log is damaged; 'spikectl audit verify DIRECTORY' shows where",
	types.GapArchiveUnreadable: "failed to read the archive; search again on an unsealed peer",
	types.GapAnchorUnconfirmed: "the peer has not yet checked its audit log against the cluster's anchor; " +
		"search again when it is ready",
	types.GapBeforeRestore: "the cluster was restored, so only the archived files of earlier audit logs were " +
		"searched",
	types.GapNameUndecryptable: "the name in this record could not be decrypted; search again",
	types.GapUnarchived: "the newest records are only on the disk of this log's gateway; " +
		"if it still exists, start it and add it to --gateway",
	types.GapNoGateway: "the gateway did not respond, so records about objects may be missing; search again",
}

// gatewayAuditGapMessages has the texts that differ for the log of a gateway.
var gatewayAuditGapMessages = map[string]string{
	types.GapLost: "this part of the log was cut, altered or lost; what is left of it is marked SUSPECT",
	types.GapArchiveUnreadable: "failed to read the archived records from the stores; " +
		"if a store is down, search again when it is back",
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
	if message, ok := gatewayAuditGapMessages[g.Reason]; ok && isGatewayLog(g.Peer) {
		return text + ": " + message
	}
	return text + ": " + cmp.Or(auditGapMessages[g.Reason], g.Reason)
}
