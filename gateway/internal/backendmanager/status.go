package backendmanager

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// adviceByHealth is the next step for each kind of trouble.
var adviceByHealth = map[backend.Health]string{
	backend.HealthSlow:        "other stores are preferred until it recovers",
	backend.HealthCorrupting:  "corrupt copies are replaced as they are found; if this continues, drain the store",
	backend.HealthFull:        "raise its quota, or add a store",
	backend.HealthClockSkewed: "compare its clock with the gateway's",
	backend.HealthForbidden:   "give it valid credentials: spikectl object store add",
	backend.HealthDown:        "if it will not come back, drain it",
}

// Status describes the stores and the repairs. It is derived from the rows, and never stored.
func (f *Manager) Status(ctx context.Context) (s objects.Status, err error) {
	u, err := f.Catalog.Usage(ctx)
	if err != nil {
		return s, err
	}
	failing, err := f.Catalog.CountFailingRepairs(ctx)
	if err != nil {
		return s, err
	}
	s.PendingRepairs, s.Alarms = summarizeBlobRepairs(u)
	if err := f.RefreshStates(ctx); err != nil { // so that this gateway uses each store that it calls active
		return s, err
	}
	if failing > 0 {
		s.Alarms = append(s.Alarms,
			fmt.Sprintf("the repair of %d blobs keeps failing, and is retried; the gateway's log says why", failing))
	}
	for _, rule := range u.PlacementRules {
		if !u.Backends.CanSatisfy(rule) {
			s.Alarms = append(s.Alarms,
				fmt.Sprintf("there are too few stores for %s; add one: spikectl object store add", rule))
		} else if !rule.IsPossibleAmong(u.Backends.ActiveLocations()) {
			s.Alarms = append(s.Alarms, fmt.Sprintf("one provider holds every copy for %s; "+
				"add a store of another provider: spikectl object store add", rule))
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	names := slices.AppendSeq(slices.Collect(maps.Keys(u.Backends)), maps.Keys(f.backendsByName))
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if u.Backends[name].State != catalog.BackendRemoved {
			s.Backends = append(s.Backends, f.describeBackend(u, name))
		}
		if alarm := f.backendAlarm(u, name); alarm != "" {
			s.Alarms = append(s.Alarms, alarm)
		}
	}
	return s, nil
}

// summarizeBlobRepairs returns the number of blobs that need a repair, and alarms for those that are at risk.
func summarizeBlobRepairs(u catalog.BackendUsage) (pending int64, alarms []string) {
	var lost, damaged, atOneProvider int64
	for _, p := range u.Placements {
		if u.NeedsRepair(p) {
			pending += p.Blobs
		}
		switch {
		case p.State == catalog.BlobLost:
			lost += p.Blobs
		case p.State == catalog.BlobDamaged:
			damaged += p.Blobs
		case placement.CountProviders(u.Backends.LocationsOf(p.Backends)) < 2:
			atOneProvider += p.Blobs
		}
	}
	if lost > 0 {
		alarms = append(alarms,
			fmt.Sprintf("%d blobs have no good copy in any store (those of a deleted object count for one more day); "+
				"to list the lost objects, run: spikectl object store verify", lost))
	}
	if damaged > 0 {
		alarms = append(alarms,
			fmt.Sprintf("%d blobs have a missing or altered copy, and wait for their repair", damaged))
	}
	if atOneProvider > 0 {
		alarms = append(alarms, fmt.Sprintf("%d blobs would be lost with one provider; "+
			"a repair copies them once a store of another provider takes them", atOneProvider))
	}
	return pending, alarms
}

// describeBackend describes one store. The caller holds f.mu.
func (f *Manager) describeBackend(u catalog.BackendUsage, name string) objects.Backend {
	record, known := u.Backends[name]
	m, held, health := f.backendsByName[name], usageOfBackend(u, name), backend.HealthForbidden
	if m != nil {
		health = m.client.Health()
	}
	if !known {
		record = catalog.BackendRecord{
			BackendLocation: m.client.BackendLocation,
			Bucket:          m.client.Config().Bucket,
			State:           "probing",
		}
	}
	if record.State == catalog.BackendDraining && held.blobCount == 0 && !f.CatalogBackup.UsesBackend(name) {
		record.State = "drained"
	}
	return objects.Backend{
		Name:         name,
		Provider:     record.Provider,
		Region:       record.Region,
		Country:      record.Country,
		Bucket:       record.Bucket,
		State:        string(record.State),
		Health:       health.String(),
		Capabilities: record.Capabilities,
		Blobs:        held.blobCount,
		Bytes:        held.bytes,
	}
}

// backendAlarm says what is wrong with one store, if anything. The caller holds f.mu.
func (f *Manager) backendAlarm(u catalog.BackendUsage, name string) string {
	m, state := f.backendsByName[name], u.Backends[name].State
	switch only := usageOfBackend(u, name).blobsStoredOnlyHere; {
	case state == catalog.BackendRemoved && only > 0:
		return fmt.Sprintf("%d blobs exist only in removed stores such as %s; keep its bucket, and add it again: "+
			"spikectl object store add", only, name)
	case state == "" && m.lastErr != nil:
		return m.lastErr.Error()
	case state != catalog.BackendActive:
		return ""
	case m == nil:
		return fmt.Sprintf("store %s has no valid secret, so its copies cannot be read; add it again, or drain it",
			name)
	}
	if err := u.Backends.CheckLocationUnchanged(m.client.BackendLocation, m.client.Config().Bucket); err != nil {
		return err.Error()
	}
	if bucket := m.client.Config().Bucket; f.Credentials.Backends()[name].Bucket != bucket {
		return fmt.Sprintf("the secret of store %s no longer leads to its bucket, so a restore would not find it; "+
			"add the store again with --bucket %s", name, bucket)
	}
	if health := m.client.Health(); health != backend.HealthGood {
		return fmt.Sprintf("store %s is %s; %s", name, health, adviceByHealth[health])
	}
	return ""
}
