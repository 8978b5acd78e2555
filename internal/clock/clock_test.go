package clock_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/clock"
)

const year = 365 * 24 * time.Hour

// peer is a machine with a clock that can jump. It is its own link to the others.
type peer struct {
	*clock.Clock
	cfg      clock.Config
	stop     context.CancelFunc
	all      map[string]*peer
	offset   atomic.Int64
	isDown   atomic.Bool
	handlers sync.Map
}

type handler = func(context.Context, []byte) ([]byte, error)

func (p *peer) Handle(kind string, h handler) { p.handlers.Store(kind, h) }

func (p *peer) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	if p.all[to].isDown.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	h, _ := p.all[to].handlers.Load(kind)
	return h.(handler)(ctx, payload)
}

// reset stops the peer, and gives it a Clock that knows nothing.
func (p *peer) reset(offset time.Duration) {
	if p.stop != nil {
		p.stop()
	}
	p.offset.Store(int64(offset))
	p.Clock = clock.New(p.cfg)
	p.RegisterHandlers(p)
}

func (p *peer) run(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	p.stop = stop
	go p.Run(ctx)
}

// start runs one peer for each offset. The first ones are the voters.
func start(t *testing.T, voters int, offsets ...time.Duration) (list []*peer) {
	all := map[string]*peer{}
	var ids []string
	for i, offset := range offsets {
		p, id := &peer{all: all}, fmt.Sprint("nexus-", i)
		p.cfg = clock.Config{
			ID:        id,
			Voters:    func() []string { return ids[:voters] },
			WallClock: func() time.Time { return time.Now().Add(time.Duration(p.offset.Load())) },
			Logger:    slog.New(slog.DiscardHandler),
		}
		p.reset(offset)
		all[id], ids, list = p, append(ids, id), append(list, p)
	}
	for _, p := range list {
		p.run(t)
	}
	synctest.Wait()
	return list
}

func wantTime(t *testing.T, p *peer, offset time.Duration) {
	t.Helper()
	now, err := p.Agreed(t.Context())
	if want := time.Now().Add(offset); err != nil || !now.Equal(want) || !p.Now().Equal(want) {
		t.Errorf("agreed %v, %v; want %v", now, err, want)
	}
}

func TestMinorityIsOutvoted(t *testing.T) {
	for _, c := range []struct {
		voters  int
		offsets []time.Duration
	}{
		{3, []time.Duration{year, 0, 0}},
		{3, []time.Duration{0, -20 * time.Minute, 0}},
		{3, []time.Duration{0, 0, -time.Second}},
		{5, []time.Duration{year, year, 0, 0, 0}},
		{3, []time.Duration{0, 0, year, year, year}}, // learners have no say
	} {
		synctest.Test(t, func(t *testing.T) {
			for i, p := range start(t, c.voters, c.offsets...) {
				wantTime(t, p, 0)
				if alarms := p.Alarms(); (len(alarms) > 0) != (c.offsets[i].Abs() > clock.SkewTolerance) {
					t.Errorf("%v, peer %d: alarms %v", c.offsets, i, alarms)
				}
			}
		})
	}
}

func TestWallClockJumpDoesNotChangeClusterTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := start(t, 3, 0, 0, 0)[0]
		for jump, says := range map[time.Duration]string{year: "ahead of", -time.Hour: "1h0m0s behind"} {
			p.offset.Store(int64(jump))
			if now := p.Now(); !now.Equal(time.Now()) {
				t.Errorf("before the next round: %v", now)
			}
			<-time.After(time.Minute)
			wantTime(t, p, 0)
			if a := p.Alarms(); len(a) != 1 || a[0].Kind != clock.AlarmSkew || !strings.Contains(a[0].Detail, says) {
				t.Errorf("alarms: %v", a)
			}
		}
		p.offset.Store(0)
		if wantTime(t, p, 0); len(p.Alarms()) > 0 {
			t.Errorf("the alarm stays: %v", p.Alarms())
		}
	})
}

func TestAgreedFailsWithoutMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		list := start(t, 3, 0, 0, 0)
		list[2].isDown.Store(true)
		list[0].offset.Store(int64(year))
		<-time.After(time.Minute)
		for _, p := range list[:2] {
			_, err := p.Agreed(t.Context())
			if !errors.Is(err, clock.ErrNoMajority) || !p.Now().Equal(time.Now()) || len(p.Alarms()) != 1 {
				t.Errorf("%v, now %v, alarms %v", err, p.Now(), p.Alarms())
			}
		}
	})
}

// All clocks are corrected. The cluster follows in both directions.
func TestMajorityIsFollowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		list := start(t, 3, 0, 0, 0)
		for _, offset := range []time.Duration{year, 0} {
			for _, p := range list {
				p.offset.Store(int64(offset))
			}
			<-time.After(time.Millisecond)
			wantTime(t, list[0], offset)
		}
	})
}

func TestTimesStayInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := start(t, 3, 0, 0, 0)[0]
		logged := time.Now().Add(time.Second)
		p.Changed(fsm.Delta{
			Events: []fsm.SecretEvent{{UnixNanos: logged.UnixNano()}, {UnixNanos: logged.Add(year).UnixNano()}},
		})
		if now := p.Now(); !now.Equal(logged) {
			t.Errorf("now is %v, after a change at %v", now, logged)
		}
		<-time.After(2 * time.Second)
		wantTime(t, p, 0)
	})
}

// One voter is down, and another restarts with a wrong clock. It dates by the time that the third carries,
// but sets no deadlines by it.
func TestRestartedPeerAdoptsClusterTime(t *testing.T) {
	for _, offset := range []time.Duration{15 * time.Minute, -45 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			list := start(t, 3, 0, 0, 0)
			list[2].isDown.Store(true)
			list[1].offset.Store(int64(year)) // its wall clock is not what it carries
			for _, p := range list[:2] {      // the second takes the time back from the first
				p.reset(offset)
				p.run(t)
				if !p.IsClusterTimeKnown(t.Context()) || !p.Now().Equal(time.Now()) {
					t.Errorf("offset %v: now is %v, want %v", offset, p.Now(), time.Now())
				}
				if _, err := p.Agreed(t.Context()); !errors.Is(err, clock.ErrNoMajority) {
					t.Errorf("offset %v: a carried time counts as a majority: %v", offset, err)
				}
				offset *= 2
			}
		})
	}
}

func TestAdoptedTimeNeverReplacesKnownTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		list := start(t, 3, 0, 0, 0)
		list[2].isDown.Store(true)
		list[1].cfg.Voters = func() []string { return []string{list[1].cfg.ID} } // it confirms its own clock
		list[1].reset(year)
		list[1].run(t)
		<-time.After(time.Minute)
		if now := list[0].Now(); !now.Equal(time.Now()) {
			t.Errorf("now is %v", now)
		}
	})
}

func TestTimeIsUnknownUntilAMajorityAgrees(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		list := start(t, 3, time.Hour, 0, year)
		<-time.After(time.Minute)
		if list[0].IsClusterTimeKnown(t.Context()) {
			t.Error("three different clocks give a known time")
		}
		list[2].offset.Store(0)
		<-time.After(time.Minute)
		if !list[0].IsClusterTimeKnown(t.Context()) {
			t.Error("the time stays unknown")
		}
	})
}
