package placement_test

import (
	"math/bits"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

var stores = rapid.Custom(func(t *rapid.T) placement.BackendLocation {
	return placement.BackendLocation{
		Name:     rapid.StringMatching(`[a-h]`).Draw(t, "name"),
		Provider: rapid.SampledFrom([]string{"p", "q", "r"}).Draw(t, "provider"),
		Region:   rapid.SampledFrom([]string{"north", "south", "west"}).Draw(t, "region"),
		Country:  rapid.SampledFrom([]string{"DE", "CH", "US", ""}).Draw(t, "country"),
	}
})

var rules = rapid.Custom(func(t *rapid.T) placement.Rule {
	lock, err := placement.ParseRegionLock(rapid.SampledFrom([]string{"", "DE", "ch, de", "US"}).Draw(t, "lock"))
	if err != nil {
		t.Fatal(err)
	}
	return placement.Rule{Class: rapid.SampledFrom(placement.StorageClasses).Draw(t, "class"), RegionLock: lock}
})

func candidates(t *rapid.T) []placement.BackendLocation {
	return rapid.SliceOfNDistinct(stores, 0, 8, func(s placement.BackendLocation) string { return s.Name }).Draw(t,
		"candidates")
}

func TestChooseFindsAChoiceIfThereIsOne(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rule, all := rules.Draw(t, "rule"), candidates(t)
		possible := false
		for set := range 1 << len(all) {
			if bits.OnesCount(uint(set)) != rule.Class.Copies {
				continue
			}
			var some []placement.BackendLocation
			for i, s := range all {
				if set>>i&1 == 1 {
					some = append(some, s)
				}
			}
			possible = possible || rule.IsSatisfiedBy(some)
		}
		chosen, ok := rule.ChooseBackends(all)
		if ok != possible {
			t.Fatalf("a choice exists: %v, found: %v", possible, chosen)
		}
		var some []placement.BackendLocation
		for _, i := range chosen {
			some = append(some, all[i])
		}
		if ok && !rule.IsSatisfiedBy(some) {
			t.Fatalf("%v is not enough", some)
		}
	})
}

func TestNoStoreOutsideTheLockIsChosenOrAccepted(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rule, all := rules.Draw(t, "rule"), candidates(t)
		outside := func(s placement.BackendLocation) bool {
			return rule.RegionLock != "" && (s.Country == "" || !strings.Contains(string(rule.RegionLock), s.Country))
		}
		chosen, _ := rule.ChooseBackends(all)
		for _, i := range chosen {
			if outside(all[i]) {
				t.Fatalf("%v was chosen for %q", all[i], rule.RegionLock)
			}
		}
		if slices.ContainsFunc(all, outside) && rule.IsSatisfiedBy(all) {
			t.Fatalf("%v were accepted for %q", all, rule.RegionLock)
		}
	})
}

func TestClassesAreSpread(t *testing.T) {
	at := func(name, provider, region, country string) placement.BackendLocation {
		return placement.BackendLocation{Name: name, Provider: provider, Region: region, Country: country}
	}
	a, b, c, d := at("a", "p", "north", "DE"), at("b", "p", "north", "DE"), at("c", "q", "north", "DE"), at("d",
		"q", "south", "CH")
	for _, tt := range []struct {
		class  string
		stores []placement.BackendLocation
		enough bool
	}{
		{"STANDARD", []placement.BackendLocation{a, b, c}, false}, // one region
		{"STANDARD", []placement.BackendLocation{a, b, d}, true},
		{"STANDARD", []placement.BackendLocation{a, b, at("e", " P", "south", "CH")}, false}, // one provider
		{"STANDARD", []placement.BackendLocation{a, d}, false},
		{"STANDARD", []placement.BackendLocation{a, d, d}, false}, // the same store twice
		{"ONEZONE_IA", []placement.BackendLocation{a, b}, false},  // one site
		{"ONEZONE_IA", []placement.BackendLocation{a, c}, true},
		{"ONEZONE_IA", []placement.BackendLocation{a, d}, false}, // two countries
	} {
		class, err := placement.ClassByName(tt.class)
		if err != nil {
			t.Fatal(err)
		}
		if got := (placement.Rule{Class: class}).IsSatisfiedBy(tt.stores); got != tt.enough {
			t.Errorf("%s in %v: enough is %v", tt.class, tt.stores, got)
		}
	}
}

func TestOneProviderHoldsAllCopiesOnlyIfNoOtherCan(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		rule, all, seed := rules.Draw(t, "rule"), candidates(t), rapid.Uint64().Draw(t, "seed")
		shuffled := rapid.Permutation(all).Draw(t, "order")
		for _, list := range [][]placement.BackendLocation{all, shuffled} {
			placement.SortByPreference(list, seed, func(placement.BackendLocation) int { return 0 })
		}
		if !slices.Equal(all, shuffled) {
			t.Fatalf("one seed prefers %v and %v", all, shuffled)
		}
		indexes, _ := rule.WithProvidersRelaxedFor(all).ChooseBackends(all)
		var chosen []placement.BackendLocation
		for _, i := range indexes {
			chosen = append(chosen, all[i])
		}
		if placement.CountProviders(chosen) < 2 && rule.IsPossibleAmong(all) {
			t.Fatalf("%v were chosen", chosen)
		}
	})
}

func TestParseLockRefusesWhatIsNoCountry(t *testing.T) {
	for _, text := range []string{"EU-WEST", "D", "DE,", ",", "D1", "DE;CH"} {
		if lock, err := placement.ParseRegionLock(text); err == nil {
			t.Errorf("%q is the lock %q", text, lock)
		}
	}
	if lock, err := placement.ParseRegionLock("ch,DE, ch"); err != nil || lock != "CH,DE" {
		t.Errorf("%q, %v", lock, err)
	}
}

func TestCommonAllowsWhatAllLocksAllow(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all, store := rapid.SliceOf(rules).Draw(t, "rules"), stores.Draw(t, "store")
		var locks []placement.RegionLock
		want := true
		for _, rule := range all {
			locks, want = append(locks, rule.RegionLock), want && rule.AllowsLocation(store)
		}
		common, err := placement.IntersectRegionLocks(locks...)
		if got := err == nil && (placement.Rule{RegionLock: common}).AllowsLocation(store); got != want {
			t.Fatalf("%q together allow %s: %v, %v", locks, store.Country, got, err)
		}
	})
}
