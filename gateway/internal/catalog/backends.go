package catalog

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
	"github.com/spike-ha/spike-ha/secret"
)

// ErrTooFewBackends means that the active stores cannot meet a rule, even if all of them answer.
var ErrTooFewBackends = errors.New("too few stores match the storage class and the region lock")

// BackendState is a stage in the life of a store.
type BackendState string

// The states.
const (
	BackendActive   BackendState = "active"   // takes new copies
	BackendDraining BackendState = "draining" // its copies are being made again elsewhere
	BackendRemoved  BackendState = "removed"
)

// BackendRecord is a store that has passed its probe. Its location and bucket never change.
type BackendRecord struct {
	placement.BackendLocation
	Bucket       string
	State        BackendState
	Capabilities []string
}

// BackendMap are all stores that ever passed a probe, by name.
type BackendMap map[string]BackendRecord

type backendRow struct {
	rowResidency
	Name         string       `json:"name"`
	Provider     string       `json:"provider"`
	Region       string       `json:"region"`
	Country      string       `json:"country"`
	Bucket       string       `json:"bucket"`
	State        BackendState `json:"state"`
	Capabilities []string     `json:"capabilities,omitempty"`
}

func (*backendRow) tableName() string { return "store" }

func (r *backendRow) columns() (key, others []any) { return []any{r.Name}, nil }

func newBackendRow(s BackendRecord) *backendRow {
	return &backendRow{rowResidency{}, s.Name, s.Provider, s.Region, s.Country, s.Bucket, s.State, s.Capabilities}
}

func newBackendMap(rows []*backendRow) BackendMap {
	stores := BackendMap{}
	for _, r := range rows {
		place := placement.BackendLocation{Name: r.Name, Provider: r.Provider, Region: r.Region, Country: r.Country}
		stores[r.Name] = BackendRecord{place, r.Bucket, r.State, r.Capabilities}
	}
	return stores
}

// ActiveLocations returns the locations of the stores that take new copies.
func (stores BackendMap) ActiveLocations() (active []placement.BackendLocation) {
	for _, s := range stores {
		if s.State == BackendActive {
			active = append(active, s.BackendLocation)
		}
	}
	return active
}

// LocationsOf returns the locations of the named stores, without those that were removed.
func (stores BackendMap) LocationsOf(names []string) (places []placement.BackendLocation) {
	for _, name := range names {
		if s, ok := stores[name]; ok && s.State != BackendRemoved {
			places = append(places, s.BackendLocation)
		}
	}
	return places
}

// CanSatisfy reports whether the active stores are enough for a rule, if need be at one provider.
func (stores BackendMap) CanSatisfy(rule placement.Rule) bool {
	active := stores.ActiveLocations()
	return rule.WithProvidersRelaxedFor(active).IsPossibleAmong(active)
}

// AreActive reports whether all named stores are active.
func (stores BackendMap) AreActive(names []string) bool {
	return !slices.ContainsFunc(names, func(name string) bool { return stores[name].State != BackendActive })
}

// CheckLocationUnchanged returns an error if a store is registered with another location or bucket. Its blobs would be
// lost, or lie in a country that their lock forbids.
func (stores BackendMap) CheckLocationUnchanged(place placement.BackendLocation, bucket string) error {
	was, known := stores[place.Name]
	if known && (was.BackendLocation != place || was.Bucket != bucket) {
		return secret.Errorf(secret.CodeConflict,
			"store %s is registered with provider %s, region %s, country %s and bucket %s; "+
				"keep these values, or add the new location under another name", was.Name, was.Provider, was.Region,
			was.Country, was.Bucket)
	}
	return nil
}

// Backends returns all stores, also removed ones.
func (c *Catalog) Backends(ctx context.Context) (BackendMap, error) {
	var rows []*backendRow
	err := c.db.Query(ctx, selectRows(c, &rows, nil, ""))
	return newBackendMap(rows), err
}

// RegisterBackend records a store after its probe. A new store is active, and a known one keeps its state.
func (c *Catalog) RegisterBackend(
	ctx context.Context, place placement.BackendLocation, bucket string, capabilities []string,
) error {
	return c.commitBackendChange(ctx, func(tx *transaction, u BackendUsage) error {
		record := BackendRecord{place, bucket, BackendActive, capabilities}
		if known, ok := u.Backends[place.Name]; ok {
			record.State = known.State
		}
		tx.put(newBackendRow(record))
		return u.Backends.CheckLocationUnchanged(place, bucket)
	})
}

// SetBackendState changes the state of a store, unless check returns an error. check sees the usage with the
// new state, and no copy is recorded between the check and the commit.
func (c *Catalog) SetBackendState(
	ctx context.Context, name string, state BackendState, check func(was BackendState, after BackendUsage) error,
) error {
	return c.commitBackendChange(ctx, func(tx *transaction, u BackendUsage) error {
		s, known := u.Backends[name]
		if !known {
			return secret.Errorf(secret.CodeNotFound,
				"no store of this name is in use; see: spikectl object store status")
		}
		was := s.State
		s.State = state
		u.Backends[name] = s
		tx.put(newBackendRow(s))
		return check(was, u)
	})
}

func (c *Catalog) commitBackendChange(ctx context.Context, change func(*transaction, BackendUsage) error) error {
	return c.commit(ctx, func(tx *transaction) error {
		u, err := c.readUsage(func(queries ...sqldb.Statement) error {
			return tx.read(append([]sqldb.Statement{c.dialect.ExclusiveLockStatement(backendsLockID)}, queries...)...)
		})
		if err != nil {
			return err
		}
		return change(tx, u)
	})
}

// PlacementGroup is the group of blobs that have the same rule, stores and state.
type PlacementGroup struct {
	Rule         placement.Rule
	Backends     []string
	State        BlobState
	Blobs, Bytes int64
}

// counterLabel names the group in the table counter.
func (p PlacementGroup) counterLabel() string {
	return strings.Join(append([]string{p.Rule.Class.Name, string(p.Rule.RegionLock), string(p.State)}, p.Backends...),
		" ")
}

// BackendUsage says what the stores hold, and what they are needed for.
type BackendUsage struct {
	Backends       BackendMap
	Placements     []PlacementGroup
	PlacementRules []placement.Rule // rules of all buckets and blobs
}

// NeedsRepair reports whether the blobs of a group have a damaged copy, or whether other stores would suit them better.
func (u BackendUsage) NeedsRepair(p PlacementGroup) bool {
	return p.State != BlobIntact || !u.Backends.AreActive(p.Backends) ||
		!p.Rule.WithProvidersRelaxedFor(u.Backends.ActiveLocations()).IsSatisfiedBy(u.Backends.LocationsOf(p.Backends))
}

// Usage returns the current usage. Its cost depends neither on the number of blobs nor on that of buckets.
func (c *Catalog) Usage(ctx context.Context) (BackendUsage, error) {
	return c.readUsage(func(queries ...sqldb.Statement) error { return c.db.Query(ctx, queries...) })
}

func (c *Catalog) readUsage(read sqldb.TxRunner) (u BackendUsage, err error) {
	groups := sqldb.NewStatement(`SELECT label, CAST(sum(items) AS bigint), CAST(sum(bytes) AS bigint) FROM counter
		WHERE bucket = 0 GROUP BY label HAVING sum(items) > 0 ORDER BY label`)
	groups.OnRow = func(scan sqldb.RowScanner) error {
		var label string
		var p PlacementGroup
		err := scan(&label, &p.Blobs, &p.Bytes)
		fields := strings.Split(label, " ")
		if err != nil || len(fields) < 3 {
			return c.requireIntactRow(false)
		}
		p.Rule = placementRuleFields{rowResidency{placement.RegionLock(fields[1])}, fields[0]}.rule()
		if p.State, p.Backends = BlobState(fields[2]), fields[3:]; len(p.Backends) > 0 {
			u.Placements = append(u.Placements, p)
		}
		if !slices.Contains(u.PlacementRules, p.Rule.MinimumRule()) {
			u.PlacementRules = append(u.PlacementRules, p.Rule.MinimumRule())
		}
		return nil
	}
	var backends []*backendRow
	err = read(selectRows(c, &backends, nil, ""), groups)
	u.Backends = newBackendMap(backends)
	return u, err
}
