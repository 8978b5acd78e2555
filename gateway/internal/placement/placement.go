// Package placement decides which stores may hold an object, and how many copies are enough.
//
// It is pure: no clock, randomness or I/O. Every path that puts bytes anywhere asks this package, so
// that residency has one definition: see Rule.AllowsLocation.
//
// It assumes that a store's country is what the operator declared. Nothing can prove it.
package placement

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Location is a place for copies, as its operator described it.
type Location struct {
	Name     string // unique, and never given to another store
	Provider string // company that runs the store
	Region   string // the provider's name of the region
	Country  string // ISO 3166 code of two letters
}

// failureDomain is a place that fails as a whole.
func (s Location) failureDomain() string { return s.Provider + "/" + s.Region }

// StorageClass says how many copies an object has, and how they are spread.
type StorageClass struct {
	Name          string // name in S3's header x-amz-storage-class
	Copies        int    // number of stores that hold the object
	WriteQuorum   int    // copies that a write waits for, if fewer than Copies; a repair adds the others
	MinRegions    int    // least number of different regions
	MinSites      int    // least number of different pairs of provider and region
	SingleCountry bool   // all copies lie in one country
}

// StorageClasses are the classes that exist. The names are AWS's, because its clients refuse others.
var StorageClasses = []StorageClass{
	{Name: "STANDARD", Copies: 3, MinRegions: 2},
	{Name: "ONEZONE_IA", Copies: 2, MinSites: 2, SingleCountry: true},
	{Name: "STANDARD_IA", Copies: 5, WriteQuorum: 3, MinRegions: 2},
}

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

// IntersectLocks returns the lock that allows what all given locks allow. Error: ErrNoCommonCountry.
func IntersectLocks(locks ...RegionLock) (common RegionLock, err error) {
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
	Class StorageClass
	Lock  RegionLock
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
	if r.Lock == "" {
		return r.Class.Name
	}
	return r.Class.Name + " in " + string(r.Lock)
}

// AllowsLocation reports whether the store may hold a copy. This is the only definition of residency.
func (r Rule) AllowsLocation(s Location) bool {
	return r.Lock == "" || s.Country != "" && slices.Contains(strings.Split(string(r.Lock), ","), s.Country)
}

// IsSatisfiedBy reports whether copies in exactly these stores meet the rule. More copies than the class
// asks for do no harm. A copy in a store that the lock forbids breaks the rule.
func (r Rule) IsSatisfiedBy(stores []Location) bool {
	names, regions, sites, countries := map[string]bool{}, map[string]bool{}, map[string]bool{}, map[string]bool{}
	for _, s := range stores {
		if !r.AllowsLocation(s) {
			return false
		}
		names[s.Name], regions[s.Region], sites[s.failureDomain()], countries[s.Country] = true, true, true, true
	}
	return len(names) >= max(r.Class.Copies, 1) && len(regions) >= r.Class.MinRegions &&
		len(sites) >= r.Class.MinSites &&
		(!r.Class.SingleCountry || len(countries) == 1 && !countries[""])
}

// ChooseBackends returns the stores for a new object, as indexes of candidates. The candidates are in order
// of preference, and the choice has as many of the first ones as possible. ok is false if no choice
// meets the rule.
func (r Rule) ChooseBackends(candidates []Location) (chosen []int, ok bool) {
	var stores []Location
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
