package catalogbackup

import (
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// classesByStrength are tried in this order, because few copies are better than none. The weakness of a part is the
// index of the first class that it meets.
var classesByStrength = []placement.StorageClass{
	{Copies: 3, MinProviders: 2}, {Copies: 2, MinProviders: 2}, {Copies: 3}, {Copies: 2}, {Copies: 1},
}

// firstSingleProviderClassIndex is the least weakness of a part that the loss of one provider would destroy.
const firstSingleProviderClassIndex = 2

// backendsByName is the stores at one moment, by name.
type backendsByName map[string]blob.Backend

func redundancyShortfallAmong(places []placement.BackendLocation, lock placement.RegionLock) int {
	for i, class := range classesByStrength {
		if (placement.Rule{Class: class, RegionLock: lock}).IsPossibleAmong(places) {
			return i
		}
	}
	return len(classesByStrength)
}

// redundancyShortfall returns the weakness of a part. Only copies in active stores count, whether or not these answer
// now.
func (v backendsByName) redundancyShortfall(p backupPart) (worst int) {
	for _, names := range p.BackendSets {
		var places []placement.BackendLocation
		for _, name := range names {
			if v[name].AcceptsCopies {
				places = append(places, v[name].Client.BackendLocation)
			}
		}
		worst = max(worst, redundancyShortfallAmong(places, ""))
	}
	return worst
}

// minRedundancyShortfall returns the weakness that a new part would have now. It is len(classesByStrength) if no store
// answers.
func (v backendsByName) minRedundancyShortfall(lock placement.RegionLock) int {
	var places []placement.BackendLocation
	for _, store := range v {
		if store.AcceptsCopies && store.Health() <= backend.HealthCorrupting {
			places = append(places, store.Client.BackendLocation)
		}
	}
	return redundancyShortfallAmong(places, lock)
}

func (p backupPart) usesBackend(isWanted func(name string) bool) bool {
	return slices.ContainsFunc(p.BackendSets, func(names []string) bool { return slices.ContainsFunc(names, isWanted) })
}
