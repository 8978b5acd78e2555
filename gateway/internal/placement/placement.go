// Package placement decides which stores may hold an object, and how many copies are enough.
//
// It is pure: no clock, randomness or I/O. Every path that puts bytes anywhere asks this package, so
// that residency has one definition: see Rule.AllowsLocation.
//
// It assumes that a store's country is what the operator declared. Nothing can prove it.
package placement

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// BackendLocation is a place for copies, as its operator described it.
type BackendLocation struct {
	Name     string // unique, and never given to another store
	Provider string // company that runs the store
	Region   string // the provider's name of the region
	Country  string // ISO 3166 code of two letters
}

// normalizedProvider is the provider in one spelling.
func (s BackendLocation) normalizedProvider() string {
	return strings.ToLower(strings.TrimSpace(s.Provider))
}

// providerAndRegion is a place that fails as a whole.
func (s BackendLocation) providerAndRegion() [2]string {
	return [2]string{s.normalizedProvider(), s.Region}
}

// countDistinct returns the number of different values that a property has among stores.
func countDistinct[T comparable](stores []BackendLocation, property func(BackendLocation) T) (n int) {
	for i, s := range stores {
		value := property(s)
		if !slices.ContainsFunc(stores[:i], func(earlier BackendLocation) bool { return property(earlier) == value }) {
			n++
		}
	}
	return n
}

// CountProviders returns the number of different providers of stores.
func CountProviders(stores []BackendLocation) int {
	return countDistinct(stores, BackendLocation.normalizedProvider)
}

// HasSameProvider reports whether one company runs both stores.
func (s BackendLocation) HasSameProvider(other BackendLocation) bool {
	return s.normalizedProvider() == other.normalizedProvider()
}

// StorageClass says how many copies an object has, and how they are spread.
type StorageClass struct {
	Name                   string // name in S3's header x-amz-storage-class
	Copies                 int    // number of stores that hold the object
	WriteQuorum            int    // copies that a write waits for, if fewer than Copies; a repair adds the others
	MinProviders           int    // least number of different providers; but see Rule.WithProvidersRelaxedFor
	MinRegions             int    // least number of different regions
	MinProviderRegionPairs int    // least number of different pairs of provider and region
	SingleCountry          bool   // all copies lie in one country
}

// StorageClasses are the classes that exist. The names are AWS's, because its clients refuse others.
var StorageClasses = []StorageClass{
	{Name: "STANDARD", Copies: 3, MinProviders: 2, MinRegions: 2},
	{Name: "ONEZONE_IA", Copies: 2, MinProviders: 2, MinProviderRegionPairs: 2, SingleCountry: true},
	{Name: "STANDARD_IA", Copies: 5, WriteQuorum: 3, MinProviders: 2, MinRegions: 2},
}

// AuditLogClass is the class of archived audit logs, which no client can choose. It has fewer copies if there are fewer
// stores: see Rule.WithProvidersRelaxedFor.
var AuditLogClass = StorageClass{Name: "AUDIT", Copies: 3, WriteQuorum: 2, MinProviders: 2}

// ErrUnknownClass means that no class has this name.
var ErrUnknownClass = errors.New("there is no such storage class")

// ClassByName returns the class with the given name. The empty name selects the first class.
func ClassByName(name string) (StorageClass, error) {
	if name == "" {
		return StorageClasses[0], nil
	}
	if i := slices.IndexFunc(StorageClasses, func(c StorageClass) bool { return c.Name == name }); i >= 0 {
		return StorageClasses[i], nil
	}
	return StorageClass{}, ErrUnknownClass
}

// RegionLock is the set of countries that may hold an object. The zero RegionLock allows every country.
type RegionLock string // sorted codes, separated by commas

// ParseRegionLock reads codes of countries, separated by commas. It refuses everything else, because a lock
// with a mistyped code would hold nothing or too much.
func ParseRegionLock(text string) (RegionLock, error) {
	if text == "" {
		return "", nil
	}
	codes := strings.Split(strings.ToUpper(text), ",")
	for i, code := range codes {
		code = strings.TrimSpace(code)
		if len(code) != 2 || code[0] < 'A' || code[0] > 'Z' || code[1] < 'A' || code[1] > 'Z' {
			return "", fmt.Errorf("%.20q is not a country code; use two-letter codes, such as DE,CH", code)
		}
		codes[i] = code
	}
	slices.Sort(codes)
	return RegionLock(strings.Join(slices.Compact(codes), ",")), nil
}

// ErrNoCommonCountry means that locks have no country in common.
var ErrNoCommonCountry = errors.New("the region locks have no country in common, so no store may hold the data")

// IntersectRegionLocks returns the lock that allows what all given locks allow. Error: ErrNoCommonCountry.
func IntersectRegionLocks(locks ...RegionLock) (common RegionLock, err error) {
	for _, lock := range locks {
		switch {
		case common == "":
			common = lock
		case lock != "":
			both := slices.DeleteFunc(strings.Split(string(common), ","), func(country string) bool {
				return !slices.Contains(strings.Split(string(lock), ","), country)
			})
			if len(both) == 0 {
				return "", ErrNoCommonCountry
			}
			common = RegionLock(strings.Join(both, ","))
		}
	}
	return common, nil
}

// Rule is what the copies of one object must meet.
type Rule struct {
	Class      StorageClass
	RegionLock RegionLock
}

// WriteQuorumRule returns the rule that a write must meet before it is acknowledged.
func (r Rule) WriteQuorumRule() Rule {
	if r.Class.WriteQuorum > 0 {
		r.Class.Copies = r.Class.WriteQuorum
	}
	return r
}

// String describes the rule for an operator.
func (r Rule) String() string {
	if r.RegionLock == "" {
		return r.Class.Name
	}
	return r.Class.Name + " in " + string(r.RegionLock)
}

// AllowsLocation reports whether the store may hold a copy. This is the only definition of residency.
func (r Rule) AllowsLocation(s BackendLocation) bool {
	return r.RegionLock == "" || s.Country != "" && slices.Contains(strings.Split(string(r.RegionLock), ","), s.Country)
}

// IsSatisfiedBy reports whether copies in exactly these stores meet the rule. More copies than the class
// asks for do no harm. A copy in a store that the lock forbids breaks the rule.
func (r Rule) IsSatisfiedBy(stores []BackendLocation) bool {
	if slices.ContainsFunc(stores, func(s BackendLocation) bool { return !r.AllowsLocation(s) }) {
		return false
	}
	c := r.Class
	return countDistinct(stores, func(s BackendLocation) string { return s.Name }) >= max(c.Copies, 1) &&
		CountProviders(stores) >= c.MinProviders &&
		countDistinct(stores, func(s BackendLocation) string { return s.Region }) >= c.MinRegions &&
		countDistinct(stores, BackendLocation.providerAndRegion) >= c.MinProviderRegionPairs &&
		(!c.SingleCountry || countDistinct(stores, func(s BackendLocation) string { return s.Country }) == 1 &&
			stores[0].Country != "")
}

// IsPossibleAmong reports whether some of the stores meet the rule.
func (r Rule) IsPossibleAmong(stores []BackendLocation) bool {
	_, ok := r.ChooseBackends(stores)
	return ok
}

// WithProvidersRelaxedFor returns the rule that applies with these stores. If they cannot meet it at several providers,
// then one provider may hold all copies. stores are all that take copies, whether or not they answer now.
func (r Rule) WithProvidersRelaxedFor(stores []BackendLocation) Rule {
	if r.Class == AuditLogClass {
		allowed := slices.DeleteFunc(slices.Clone(stores), func(s BackendLocation) bool { return !r.AllowsLocation(s) })
		r.Class.Copies = max(1, min(r.Class.Copies, len(allowed)))
		r.Class.WriteQuorum = min(r.Class.WriteQuorum, r.Class.Copies)
	}
	if r.Class.MinProviders > 1 && !r.IsPossibleAmong(stores) {
		r.Class.MinProviders = 1
	}
	return r
}

// MinimumRule returns what the stores must always be able to offer for the rule. For AuditLogClass that is one copy.
func (r Rule) MinimumRule() Rule {
	if r.Class == AuditLogClass {
		r.Class = StorageClass{Name: AuditLogClass.Name, Copies: 1}
	}
	return r
}

// SortByPreference sorts stores for ChooseBackends. Those with less trouble come first. Among equals, each provider's
// first store comes before any provider's second. The seed decides the rest, by rendezvous hashing (Thaler and
// Ravishankar, 1998). So blobs with one seed get the same stores, and different seeds fill the stores evenly.
func SortByPreference(stores []BackendLocation, seed uint64, trouble func(BackendLocation) int) {
	type rank struct {
		trouble, withinProvider int
		hash                    [sha256.Size]byte
	}
	ranks := make(map[string]*rank, len(stores))
	for _, s := range stores {
		ranks[s.Name] = &rank{trouble: trouble(s), hash: sha256.Sum256(fmt.Append(nil, seed, "/", s.Name))}
	}
	compare := func(a, b BackendLocation) int {
		x, y := ranks[a.Name], ranks[b.Name]
		return cmp.Or(x.trouble-y.trouble, x.withinProvider-y.withinProvider, slices.Compare(x.hash[:], y.hash[:]))
	}
	slices.SortFunc(stores, compare)
	seen := map[string]int{}
	for _, s := range stores {
		ranks[s.Name].withinProvider = seen[s.normalizedProvider()]
		seen[s.normalizedProvider()]++
	}
	slices.SortFunc(stores, compare)
}

// ChooseBackends returns the stores for a new object, as indexes of candidates. The candidates are in order
// of preference, and the choice has as many of the first ones as possible. ok is false if no choice
// meets the rule.
func (r Rule) ChooseBackends(candidates []BackendLocation) (chosen []int, ok bool) {
	allowed := slices.DeleteFunc(slices.Clone(candidates), func(s BackendLocation) bool { return !r.AllowsLocation(s) })
	if CountProviders(allowed) < r.Class.MinProviders { // saves a search through all choices
		return nil, false
	}
	var stores []BackendLocation
	var extend func(from int) bool
	extend = func(from int) bool {
		if len(stores) == max(r.Class.Copies, 1) {
			return r.IsSatisfiedBy(stores)
		}
		for i := from; i < len(candidates); i++ {
			if !r.AllowsLocation(candidates[i]) {
				continue
			}
			chosen, stores = append(chosen, i), append(stores, candidates[i])
			if extend(i + 1) {
				return true
			}
			chosen, stores = chosen[:len(chosen)-1], stores[:len(stores)-1]
		}
		return false
	}
	if !extend(0) {
		return nil, false
	}
	return chosen, true
}
