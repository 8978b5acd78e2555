// Package clitest runs spikectl, in the test process, against a cluster of package nodetest.
package clitest

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Try runs a command as the superuser at the first peer, and returns all its output.
func Try(c *nodetest.Cluster, args ...string) (output string, status int) {
	var out, errs nodetest.SafeBuffer // a slow command prints a note from another goroutine
	var global []string
	for flag, value := range map[string]string{
		"--socket":     c.WorkloadSocket(nodetest.RolePath("superuser")),
		"--address":    c.Address(0),
		"--trust-root": nodetest.TrustDomain,
		"--timeout":    nodetest.Timeout.String(),
	} {
		if !slices.Contains(args, flag) {
			global = append(global, flag, value)
		}
	}
	status = cli.Main(context.Background(), append(global, args...), strings.NewReader(""), &out, &errs)
	return out.String() + errs.String(), status
}

// Run is like Try, for a command that must succeed.
func Run(t *testing.T, c *nodetest.Cluster, args ...string) string {
	t.Helper()
	output, status := Try(c, args...)
	if status != cli.ExitOK {
		t.Fatalf("spikectl %v ends with %d: %s", args, status, output)
	}
	return output
}
