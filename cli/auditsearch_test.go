package cli

import (
	"flag"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
)

func TestAuditSearchExplainsItsResult(t *testing.T) {
	t.Parallel()
	for want, page := range map[string]types.AuditSearchResponse{
		`for the object "s3://photos/sec" or in the folder "s3://photos/sec/"`: {},
		"SUSPECT  ":       {Records: []types.AuditRecord{{Op: "s3:GetObject", IsSuspect: true}}},
		"from the stores": {Gaps: []types.AuditGap{{Peer: "gateway:a", Reason: types.GapArchiveUnreadable}}},
	} {
		var output strings.Builder
		flags := flag.NewFlagSet("search", flag.ContinueOnError)
		flags.String("path", "s3://photos/sec", "")
		err := printAuditSearch(cli.NewContext(&cli.App{Writer: &output, ErrWriter: &output}, flags, nil),
			[]*auditSource{{page: page, gaps: page.Gaps, isLastPage: true}})
		if !strings.Contains(output.String(), want) || (err != nil) != (len(page.Gaps) > 0) {
			t.Errorf("instead of %q: %q, %v", want, output.String(), err)
		}
	}
}
