package devca

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// jwtSVIDLifetime is SPIRE's default.
const jwtSVIDLifetime = 5 * time.Minute

func jwtKeyID(authority *x509.Certificate) string {
	sum := sha256.Sum256(authority.RawSubjectPublicKeyInfo)
	return hex.EncodeToString(sum[:8])
}

// FetchJWTSVID returns a JWT-SVID of the socket's first identity. The key of the authority signs it.
func (w *socketServer) FetchJWTSVID(
	ctx context.Context, r *workload.JWTSVIDRequest,
) (*workload.JWTSVIDResponse, error) {
	if err := checkSecurityHeader(ctx); err != nil {
		return nil, err
	}
	svids, _, _ := w.currentSVID()
	if len(svids.GetSvids()) == 0 || r.SpiffeId != "" && r.SpiffeId != svids.Svids[0].SpiffeId {
		return nil, status.Error(codes.PermissionDenied, "no identity issued")
	}
	if len(r.Audience) == 0 {
		return nil, status.Error(codes.InvalidArgument, "a JWT-SVID needs an audience")
	}
	authority, _ := w.authority.signer()
	key := jose.JSONWebKey{Key: authority.key, KeyID: jwtKeyID(authority.cert)}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key},
		new(jose.SignerOptions).WithType("JWT"))
	if err != nil {
		return nil, err
	}
	id, now := svids.Svids[0].SpiffeId, time.Now()
	token, err := jwt.Signed(signer).Claims(jwt.Claims{
		Subject:  id,
		Audience: r.Audience,
		IssuedAt: jwt.NewNumericDate(now),
		Expiry:   jwt.NewNumericDate(now.Add(jwtSVIDLifetime)),
	}).Serialize()
	return &workload.JWTSVIDResponse{Svids: []*workload.JWTSVID{{SpiffeId: id, Svid: token}}}, err
}

// FetchJWTBundles streams the current keys for JWT-SVIDs, and each later set.
func (w *socketServer) FetchJWTBundles(
	_ *workload.JWTBundlesRequest, s grpc.ServerStreamingServer[workload.JWTBundlesResponse],
) error {
	return w.streamUpdates(s.Context(), func(*workload.X509SVIDResponse) error {
		bundle := jwtbundle.New(w.id.TrustDomain())
		_, roots := w.authority.signer()
		for _, root := range roots {
			if err := bundle.AddJWTAuthority(jwtKeyID(root), root.PublicKey); err != nil {
				return err
			}
		}
		keys, err := bundle.Marshal()
		if err != nil {
			return err
		}
		return s.Send(&workload.JWTBundlesResponse{Bundles: map[string][]byte{w.id.TrustDomain().IDString(): keys}})
	})
}
