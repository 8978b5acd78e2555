// Command follow prints the values of a secret, and prints them again after each change.
//
// It needs an identity (SPIFFE_ENDPOINT_SOCKET) that may read the secret, and the addresses of
// some peers (SPIKE_NEXUS_API_URLS). It needs no password.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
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
	source, err := identity.Open(ctx, identity.Options{})
	if err != nil {
		return err
	}
	defer source.Close()
	secrets, err := client.New(client.Config{
		Addresses: strings.Split(os.Getenv("SPIKE_NEXUS_API_URLS"), ","),
		TLS:       source.Client(identity.AuthorizeNexus("spike.ist")),
	})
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
		values, answer, err := secrets.Get(ctx, path, 0)
		if err != nil {
			return err
		}
		fmt.Printf("version %d\n", answer.Version)
		for _, key := range sorted(values) {
			fmt.Printf("  %s: %s\n", key, values[key])
		}
		if _, err := watch.Next(ctx); err != nil {
			return err
		}
	}
}

func sorted(values map[string]string) (keys []string) {
	for key := range values {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	return keys
}
