package catalog

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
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
	placement.Location
	Bucket       string
	State        BackendState
	Capabilities []string
}

// BackendMap are all stores that ever passed a probe, by name.
type BackendMap map[string]BackendRecord

// CanSatisfy reports whether the active stores are enough for a rule.
func (stores BackendMap) CanSatisfy(rule placement.Rule) bool {
	var active []placement.Location
	for _, s := range stores {
		if s.State == BackendActive {
			active = append(active, s.Location)
		}
	}
	_, ok := rule.ChooseBackends(active)
	return ok
}

// AreActive reports whether all named stores are active.
func (stores BackendMap) AreActive(names []string) bool {
	return !slices.ContainsFunc(names, func(name string) bool { return stores[name].State != BackendActive })
}

// CheckLocationUnchanged returns an error if a store is registered with another location or bucket. Its blobs would be
// lost, or lie in a country that their lock forbids.
func (stores BackendMap) CheckLocationUnchanged(place placement.Location, bucket string) error {
	was, known := stores[place.Name]
	if known && (was.Location != place || was.Bucket != bucket) {
		return secret.Errorf(secret.CodeConflict,
			"store %s is registered with provider %s, region %s, country %s and bucket %s; "+
				"keep these values, or add the new location under another name", was.Name, was.Provider, was.Region,
			was.Country, was.Bucket)
	}
	return nil
}

// Backends returns all stores, also removed ones.
func (c *Catalog) Backends(ctx context.Context) (BackendMap, error) {
	return c.reader(ctx).queryBackends()
}

func (s querier) queryBackends() (BackendMap, error) {
	stores := BackendMap{}
	return stores, s.forEachRow(func(scan rowScanner) error {
		var one BackendRecord
		var capabilities string
		err := scan(&one.Name, &one.Provider, &one.Region, &one.Country, &one.Bucket, &one.State, &capabilities)
		one.Capabilities = strings.Fields(capabilities)
		stores[one.Name] = one
		return err
	}, "SELECT name, provider, region, country, bucket, state, capabilities FROM store")
}

// RegisterBackend records a store after its probe. A new store is active, and a known one keeps its state.
func (c *Catalog) RegisterBackend(
	ctx context.Context, place placement.Location, bucket string, capabilities []string,
) error {
	return c.commitChange(ctx, func(tx *transaction) error {
		stores, err := tx.queryBackends()
		if err != nil {
			return err
		}
		if err := stores.CheckLocationUnchanged(place, bucket); err != nil {
			return err
		}
		return tx.execLogged("",
			"INSERT INTO store VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT (name) DO UPDATE SET capabilities = $7",
			place.Name, place.Provider, place.Region, place.Country, bucket, string(BackendActive),
			strings.Join(capabilities, " "))
	})
}

// PlacementGroup is the group of blobs that have the same rule and the same stores.
type PlacementGroup struct {
	id           int64
	Rule         placement.Rule
	Backends     []string
	Blobs, Bytes int64
}

// Usage says what the stores hold, and what they are needed for.
type Usage struct {
	Backends   BackendMap
	Placements []PlacementGroup
	Rules      []placement.Rule // rules of all buckets and blobs
}

// Usage returns the current usage. Its cost does not depend on the number of blobs.
func (c *Catalog) Usage(ctx context.Context) (Usage, error) { return c.reader(ctx).queryUsage() }

func (s querier) queryUsage() (u Usage, err error) {
	if u.Backends, err = s.queryBackends(); err != nil {
		return u, err
	}
	u.Placements, err = queryAll(s, func(scan rowScanner) (p PlacementGroup, err error) {
		var class, stores string
		if err := scan(&p.id, &class, &p.Rule.Lock, &stores, &p.Blobs, &p.Bytes); err != nil {
			return p, err
		}
		p.Backends = strings.Split(stores, ",")
		p.Rule.Class, err = placement.ClassByName(class)
		return p, err
	}, "SELECT id, class, countries, stores, blobs, size FROM placement")
	if err != nil {
		return u, err
	}
	u.Rules, err = queryAll(s, func(scan rowScanner) (r placement.Rule, err error) {
		var class string
		if err := scan(&class, &r.Lock); err != nil {
			return r, err
		}
		r.Class, err = placement.ClassByName(class)
		return r, err
	}, "SELECT class, countries FROM bucket UNION SELECT class, countries FROM placement ORDER BY 1, 2")
	return u, err
}

// SetBackendState changes the state of a store, unless check returns an error. check sees the usage with the
// new state, and nothing changes between the check and the commit.
func (c *Catalog) SetBackendState(
	ctx context.Context, name string, state BackendState, check func(was BackendState, after Usage) error,
) error {
	return c.commitChange(ctx, func(tx *transaction) error {
		u, err := tx.queryUsage()
		if err != nil {
			return err
		}
		s, known := u.Backends[name]
		if !known {
			return secret.Errorf(secret.CodeNotFound,
				"no store of this name is in use; see: spikectl object store status")
		}
		was := s.State
		s.State = state
		u.Backends[name] = s
		if err := check(was, u); err != nil {
			return err
		}
		return tx.execLogged("", "UPDATE store SET state = $1 WHERE name = $2", string(state), name)
	})
}
