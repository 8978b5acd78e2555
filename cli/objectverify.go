package cli

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client/objects"
)

func verifyBackendsCommand() *cli.Command {
	return &cli.Command{
		Name:   "verify",
		Usage:  "compare the stores with the catalog, and name lost objects",
		Action: verifyBackends,
		Flags: []cli.Flag{
			gatewayFlag(),
			&cli.BoolFlag{Name: "deep", Usage: "also read and hash every copy, which providers may charge for"},
		},
	}
}

// verifyBackends adds the steps of a verification up. It may take days, so --timeout bounds only each step.
func verifyBackends(c *cli.Context) error {
	return withGatewayClient(c, func(_ context.Context, gateway *objects.Client) error {
		total := objects.VerifyStepResult{DamagedCopiesByBackend: map[string]int64{}, Unknown: map[string]int64{}}
		for r := (objects.VerifyRequest{HashCopies: c.Bool("deep")}); ; {
			ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
			step, err := gateway.Verify(ctx, r)
			if cancel(); err != nil {
				return err
			}
			addVerifyStepToTotal(&total, step)
			progressBar(c).Set("checking blobs", total.ComparedBlobs+total.HashedBlobs, 0)
			if r.Cursor = step.Cursor; r.Cursor == "" {
				break
			}
		}
		err := printResult(c, total, func(w io.Writer) { printBackendVerification(w, total) })
		return exitStatusForFindings(err,
			len(total.DamagedCopiesByBackend)+len(total.UnreachableBackends)+len(total.Lost))
	})
}

func addVerifyStepToTotal(total *objects.VerifyStepResult, step objects.VerifyStepResult) {
	total.ComparedBlobs += step.ComparedBlobs
	total.HashedBlobs += step.HashedBlobs
	for store, n := range step.DamagedCopiesByBackend {
		total.DamagedCopiesByBackend[store] += n
	}
	for store, n := range step.Unknown {
		total.Unknown[store] += n
	}
	maps.DeleteFunc(total.Unknown, func(_ string, n int64) bool { return n == 0 })
	total.UnreachableBackends = slices.Compact(
		slices.Sorted(slices.Values(append(total.UnreachableBackends, step.UnreachableBackends...))))
	total.Lost = append(total.Lost, step.Lost...)
}

func printBackendVerification(w io.Writer, v objects.VerifyStepResult) {
	fmt.Fprintf(w, "Blobs compared with the stores' lists: %d. Read and hashed: %d.\n", v.ComparedBlobs, v.HashedBlobs)
	for _, store := range slices.Sorted(maps.Keys(v.DamagedCopiesByBackend)) {
		fmt.Fprintf(w, "DAMAGED: %s: copies missing or altered: %d; the gateway replaces those that it can\n",
			store, v.DamagedCopiesByBackend[store])
	}
	for _, store := range v.UnreachableBackends {
		fmt.Fprintf(w, "NOT CHECKED: %s does not answer, or has no valid secret\n", store)
	}
	for _, store := range slices.Sorted(maps.Keys(v.Unknown)) {
		fmt.Fprintf(w,
			"Note: %s: copies that the catalog does not name: %d; they are uploads in flight, or leftovers\n",
			store, v.Unknown[store])
	}
	if len(v.DamagedCopiesByBackend) > 0 {
		fmt.Fprintln(w, "Note: the copies of a deleted object count for one more day")
	}
	if len(v.Lost) == 0 && len(v.UnreachableBackends) > 0 {
		fmt.Fprintln(w, "The check is incomplete, so objects may be lost; see: spikectl object store status")
		return
	}
	if len(v.Lost) == 0 {
		fmt.Fprintln(w, "No object is known to be lost.")
		return
	}
	fmt.Fprintln(w, "LOST: objects without a good copy of some of their bytes:", len(v.Lost))
	rows := [][]string{{"TENANT", "BUCKET", "KEY", "VERSION", "SIZE"}}
	for _, o := range v.Lost {
		rows = append(rows, []string{
			o.Tenant, o.Bucket, quoteIfUnprintable(o.Key), o.Version, formatBytes(uint64(o.Size)),
		})
	}
	printTable(w, rows...)
}
