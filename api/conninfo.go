package api

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/freeze"
)

// connInfo holds when a connection was opened, and how often this process had been paused until then.
type connInfo struct {
	openedAt          time.Time
	freezeCountAtOpen uint64
}

// connInfoKey is the context key of a request's connInfo.
type connInfoKey struct{}

type connWithInfo struct {
	net.Conn
	info connInfo
}

// connInfoListener notes the opening of each connection before its handshake. Afterwards would be too late: the client
// may send a request before the server has completed the handshake.
type connInfoListener struct {
	net.Listener
	freezeDetector *freeze.ProcessFreezeDetector
}

func (l connInfoListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &connWithInfo{c, connInfo{openedAt: time.Now(), freezeCountAtOpen: l.freezeDetector.FreezeCount()}}, nil
}

func contextWithConnInfo(ctx context.Context, c net.Conn) context.Context {
	if c, ok := connlimit.UnderlyingConn(c).(*connWithInfo); ok {
		return context.WithValue(ctx, connInfoKey{}, c.info)
	}
	return ctx
}

// predatesProcessFreeze reports whether this process was paused since the connection of r was opened. Then r may have
// been sent before the pause. Its client may have given up since and had the response from another peer, so r must not
// be carried out. A request on a newer connection is new, because clients send requests only after the handshake.
func (s *Server) predatesProcessFreeze(r *http.Request) bool {
	info, ok := r.Context().Value(connInfoKey{}).(connInfo)
	return ok && info.freezeCountAtOpen != s.cfg.FreezeDetector.FreezeCount()
}

// certExpiresSoon reports whether the client certificate of r expires soon. The response then asks the client to
// reconnect. A request can still meet an expired certificate, if the connection was idle all that time.
//
// "Soon" means within a quarter of the lifetime that was left when the connection was opened. But it is never more
// than the idle timeout plus 30 s.
func certExpiresSoon(r *http.Request, now time.Time) bool {
	info, ok := r.Context().Value(connInfoKey{}).(connInfo)
	if !ok || r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
		return false
	}
	expiry := r.TLS.PeerCertificates[0].NotAfter
	return expiry.Sub(now) < min(expiry.Sub(info.openedAt)/4, idleTimeout+30*time.Second)
}
