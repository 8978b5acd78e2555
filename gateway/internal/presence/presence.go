// Package presence finds out whether another gateway is running, without a clock and without a connection to it.
//
// Each running gateway has an entry in the Nexus cluster. A gateway that asks removes all entries, and those that
// live make new ones. Before that, each puts the entry's random name into its catalog. So the entry also proves whether
// both gateways use the same database, or only copies of it.
//
// The package assumes that a running gateway reaches the cluster. One that is frozen or cut off is not found.
package presence

import (
	"context"
	"crypto/rand"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	// catalogTimeout is the longest wait for the catalog, so that a database that hangs delays no entry.
	catalogTimeout = 2 * time.Second
	// notInCatalogEntryPrefix begins the name of an entry that could not be put into the catalog.
	notInCatalogEntryPrefix = "unproven-"
	catalogLeaseDuration    = 24 * time.Hour
)

// GatewayRegistry keeps the entries of running gateways.
type GatewayRegistry interface {
	// RunningGateways returns the host of each entry, by the entry's name.
	RunningGateways(context.Context) (map[string]string, error)
	RegisterGateway(ctx context.Context, name, host string) error
	// UnregisterGateway succeeds if there is no such entry.
	UnregisterGateway(ctx context.Context, name string) error
	// GatewaysChanged signals changes of the entries.
	GatewaysChanged() <-chan struct{}
}

// GatewayTracker keeps the entry of this gateway, and looks for others. It is not safe for concurrent use.
type GatewayTracker struct {
	Registry GatewayRegistry
	Catalog  *catalog.Catalog
	Log      *slog.Logger

	registryEntryName string // empty before Register
}

// RunningGateway is another gateway that runs.
type RunningGateway struct {
	Host             string
	UsesOtherCatalog bool // false if it uses the same database, or could not reach its own
}

// FindRunningGateway returns a gateway that is running, or nil. It waits for timeout only if one has ended without a
// word. It must be called before Register.
func (t *GatewayTracker) FindRunningGateway(ctx context.Context, timeout time.Duration) (*RunningGateway, error) {
	before, err := t.Registry.RunningGateways(ctx)
	if err != nil || len(before) == 0 {
		return nil, err
	}
	for name := range before {
		if err := t.Registry.UnregisterGateway(ctx, name); err != nil {
			return nil, err
		}
	}
	const pollInterval = 50 * time.Millisecond
	for polls := timeout / pollInterval; polls > 0 && wait.Sleep(ctx, pollInterval); polls-- {
		entries, err := t.Registry.RunningGateways(ctx)
		if err != nil {
			return nil, err
		}
		for name, host := range entries {
			isUnknown, err := t.Catalog.AcquireLease(ctx, name, "", 0)
			return &RunningGateway{host, isUnknown && !strings.HasPrefix(name, notInCatalogEntryPrefix)}, err
		}
	}
	return nil, ctx.Err()
}

// Register makes the entry of this gateway, unless it exists.
func (t *GatewayTracker) Register(ctx context.Context) error {
	entries, err := t.Registry.RunningGateways(ctx)
	if _, exists := entries[t.registryEntryName]; err != nil || exists {
		return err
	}
	t.registryEntryName = rand.Text()
	limited, cancel := context.WithTimeout(ctx, catalogTimeout)
	defer cancel()
	if ok, _ := t.Catalog.AcquireLease(limited, t.registryEntryName, t.registryEntryName, catalogLeaseDuration); !ok {
		t.registryEntryName = notInCatalogEntryPrefix + t.registryEntryName
	}
	host, _ := os.Hostname() // only for messages
	return t.Registry.RegisterGateway(ctx, t.registryEntryName, host)
}

// KeepRegistered makes a new entry whenever another gateway has removed it, until ctx ends.
func (t *GatewayTracker) KeepRegistered(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.Registry.GatewaysChanged():
		}
		for t.Register(ctx) != nil && wait.Sleep(ctx, time.Second) { // the cache reports a cluster that fails
		}
	}
}

// Unregister removes the entry of this gateway, so that the next one need not wait.
func (t *GatewayTracker) Unregister(ctx context.Context) {
	if err := t.Registry.UnregisterGateway(ctx, t.registryEntryName); err != nil {
		t.Log.Warn("failed to unregister this gateway in the Nexus cluster; the next start takes longer", "error", err)
	}
}
