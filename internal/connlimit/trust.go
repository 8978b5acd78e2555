package connlimit

import (
	"crypto/tls"
	"errors"
	"sync"
	"time"
)

// trust judges the certificates of open connections again: when they end, and when trust changes.
type trust struct {
	verify func(tls.ConnectionState) error
	grace  time.Duration
	begin  sync.Once // starts runTrust

	mu    sync.Mutex // guards the fields below
	links map[*link]bool
}

// link is an open connection.
type link struct {
	state tls.ConnectionState
	close func()
	end   *time.Timer
}

var errEnded = errors.New("its certificate has ended")

// Watch closes a connection that this process has dialled when the gate would no longer accept the
// other side. The caller must call stop when the connection ends.
func (g *Gate) Watch(state tls.ConnectionState, close func()) (stop func()) {
	return g.watch(state, nil, close)
}

// watch does the same. If changed is closed, trust has changed since the handshake.
func (g *Gate) watch(state tls.ConnectionState, changed <-chan struct{}, close func()) (stop func()) {
	t := &g.trust
	if g.cfg.Changed != nil {
		t.begin.Do(func() { g.start(g.runTrust) })
	}
	l := &link{state: state, close: close}
	t.mu.Lock()
	t.links[l] = true
	t.mu.Unlock()
	g.await(l)
	select {
	case <-changed:
		g.judge(l)
	default:
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.links, l)
		l.end.Stop()
	}
}

// runTrust judges all connections after each change.
func (g *Gate) runTrust() {
	for {
		changed := g.changed() // before the judgement, so that no change is missed
		g.trust.mu.Lock()
		links := make([]*link, 0, len(g.trust.links))
		for l := range g.trust.links {
			links = append(links, l)
		}
		g.trust.mu.Unlock()
		for _, l := range links {
			g.judge(l)
		}
		select {
		case <-changed:
		case <-g.done:
			return
		}
	}
}

// await judges l when its certificates have ended and the grace is over.
func (g *Gate) await(l *link) {
	t := &g.trust
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.links[l] {
		l.end = time.AfterFunc(time.Until(l.ends())+t.grace, func() {
			if g.judge(l) {
				g.await(l) // the clock was set back
			}
		})
	}
}

// judge reports whether the other side of l is still trusted, and closes l if not.
func (g *Gate) judge(l *link) bool {
	err := g.trust.verdict(l)
	if err == nil {
		return true
	}
	g.refusals.add(distrusted, "", err)
	l.close()
	return false
}

func (t *trust) verdict(l *link) error {
	switch now, end := time.Now(), l.ends(); {
	case !now.Before(end.Add(t.grace)):
		return errEnded
	case now.After(end) || t.verify == nil:
		return nil
	}
	return t.verify(l.state)
}

// ends returns the time at which the first certificate of the chain ends.
func (l *link) ends() (end time.Time) {
	for i, c := range l.state.PeerCertificates {
		if i == 0 || c.NotAfter.Before(end) {
			end = c.NotAfter
		}
	}
	return end
}
