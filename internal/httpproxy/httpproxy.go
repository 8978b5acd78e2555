// Package httpproxy sends the requests of a client with mutual TLS through the proxy that HTTPS_PROXY and
// NO_PROXY name. The proxy only forwards a tunnel, so both ends still authenticate each other.
//
// It is for clients of the cluster. Peers and Keepers always connect to each other directly.
package httpproxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"

	"golang.org/x/net/http/httpproxy"
)

// ConfigureFromEnvironment makes t dial with dialer, and follow the proxy variables as they are now. It returns t. As
// with http.ProxyFromEnvironment, requests to localhost and to loopback addresses never use a proxy.
//
// A proxy with the scheme https is verified with the system's authorities. net/http would verify it with
// t.TLSClientConfig, which accepts only SVIDs. So t sees a plain proxy, and the dial function adds TLS.
func ConfigureFromEnvironment(t *http.Transport, dialer *net.Dialer) *http.Transport {
	proxyFor := httpproxy.FromEnvironment().ProxyFunc()
	var tlsProxy atomic.Value // host:port of the proxy, if it has the scheme https
	t.Proxy = func(r *http.Request) (*url.URL, error) {
		proxy, err := proxyFor(r.URL)
		if proxy == nil || proxy.Scheme != "https" {
			return proxy, err
		}
		address := net.JoinHostPort(proxy.Hostname(), cmp.Or(proxy.Port(), "443"))
		tlsProxy.Store(address)
		return &url.URL{Scheme: "http", User: proxy.User, Host: address}, nil
	}
	t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		if tlsProxy.Load() == address {
			return (&tls.Dialer{NetDialer: dialer}).DialContext(ctx, network, address)
		}
		return dialer.DialContext(ctx, network, address)
	}
	t.OnProxyConnectResponse = func(_ context.Context, proxy *url.URL, _ *http.Request, r *http.Response) error {
		if r.StatusCode == http.StatusOK {
			return nil
		}
		return fmt.Errorf("the proxy %s refused the tunnel with status %d (%s); check HTTPS_PROXY and NO_PROXY",
			proxy.Host, r.StatusCode, http.StatusText(r.StatusCode))
	}
	return t
}
