package presence_test

import (
	"context"
	"maps"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/presence"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

// fakeRegistry keeps the entries in memory.
type fakeRegistry struct {
	mu      sync.Mutex // guards hosts
	hosts   map[string]string
	changed chan struct{}
}

func (r *fakeRegistry) RunningGateways(context.Context) (map[string]string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.hosts), nil
}

func (r *fakeRegistry) RegisterGateway(_ context.Context, name, host string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hosts[name] = host
	return nil
}

func (r *fakeRegistry) UnregisterGateway(_ context.Context, name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.hosts, name)
	r.changed <- struct{}{}
	return nil
}

func (r *fakeRegistry) GatewaysChanged() <-chan struct{} { return r.changed }

func TestOnlyARunningGatewayIsFound(t *testing.T) {
	registry := &fakeRegistry{hosts: map[string]string{}, changed: make(chan struct{}, 10)}
	running := &presence.GatewayTracker{Registry: registry, Catalog: testkit.NewCatalog(t)}
	testkit.NoError(t, running.Register(t.Context()))
	ctx, crash := context.WithCancel(t.Context())
	var loop sync.WaitGroup
	loop.Go(func() { running.KeepRegistered(ctx) })

	sibling := &presence.GatewayTracker{Registry: registry, Catalog: running.Catalog}
	if found, err := sibling.FindRunningGateway(t.Context(), time.Minute); err != nil || found == nil ||
		found.UsesOtherCatalog {
		t.Errorf("with the same database: %+v, %v", found, err)
	}
	clone := &presence.GatewayTracker{Registry: registry, Catalog: testkit.NewCatalog(t)}
	if found, err := clone.FindRunningGateway(t.Context(), time.Minute); err != nil || found == nil ||
		!found.UsesOtherCatalog {
		t.Errorf("with another database: %+v, %v", found, err)
	}
	crash()
	loop.Wait()
	if found, err := clone.FindRunningGateway(t.Context(), 100*time.Millisecond); err != nil || found != nil {
		t.Errorf("after a crash: %+v, %v", found, err)
	}
}
