package keeper

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

type fakeClock struct{ at time.Time }

func (h *fakeClock) now() time.Time { return h.at }

func TestCallerRateLimits(t *testing.T) {
	t.Parallel()
	clock := &fakeClock{time.Unix(1000, 0)}
	a := newCallerLimiters(clock.now)
	admitted := func(peer, route string, times int) (n int) {
		for range times {
			ok, _ := a.allowRequest(peer, route)
			if ok && route == routeFetchShare {
				ok, _ = a.allowShareRequest(peer, route)
			}
			if ok {
				n++
			}
		}
		return n
	}
	if n := admitted("p1", routeFetchShare, 50); n != 10 {
		t.Errorf("%d shares at once", n)
	}
	if n := admitted("p2", routeFetchShare, 3) + admitted("p1", routeProveShare, 50); n != 53 {
		t.Errorf("%d of 53: another peer's requests, or other operations, count", n)
	}
	clock.at = clock.at.Add(3 * time.Second)
	if n := admitted("p1", routeFetchShare, 50); n != 3 {
		t.Errorf("%d shares after three seconds", n)
	}
	clock.at = clock.at.Add(time.Hour)
	if n := admitted("p1", routeFetchShare, 50); n != 10 {
		t.Errorf("%d shares at once after an hour", n)
	}
	if n := admitted("p3", routePlaceShare, 500); n != 100 {
		t.Errorf("%d placed at once", n)
	}
	clock.at = clock.at.Add(-time.Hour) // a clock that goes back adds no tokens
	if n := admitted("p1", routeFetchShare, 50); n != 0 {
		t.Errorf("%d shares from the past", n)
	}
	warned := 0
	for range 200 {
		if _, first := a.allowRequest("p4", routeListShares); first {
			warned++
		}
	}
	if warned != 1 {
		t.Errorf("%d of 100 refusals were worth a word", warned)
	}
	if n := admitted("p5", routeProveShare, 99); n != 99 {
		t.Errorf("%d proofs at once", n)
	}
}

// No sequence of requests gets more than the burst and the rate allow. The list of clients stays
// within its bound, and includes the latest client.
func TestCallerLimitersAgainstAModel(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		clock := &fakeClock{time.Unix(1000, 0)}
		began := clock.at
		a := newCallerLimiters(clock.now)
		admitted, asked := 0, 0
		for range rapid.IntRange(1, 300).Draw(t, "steps") {
			clock.at = clock.at.Add(time.Duration(rapid.IntRange(0, 2000).Draw(t, "ms")) * time.Millisecond)
			asked++
			a.allowRequest("p", routeFetchShare)
			if ok, _ := a.allowShareRequest("p", routeFetchShare); ok {
				admitted++
			}
			if rapid.Bool().Draw(t, "other") {
				a.allowRequest(fmt.Sprint("q", rapid.IntRange(0, 20).Draw(t, "peer")), routeListShares)
			}
		}
		if most := 10 + clock.at.Sub(began).Seconds(); float64(admitted) > most+1e-6 {
			t.Fatalf("%d of %d admitted in %s", admitted, asked, clock.at.Sub(began))
		}
		for _, e := range a.list() {
			if e.Peer == "p" && (e.Count != uint64(asked) || e.Refused != uint64(asked-admitted) || e.Op != "fetch") {
				t.Fatalf("%+v after %d requests", e, asked)
			}
		}
		for i := range 3 * maxTrackedCallers {
			clock.at = clock.at.Add(time.Millisecond)
			a.allowRequest(fmt.Sprint("r", i), routeListShares)
		}
		list := a.list()
		if len(list) != maxTrackedCallers || list[0].Peer != fmt.Sprint("r", 3*maxTrackedCallers-1) {
			t.Fatalf("%d are remembered, %s last", len(list), list[0].Peer)
		}
	})
}

// A peer that cannot unseal itself stays within the limit, however long it tries, and even if five
// peers share one identity. The pauses are those of runUnseal in package keymanager.
func TestUnsealingIsWithinTheLimits(t *testing.T) {
	t.Parallel()
	clock := &fakeClock{time.Unix(1000, 0)}
	a := newCallerLimiters(clock.now)
	for range 5 {
		a.allowShareRequest("/spike/nexus", routeFetchShare) // all at the same time, as after a power failure
	}
	one := newCallerLimiters(clock.now)
	pause := 100 * time.Millisecond
	for i := range 100 {
		if ok, _ := one.allowShareRequest("/spike/nexus/nexus-1", routeFetchShare); !ok {
			t.Fatalf("attempt %d was refused", i+1)
		}
		pause = min(pause*2, 5*time.Second)
		clock.at = clock.at.Add(pause)
	}
	for i := range 100 {
		for range 5 {
			if ok, _ := a.allowShareRequest("/spike/nexus", routeFetchShare); !ok {
				t.Fatalf("round %d of five was refused", i+1)
			}
		}
		clock.at = clock.at.Add(5 * time.Second)
	}
}

func TestRefusalsAreLoggedAgainAfterAQuietTime(t *testing.T) {
	t.Parallel()
	clock := &fakeClock{time.Unix(1000, 0)}
	a := newCallerLimiters(clock.now)
	for i, c := range []struct {
		pause time.Duration
		want  bool
	}{{0, true}, {throttleLogInterval, false}, {throttleLogInterval, false}, {throttleLogInterval + 1, true}} {
		clock.at = clock.at.Add(c.pause)
		var first bool
		for range shareFetchRateLimit.burst + 1 {
			_, first = a.allowShareRequest("p", routeFetchShare)
		}
		if first != c.want {
			t.Errorf("%d: logged %t", i, first)
		}
	}
}

// A full list drops its oldest entry. The longest list still fits into a status.
func TestCallerListKeepsTheNewest(t *testing.T) {
	t.Parallel()
	clock := &fakeClock{time.Unix(1000, 0)}
	a := newCallerLimiters(clock.now)
	var want []string
	for i := range maxTrackedCallers {
		clock.at = clock.at.Add(time.Second)
		long, short := fmt.Sprint("a", i, strings.Repeat("x", 2000)), fmt.Sprintf("b%0199d", i)
		a.allowRequest(short, routeSpikeStoreShare)
		a.allowRequest(long, routeSpikeStoreShare)
		want = slices.Insert(want, 0, long[:200]+"...", short)
	}
	answer := encodeStatusResponse(Status{Callers: a.list()})
	s, err := parseStatus(answer)
	if len(answer) > maxStatusResponseBytes ||
		!slices.EqualFunc(s.Callers, want[:maxTrackedCallers],
			func(a CallerStats, peer string) bool { return a.Peer == peer }) {
		t.Errorf("%d bytes, %v: %v", len(answer), err, s.Callers)
	}
}
