package backendmanager

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// advice is the next step for each kind of trouble.
var advice = map[backend.Health]string{
	backend.Slow:      "other stores are asked first",
	backend.Lying:     "damaged copies are replaced as they are found; if it goes on, drain the store",
	backend.Full:      "raise its quota, or add a store",
	backend.Skewed:    "compare its clock with the gateway's",
	backend.Forbidden: "give it valid credentials: spikectl object store add",
	backend.Down:      "if it will not come back, drain it",
}

// Status describes the stores and the repairs. It is derived from the rows, and never stored.
func (f *Fleet) Status(ctx context.Context) (s objects.Status, err error) {
	u, err := f.Catalogue.Usage(ctx)
	if err != nil {
		return s, err
	}
	var failing int64
	if s.Due, failing, err = f.Catalogue.Backlog(ctx, u); err != nil {
		return s, err
	}
	if err := f.Refresh(ctx); err != nil { // so that this gateway uses each store that it calls active
		return s, err
	}
	if failing > 0 {
		s.Alarms = append(s.Alarms, fmt.Sprintf("the repair of %d blobs keeps failing, and is retried; the gateway's log says why", failing))
	}
	for _, rule := range u.Rules {
		if !u.Stores.CanMeet(rule) {
			s.Alarms = append(s.Alarms, fmt.Sprintf("there are too few stores for %s; add one: spikectl object store add", rule))
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	names := slices.AppendSeq(slices.Collect(maps.Keys(u.Stores)), maps.Keys(f.members))
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if u.Stores[name].State != catalog.Removed {
			s.Stores = append(s.Stores, f.describe(u, name))
		}
		if alarm := f.alarmOf(u, name); alarm != "" {
			s.Alarms = append(s.Alarms, alarm)
		}
	}
	return s, nil
}

// describe describes one store. The caller holds f.mu.
func (f *Fleet) describe(u catalog.Usage, name string) objects.Store {
	record, known := u.Stores[name]
	m, held, health := f.members[name], holdingsOf(u, name), backend.Forbidden
	if m != nil {
		health = m.store.Health()
	}
	if !known {
		record = catalog.Store{Store: m.store.Store, Bucket: m.store.Config().Bucket, State: "probing"}
	}
	if record.State == catalog.Draining && held.blobs == 0 && !f.Backup.Uses(name) {
		record.State = "drained"
	}
	return objects.Store{Name: name, Provider: record.Provider, Region: record.Region, Country: record.Country, Bucket: record.Bucket,
		State: string(record.State), Health: health.String(), Capabilities: record.Capabilities, Blobs: held.blobs, Bytes: held.bytes}
}

// alarmOf says what is wrong with one store, if anything. The caller holds f.mu.
func (f *Fleet) alarmOf(u catalog.Usage, name string) string {
	m, state := f.members[name], u.Stores[name].State
	switch only := holdingsOf(u, name).only; {
	case state == catalog.Removed && only > 0:
		return fmt.Sprintf("%d blobs lie only in removed stores such as %s; keep its bucket, and add it again: spikectl object store add", only, name)
	case state == "" && m.failure != nil:
		return m.failure.Error()
	case state != catalog.Active:
		return ""
	case m == nil:
		return fmt.Sprintf("store %s has no valid secret, so its copies cannot be read; add it again, or drain it", name)
	}
	if err := u.Stores.CheckPlace(m.store.Store, m.store.Config().Bucket); err != nil {
		return err.Error()
	}
	if health := m.store.Health(); health != backend.Good {
		return fmt.Sprintf("store %s is %s; %s", name, health, advice[health])
	}
	return ""
}
