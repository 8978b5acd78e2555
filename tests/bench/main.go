// Command bench measures a cluster of the real programs over mutual TLS. In the same run and with the
// same client it measures a server that only echoes: the floor. So most rows are ratios, which travel
// from machine to machine better than figures do.
//
// With -target it puts the same load on a server that runs already, such as Vault's.
//
// It needs the machine for itself. Clients and servers share it.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"
)

func main() {
	if socket := os.Getenv(echoSocketEnv); socket != "" {
		fail(serveEcho(socket))
		return
	}
	var (
		o       options
		t       target
		out     = flag.String("out", "bench-results", "`DIRECTORY` for the results, as JSON and as a page")
		check   = flag.Bool("check", false, "measure only what requests cost, and fail if it has grown")
		vault   = flag.Bool("vault-api", false, "measure only a read through Vault's API against a native one")
		seconds = flag.Int("seconds", 2, "`LENGTH` of each of the rounds, in which the floor and the peers take turns")
	)
	flag.StringVar(&o.binaries, "binaries", "bin", "`DIRECTORY` of nexus and keeper")
	flag.BoolVar(&o.full, "full", false, "measure what takes long, too: failover, large states, restores")
	flag.IntVar(&o.secrets, "secrets", 1_000_000, "`NUMBER` of secrets of the large state, with -full")
	flag.DurationVar(&o.steadyDuration, "steady", time.Minute,
		"`LENGTH` of the full load under which elections are counted, with -full")
	flag.IntVar(&o.clients, "clients", 64, "`NUMBER` of clients under full load")
	flag.StringVar(&t.kind,
		"target", "", "`KIND` of a server that runs already: spike, or vault, whose token is in VAULT_TOKEN")
	flag.StringVar(&t.address, "address", "", "`URL` of that server")
	flag.StringVar(&t.ca, "ca", "", "`FILE` with the certificates that vouch for that server, for -target vault")
	flag.Parse()
	o.roundDuration = time.Duration(*seconds) * time.Second
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	r := &results{When: time.Now().UTC()}
	var err error
	switch {
	case *check:
		err = o.checkCostLimits(ctx, r)
	case *vault:
		err = o.measureVaultAPIAlone(ctx, r)
	case t.kind != "":
		err = o.measureTarget(ctx, r, t)
	default:
		err = o.measureCluster(ctx, r)
	}
	fail(os.MkdirAll(*out, 0o755))
	fail(r.write(filepath.Join(*out, "bench")))
	fmt.Printf("\n%s\n%s has the rounds, too\n", r.table(), filepath.Join(*out, "bench.html"))
	fail(err)
}

func fail(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}
