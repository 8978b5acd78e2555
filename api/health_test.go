package api

import (
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

func TestHealthStatus(t *testing.T) {
	t.Parallel()
	fresh := types.Health{Formed: true, Synced: true}
	sealed := types.Health{Formed: true, Synced: true, Initialized: true, Sealed: true, LeaderKnown: true}
	leads := types.Health{Formed: true, Synced: true, Initialized: true, Leader: true, LeaderKnown: true}
	follows := types.Health{Formed: true, Synced: true, Initialized: true, LeaderKnown: true}
	removed := types.Health{Formed: true, Synced: true, Initialized: true, Sealed: true, Removed: true}
	drained := types.Health{
		Formed:      true,
		Synced:      true,
		Initialized: true,
		Leader:      true,
		LeaderKnown: true,
		Draining:    true,
	}
	lost := types.Health{Formed: true, Synced: true, Initialized: true}
	for _, c := range []struct {
		health types.Health
		query  string
		want   int // 0: refused
	}{
		{types.Health{}, "", 501},
		{types.Health{Formed: true, Sealed: true}, "", 503},
		{fresh, "", 501},
		{sealed, "", 503},
		{leads, "", 200},
		{follows, "", 473},
		{lost, "", 474},
		{fresh, "uninitcode=200", 200},
		{sealed, "sealedcode=204&uninitcode=299", 204},
		{leads, "activecode=201", 201},
		{follows, "standbyok", 200},
		{follows, "perfstandbyok=true", 200},
		{follows, "standbyok=false", 473},
		{follows, "perfstandbyok=1&activecode=299", 299},
		{follows, "standbycode=429", 429},
		{follows, "standbycode=429&performancestandbycode=210", 210},
		{leads, "standbycode=429", 200},
		{lost, "standbyok=true&perfstandbyok=true", 474},
		{lost, "haunhealthycode=503", 503},
		{removed, "", 530},
		{removed, "removedcode=410", 410},
		{removed, "sealedcode=200", 530},
		{drained, "", 503},
		{drained, "standbyok=true&activecode=200&sealedcode=200", 503},
		{leads, "drsecondarycode=200&removedcode=500", 200},
		{sealed, "standbyok=true", 503},
		{leads, "sealedcode=99", 0},
		{leads, "sealedcode=600", 0},
		{leads, "sealedcode=x", 0},
		{leads, "standbyok=maybe", 0},
		{leads, "color=red", 0},
		{leads, "sealedcode=200&sealedcode=201", 0},
		{leads, "%zz", 0},
	} {
		got, err := HTTPStatusForHealth(c.health, c.query)
		if got != c.want || (c.want == 0) != (secret.CodeOf(err) == secret.CodeInvalid) {
			t.Errorf("%+v ?%s: %d %v, want %d", c.health, c.query, got, err, c.want)
		}
	}
}
