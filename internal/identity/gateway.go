package identity

import (
	"errors"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// GatewaySPIFFEPath is the path of an S3 gateway's SPIFFE id. A slash and a name may follow. The id has
// no role at Nexus, so a gateway needs a policy like any application.
const GatewaySPIFFEPath = "/spike/gateway"

// ErrNotGateway means that an identity is not an S3 gateway of a trusted domain.
var ErrNotGateway = errors.New("the identity is not a gateway of a trusted domain")

// AuthorizeGateway returns a function that accepts the S3 gateways of these trust domains, and no other
// identity.
func AuthorizeGateway(domains ...string) func(spiffeid.ID) error {
	return func(id spiffeid.ID) error {
		isGateway := strings.HasPrefix(id.Path()+"/", GatewaySPIFFEPath+"/")
		if isGateway && slices.Contains(domains, id.TrustDomain().Name()) {
			return nil
		}
		return ErrNotGateway
	}
}
