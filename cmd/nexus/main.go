// Command nexus runs one peer of a SPIKE HA secrets cluster. node.Config describes its
// settings, and nexus --help lists them.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/internal/node"
)

func main() {
	started := time.Now()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	err := node.NewApp(os.Stderr).RunContext(ctx, os.Args)
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, "nexus:", err)
	if ctx.Err() == nil && node.ShouldSelfRestart(err, time.Since(started)) {
		fmt.Fprintln(os.Stderr, "nexus: restarting")
		fmt.Fprintln(os.Stderr, "nexus: failed to restart:", node.Restart())
	}
	stop()
	os.Exit(node.ExitStatus(err))
}
