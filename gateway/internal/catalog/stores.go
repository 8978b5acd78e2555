package catalog

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// ErrNoPlace means that the active stores cannot meet a rule, even if all of them answer.
var ErrNoPlace = errors.New("too few stores fit the class and the region lock")

// State is a stage in the life of a store.
type State string

// The states.
const (
	Active   State = "active"   // takes new copies
	Draining State = "draining" // its copies are being made again elsewhere
	Removed  State = "removed"
)

// Store is a store that has passed its probe. Its place and bucket never change.
type Store struct {
	placement.Store
	Bucket       string
	State        State
	Capabilities []string
}

// Stores are all stores that ever passed a probe, by name.
type Stores map[string]Store

// CanMeet reports whether the active stores are enough for a rule.
func (stores Stores) CanMeet(rule placement.Rule) bool {
	var active []placement.Store
	for _, s := range stores {
		if s.State == Active {
			active = append(active, s.Store)
		}
	}
	_, ok := rule.Choose(active)
	return ok
}

// AreActive reports whether all named stores are active.
func (stores Stores) AreActive(names []string) bool {
	return !slices.ContainsFunc(names, func(name string) bool { return stores[name].State != Active })
}

// CheckPlace returns an error if a store is on record with another place or bucket. Its blobs would be
// lost, or lie in a country that their lock forbids.
func (stores Stores) CheckPlace(place placement.Store, bucket string) error {
	was, known := stores[place.Name]
	if known && (was.Store != place || was.Bucket != bucket) {
		return secret.Errorf(secret.CodeConflict, "store %s is on record with provider %s, region %s, country %s and bucket %s; "+
			"keep these, and give another place another name", was.Name, was.Provider, was.Region, was.Country, was.Bucket)
	}
	return nil
}

// Stores returns all stores, also removed ones.
func (c *Catalogue) Stores(ctx context.Context) (Stores, error) { return c.reader(ctx).stores() }

func (s session) stores() (Stores, error) {
	stores := Stores{}
	return stores, s.each(func(scan scanner) error {
		var one Store
		var capabilities string
		err := scan(&one.Name, &one.Provider, &one.Region, &one.Country, &one.Bucket, &one.State, &capabilities)
		one.Capabilities = strings.Fields(capabilities)
		stores[one.Name] = one
		return err
	}, "SELECT name, provider, region, country, bucket, state, capabilities FROM store")
}

// Register records a store after its probe. A new store is active, and a known one keeps its state.
func (c *Catalogue) Register(ctx context.Context, place placement.Store, bucket string, capabilities []string) error {
	return c.change(ctx, func(tx *transaction) error {
		stores, err := tx.stores()
		if err != nil {
			return err
		}
		if err := stores.CheckPlace(place, bucket); err != nil {
			return err
		}
		return tx.write("", "INSERT INTO store VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT (name) DO UPDATE SET capabilities = $7",
			place.Name, place.Provider, place.Region, place.Country, bucket, string(Active), strings.Join(capabilities, " "))
	})
}

// Placement is the group of blobs that have the same rule and the same stores.
type Placement struct {
	id           int64
	Rule         placement.Rule
	Stores       []string
	Blobs, Bytes int64
}

// Usage says what the stores hold, and what they are needed for.
type Usage struct {
	Stores     Stores
	Placements []Placement
	Rules      []placement.Rule // rules of all buckets and blobs
}

// Usage returns the current usage. Its cost does not depend on the number of blobs.
func (c *Catalogue) Usage(ctx context.Context) (Usage, error) { return c.reader(ctx).usage() }

func (s session) usage() (u Usage, err error) {
	if u.Stores, err = s.stores(); err != nil {
		return u, err
	}
	u.Placements, err = all(s, func(scan scanner) (p Placement, err error) {
		var class, stores string
		if err := scan(&p.id, &class, &p.Rule.Lock, &stores, &p.Blobs, &p.Bytes); err != nil {
			return p, err
		}
		p.Stores = strings.Split(stores, ",")
		p.Rule.Class, err = placement.ClassOf(class)
		return p, err
	}, "SELECT id, class, countries, stores, blobs, size FROM placement")
	if err != nil {
		return u, err
	}
	u.Rules, err = all(s, func(scan scanner) (r placement.Rule, err error) {
		var class string
		if err := scan(&class, &r.Lock); err != nil {
			return r, err
		}
		r.Class, err = placement.ClassOf(class)
		return r, err
	}, "SELECT class, countries FROM bucket UNION SELECT class, countries FROM placement ORDER BY 1, 2")
	return u, err
}

// SetState changes the state of a store, unless check returns an error. check sees the usage with the
// new state, and nothing changes between the check and the commit.
func (c *Catalogue) SetState(ctx context.Context, name string, state State, check func(was State, after Usage) error) error {
	return c.change(ctx, func(tx *transaction) error {
		u, err := tx.usage()
		if err != nil {
			return err
		}
		s, known := u.Stores[name]
		if !known {
			return secret.Errorf(secret.CodeNotFound, "no store of this name is in use; see: spikectl object store status")
		}
		was := s.State
		s.State = state
		u.Stores[name] = s
		if err := check(was, u); err != nil {
			return err
		}
		return tx.write("", "UPDATE store SET state = $1 WHERE name = $2", string(state), name)
	})
}
