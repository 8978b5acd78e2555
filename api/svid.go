package api

import (
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

var (
	errNoSVID = &secret.Error{
		Code:    secret.CodeDenied,
		Message: "the request has no token and no client certificate (SVID)",
	}
	errSVIDExpired = &secret.Error{
		Code:    secret.CodeDenied,
		Reason:  types.ReasonSVIDExpired,
		Message: "the SVID of this connection has expired; reconnect with a new one",
	}
)

// AuthenticateSVID returns a function for Protocol.Authenticate. It takes the caller from the verified certificate
// chain of the connection, for as long as that is valid. No header can change the caller.
func AuthenticateSVID(domains secret.TrustDomains) func(*http.Request) (Principal, error) {
	return func(r *http.Request) (Principal, error) {
		if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
			return Principal{}, errNoSVID
		}
		id, err := identity.PeerID(*r.TLS)
		if err != nil {
			return Principal{}, errSVIDExpired
		}
		expiry := r.TLS.PeerCertificates[0].NotAfter
		check := func() error {
			if time.Now().After(expiry) {
				return errSVIDExpired
			}
			return nil
		}
		return Principal{Caller: domains.ParseCaller(id.TrustDomain().Name(), id.Path()), CheckCredential: check}, nil
	}
}
