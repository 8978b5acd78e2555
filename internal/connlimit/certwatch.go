package connlimit

import (
	"crypto/tls"
	"errors"
	"sync"
	"time"
)

// certWatcher checks the certificates of open connections again: when they end, and when trust changes.
type certWatcher struct {
	verifyCert        func(tls.ConnectionState) error
	expiryGracePeriod time.Duration
	startOnce         sync.Once // starts runCertRevalidation

	mu    sync.Mutex // guards the fields below
	conns map[*watchedConn]bool
}

// watchedConn is an open connection.
type watchedConn struct {
	tlsState    tls.ConnectionState
	close       func()
	expiryTimer *time.Timer
}

var errCertExpired = errors.New("the certificate of the connection has expired")

// WatchCert closes a connection that this process has dialed when the listener would no longer accept the
// other side. The caller must call stop when the connection ends.
func (g *Listener) WatchCert(state tls.ConnectionState, close func()) (stop func()) {
	return g.watchCert(state, nil, close)
}

// watchCert does the same. If changed is closed, trust has changed since the handshake.
func (g *Listener) watchCert(state tls.ConnectionState, changed <-chan struct{}, close func()) (stop func()) {
	t := &g.certWatcher
	if g.cfg.TrustBundleChanged != nil {
		t.startOnce.Do(func() { g.spawn(g.runCertRevalidation) })
	}
	l := &watchedConn{tlsState: state, close: close}
	t.mu.Lock()
	t.conns[l] = true
	t.mu.Unlock()
	g.scheduleExpiryCheck(l)
	select {
	case <-changed:
		g.revalidateCert(l)
	default:
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.conns, l)
		l.expiryTimer.Stop()
	}
}

// runCertRevalidation checks all connections after each change.
func (g *Listener) runCertRevalidation() {
	for {
		changed := g.trustBundleChanged() // before the check, so that no change is missed
		g.certWatcher.mu.Lock()
		links := make([]*watchedConn, 0, len(g.certWatcher.conns))
		for l := range g.certWatcher.conns {
			links = append(links, l)
		}
		g.certWatcher.mu.Unlock()
		for _, l := range links {
			g.revalidateCert(l)
		}
		select {
		case <-changed:
		case <-g.done:
			return
		}
	}
}

// scheduleExpiryCheck checks l when its certificates have ended and the grace is over.
func (g *Listener) scheduleExpiryCheck(l *watchedConn) {
	t := &g.certWatcher
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.conns[l] {
		l.expiryTimer = time.AfterFunc(time.Until(l.expiresAt())+t.expiryGracePeriod, func() {
			if g.revalidateCert(l) {
				g.scheduleExpiryCheck(l) // the clock was set back
			}
		})
	}
}

// revalidateCert reports whether the other side of l is still trusted, and closes l if not.
func (g *Listener) revalidateCert(l *watchedConn) bool {
	err := g.certWatcher.checkCert(l)
	if err == nil {
		return true
	}
	g.rejectionLog.add(reasonCertUntrusted, "", err)
	l.close()
	return false
}

func (t *certWatcher) checkCert(l *watchedConn) error {
	switch now, end := time.Now(), l.expiresAt(); {
	case !now.Before(end.Add(t.expiryGracePeriod)):
		return errCertExpired
	case now.After(end) || t.verifyCert == nil:
		return nil
	}
	return t.verifyCert(l.tlsState)
}

// expiresAt returns the time at which the first certificate of the chain ends.
func (l *watchedConn) expiresAt() (end time.Time) {
	for i, c := range l.tlsState.PeerCertificates {
		if i == 0 || c.NotAfter.Before(end) {
			end = c.NotAfter
		}
	}
	return end
}
