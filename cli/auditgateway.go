package cli

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// gatewayAuditSources returns a source for each audit log of the gateways. If no gateway responds, it returns one
// that has only a gap. Only a log's own gateway has its newest records, so each gateway is asked for its log.
func gatewayAuditSources(
	c *cli.Context, gateways []*objects.Client, q objects.AuditSearchRequest,
) (sources []*auditSource, err error) {
	var names []string
	var responding *objects.Client
	owners := map[string]*objects.Client{}
	for _, gateway := range gateways {
		ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
		logs, err := gateway.AuditLogs(ctx, objects.AuditLogsRequest{Since: q.Since})
		if cancel(); secret.CodeOf(err) == secret.CodeDenied {
			return nil, withGatewayHint(err)
		} else if err != nil {
			fmt.Fprintln(c.App.ErrWriter, err)
			continue
		}
		names, responding, owners[logs.RespondingGatewayLog] = append(names, logs.All...), gateway, gateway
	}
	if responding == nil {
		return []*auditSource{{fetch: func(string) (types.AuditSearchResponse, error) {
			return gapForUnsearchedGatewayLog("all gateways", q.Since), nil
		}}}, nil
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		gateway, request := owners[name], q
		if request.Log = name; gateway == nil {
			gateway = responding
		}
		sources = append(sources, &auditSource{fetch: func(next string) (types.AuditSearchResponse, error) {
			ctx, cancel := context.WithTimeout(c.Context, max(c.Duration("timeout"), time.Minute)) // for slow stores
			defer cancel()
			request.Next = next
			page, err := gateway.SearchAudit(ctx, request)
			if secret.CodeOf(err) == secret.CodeUnavailable && c.Context.Err() == nil {
				fmt.Fprintln(c.App.ErrWriter, err)
				return gapForUnsearchedGatewayLog(name, q.Since), nil
			}
			return page, withGatewayHint(err)
		}})
	}
	return sources, nil
}

func gapForUnsearchedGatewayLog(name string, since time.Time) types.AuditSearchResponse {
	return types.AuditSearchResponse{Gaps: []types.AuditGap{{Peer: name, Reason: types.GapNoGateway, From: since}}}
}

// isGatewayLog reports whether the peer of a log is an S3 gateway.
func isGatewayLog(peer string) bool { return strings.HasPrefix(peer, objects.AuditLogNamePrefix) }

// verifyGatewayLog verifies the log of a gateway, which deletes files once they are archived. Without --anchor it asks
// the cluster. If that fails, it says so, unless --cluster makes it an error.
func verifyGatewayLog(
	c *cli.Context, dir, name string,
) (report audit.VerifyReport, anchor *audit.ChainAnchor, err error) {
	var state *audit.GatewayState
	if text := c.String("anchor"); text != "" {
		given, err := audit.ParseAnchor(text)
		if anchor = &given; err != nil {
			return report, nil, err
		}
	} else if fetched, err := fetchGatewayAuditState(c, name); err == nil {
		state, anchor = &fetched, &fetched.Anchor
	} else if c.Bool("cluster") {
		return report, nil, err
	} else {
		fmt.Fprintf(c.App.ErrWriter, "NOT CHECKED: whether the end of this log was cut off; "+
			"failed to read its anchor from the cluster: %v\n", err)
	}
	report, first, err := audit.VerifyRemainingFiles(dir, anchor)
	switch {
	case err != nil:
	case state != nil && first > state.ArchivedAnchor.RecordCount+1:
		report.Findings = append(report.Findings, audit.IntegrityFinding{
			Kind: audit.FindingMissing,
			Detail: fmt.Sprintf("records %d to %d are missing, and are not archived",
				state.ArchivedAnchor.RecordCount+1, first-1),
		})
	case first > 1:
		fmt.Fprintf(c.App.ErrWriter, "records before %d were not checked: a gateway deletes archived files\n", first)
	}
	return report, anchor, err
}

func fetchGatewayAuditState(c *cli.Context, name string) (audit.GatewayState, error) {
	cl, ctx, done, err := connect(c)
	if err != nil {
		return audit.GatewayState{}, err
	}
	defer done()
	secretPath := path.Join(strings.Trim(c.String("gateway-prefix"), "/"), audit.GatewayStateFolder,
		strings.TrimPrefix(name, objects.AuditLogNamePrefix))
	fields, _, err := cl.Get(ctx, secretPath, 0)
	if err != nil {
		return audit.GatewayState{}, fmt.Errorf("%s: %w", secretPath, err)
	}
	return audit.ParseGatewayState(fields)
}
