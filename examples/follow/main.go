// Command follow prints the values of a secret, and prints them again after each change.
//
// It needs an identity (SPIFFE_ENDPOINT_SOCKET) that may read the secret, and the addresses of
// some peers (SPIKE_NEXUS_API_URLS). It needs no password.
package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"slices"

	"github.com/spike-ha/spike-ha/client"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: follow PATH")
		os.Exit(1)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := follow(ctx, os.Args[1]); err != nil && ctx.Err() == nil {
		fmt.Fprintln(os.Stderr, "follow:", err)
		os.Exit(1)
	}
}

func follow(ctx context.Context, path string) error {
	secrets, err := client.Dial(ctx, client.Options{})
	if err != nil {
		return err
	}
	defer secrets.Close()

	// Begin the watch before the first read, so that no change is missed in between.
	watch, err := secrets.Watch(ctx, client.WatchOptions{Path: path})
	if err != nil {
		return err
	}
	for {
		values, response, err := secrets.Get(ctx, path, 0)
		if err != nil {
			return err
		}
		fmt.Printf("version %d\n", response.Version)
		for _, key := range slices.Sorted(maps.Keys(values)) {
			fmt.Printf("  %s: %s\n", key, values[key])
		}
		if _, err := watch.Next(ctx); err != nil {
			return err
		}
	}
}
