package authz_test

import (
	"errors"
	"testing"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

func TestANewBucketStaysWithinItsGrantAndItsStores(t *testing.T) {
	var stores []placement.BackendLocation
	for i, country := range []string{"DE", "DE", "CH", "US"} {
		name := string(rune('a' + i))
		stores = append(stores, placement.BackendLocation{Name: name, Provider: name, Region: name, Country: country})
	}
	grant := authz.Grant{PlacementRule: placement.Rule{Class: placement.StorageClasses[0], RegionLock: "CH,DE,FR"}}
	for _, c := range []struct {
		countries, class, want string
		err                    error
	}{
		{"", "", "STANDARD in CH,DE,FR", nil},
		{"de+ch", "", "STANDARD in CH,DE", nil},
		{"DE", "ONEZONE_IA", "ONEZONE_IA in DE", nil},
		{"DE,US", "", "", authz.ErrInvalidRegionLock},
		{"DE,FR", "", "", authz.ErrInvalidRegionLock},
		{"Germany", "", "", authz.ErrInvalidRegionLock},
		{"DE", "", "", authz.ErrUnsatisfiablePlacement},
		{"", "GLACIER", "", placement.ErrUnknownClass},
	} {
		rule, err := grant.NewPlacementRule(c.countries, c.class, stores)
		if !errors.Is(err, c.err) || err == nil && rule.String() != c.want {
			t.Errorf("%q, %q: %v, %v", c.countries, c.class, rule, err)
		}
	}
}
