package authz

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// Errors of NewPlacementRule. They are wrapped in messages that the caller may see.
var (
	ErrInvalidRegionLock      = errors.New("the region lock cannot be used")
	ErrUnsatisfiablePlacement = errors.New("too few stores match the storage class and the region lock")
)

// NewPlacementRule returns the placement rule of a bucket that the holder of the grant creates. countries has codes
// such as "DE,CH" or "DE+CH", and class names a storage class. If one is empty, the grant's applies. stores are
// the stores that take new copies.
//
// Errors: ErrInvalidRegionLock, ErrUnsatisfiablePlacement, placement.ErrUnknownClass.
func (g Grant) NewPlacementRule(
	countries, class string, stores []placement.BackendLocation,
) (rule placement.Rule, err error) {
	if rule, err = OverridePlacementRule(g.PlacementRule, countries, class); err != nil {
		return rule, err
	}
	if rule.RegionLock != g.PlacementRule.RegionLock {
		for country := range strings.SplitSeq(string(rule.RegionLock), ",") {
			if !slices.ContainsFunc(stores, func(s placement.BackendLocation) bool {
				return s.Country == country && g.PlacementRule.AllowsLocation(s)
			}) {
				return rule, fmt.Errorf("%w: %s has no store that the caller's grant allows",
					ErrInvalidRegionLock, country)
			}
		}
	}
	if !rule.WithProvidersRelaxedFor(stores).IsPossibleAmong(stores) {
		return rule, fmt.Errorf("%w (%s); choose another class or more countries, or have an operator add a store",
			ErrUnsatisfiablePlacement, rule)
	}
	return rule, nil
}

// OverridePlacementRule returns a rule with other countries and another class, as far as these are not empty. It checks
// only their spelling. Errors: ErrInvalidRegionLock, placement.ErrUnknownClass.
func OverridePlacementRule(rule placement.Rule, countries, class string) (_ placement.Rule, err error) {
	if countries != "" {
		if rule.RegionLock, err = placement.ParseRegionLock(strings.ReplaceAll(countries, "+", ",")); err != nil {
			return rule, fmt.Errorf("%w: it takes two-letter codes of countries, such as DE+CH", ErrInvalidRegionLock)
		}
	}
	if class != "" {
		rule.Class, err = placement.ClassByName(class)
	}
	return rule, err
}
