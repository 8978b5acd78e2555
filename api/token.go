package api

import (
	"net"
	"net/http"
	"net/netip"
	"strings"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// BearerToken returns the token in the header Authorization, or "".
func BearerToken(r *http.Request) string {
	scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	if !strings.EqualFold(scheme, "Bearer") {
		return ""
	}
	return strings.TrimSpace(token)
}

// AuthenticateTokenOrSVID returns a function for Protocol.Authenticate. If tokenOf finds a token in a request, that
// names the caller, and must be valid. Otherwise the function is that of AuthenticateSVID.
func AuthenticateTokenOrSVID(
	s *store.Store, domains secret.TrustDomains, tokenOf func(*http.Request) string,
) func(*http.Request) (Principal, error) {
	authenticateSVID := AuthenticateSVID(domains)
	return func(r *http.Request) (Principal, error) {
		connection, err := authenticateSVID(r)
		token := tokenOf(r)
		if token == "" || err == errSVIDExpired {
			return connection, err
		}
		caller, err := s.AuthenticateToken(r.Context(), token, connection.Caller.ID)
		check := func() error {
			if caller.Session.Rule == "" { // the token works only with the certificate
				if err := connection.CheckCredential(); err != nil {
					return err
				}
			}
			return s.CheckSession(caller)
		}
		return Principal{Caller: caller, CheckCredential: check}, err
	}
}

// AuthenticateOptionalSVID returns a function for Protocol.Authenticate, for routes that anybody may call. Without an
// SVID, the caller has no id. Such callers have slots and memory of their own, which they share by address.
func AuthenticateOptionalSVID(domains secret.TrustDomains) func(*http.Request) (Principal, error) {
	authenticateSVID := AuthenticateSVID(domains)
	return func(r *http.Request) (Principal, error) {
		principal, err := authenticateSVID(r)
		if err == errNoSVID {
			return Principal{}, nil
		}
		return principal, err
	}
}

// queueKey returns the caller's id. For a caller without one, it is the IPv4 address or the IPv6 network.
func (x *Exchange) queueKey() string {
	if id := x.principal.Caller.ID; id != "" {
		return id
	}
	host, _, _ := net.SplitHostPort(x.HTTP.RemoteAddr)
	if address, err := netip.ParseAddr(host); err == nil && address.Unmap().Is6() {
		return netip.PrefixFrom(address, 64).Masked().String()
	}
	return host
}
