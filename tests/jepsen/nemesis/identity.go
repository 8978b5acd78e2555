package nemesis

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// svidLifetime is the lifetime of an SVID. SVIDs are replaced after half of it.
const svidLifetime = 6 * time.Second

// identityNemeses expire, and their authority is replaced. This affects peers, Keepers and clients. A
// peer then accepts no new connection without a valid SVID, and no request of a client whose SVID
// has expired. An existing connection continues while the client's SVID is valid. Between peers, it
// continues until it is due for replacement.
func identityNemeses() []Nemesis {
	short := func(o *harness.Options) { o.SVIDLifetime = svidLifetime }
	return []Nemesis{
		{
			Name:        "svid-short",
			About:       "SVIDs that live for seconds, then another authority, then the old one trusted no more",
			MinDuration: svidLifetime + 2*time.Second,
			Prepare:     short,
			Inject:      rotateAuthority,
		},
		{
			Name:        "identity-down",
			About:       "SVIDs that live for seconds, and their provider down for longer",
			MinDuration: 5 * time.Second,
			Prepare:     short,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				svid, err := t.Authority.IssueSVID(harness.SuperuserPath, time.Hour)
				if err != nil {
					return Fault{}, err
				}
				t.Authority.Pause()
				harm := Fault{
					Description: "no SVID for longer than one lives",
					Silenced:    t.peers(),
					Undo:        func(context.Context) error { return t.Authority.Resume() },
					Check: func(ctx context.Context) error {
						return t.checkSVIDRejected(ctx, svid, t.Authority.Bundle(),
							"who has an SVID is let in by a peer whose own one has ended")
					},
				}
				if !wait.Sleep(ctx, svidLifetime) { // the last SVID has expired
					return harm, ctx.Err()
				}
				return harm, nil
			},
		},
	}
}

// rotateAuthority makes another authority sign, and removes the old one from the trust bundle
// during the fault. The fault had no effect on a peer that has not replaced its SVID.
func rotateAuthority(ctx context.Context, t *Target) (Fault, error) {
	before := time.Now()
	old, err := t.Authority.IssueSVID(harness.SuperuserPath, time.Hour)
	if err != nil {
		return Fault{}, err
	}
	oldBundle := t.Authority.Bundle()
	for _, api := range t.APIs() {
		if err := listOnce(ctx, api, old, oldBundle); err != nil {
			return Fault{}, fmt.Errorf("an SVID that is to be refused later is not admitted before: %w", err)
		}
	}
	if err := t.Authority.RotateCA(); err != nil {
		return Fault{}, err
	}
	return Fault{Description: "another authority signs", Running: t.peers(), Check: func(ctx context.Context) error {
		if err := t.Authority.RetirePreviousCAs(); err != nil {
			return err
		}
		next, err := t.Authority.IssueSVID(harness.SuperuserPath, time.Hour)
		if err != nil {
			return err
		}
		for i, api := range t.APIs() {
			if err := listOnce(ctx, api, next, t.Authority.Bundle()); err != nil {
				return fmt.Errorf("%s does not admit an SVID of the new authority: %w", harness.PeerName(i), err)
			}
		}
		return errors.Join(t.checkSVIDRejected(ctx, old, t.Authority.Bundle(),
			"an SVID of an authority that was retired is admitted"),
			t.checkSVIDRejected(ctx, next, oldBundle, "a peer shows an SVID of an authority that was retired"))
	}, Undo: func(ctx context.Context) error {
		return harness.Poll(ctx, func() error {
			s, err := t.Operator.Status(ctx)
			if err != nil {
				return err
			}
			for _, p := range s.Peers {
				if !p.SVIDExpiry.After(before.Add(svidLifetime + time.Second)) {
					return fmt.Errorf("the SVID of %s ends at %s: it has not been replaced", p.ID, p.SVIDExpiry)
				}
			}
			return nil
		})
	}}, nil
}

// checkSVIDRejected returns an error with the text what when a peer still answers on a new connection. It
// repeats the check, because the peers need time to learn of the change.
func (t *Target) checkSVIDRejected(
	ctx context.Context, svid *x509svid.SVID, bundle *x509bundle.Bundle, what string,
) error {
	limit, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	return harness.Poll(limit, func() error {
		for i, api := range t.APIs() {
			if listOnce(ctx, api, svid, bundle) == nil {
				return fmt.Errorf("%s: %s", harness.PeerName(i), what)
			}
		}
		return nil
	})
}

// listOnce requests a list on a new connection, with the given SVID.
func listOnce(ctx context.Context, api string, svid *x509svid.SVID, bundle *x509bundle.Bundle) error {
	transport := transportWithSVID(svid, bundle)
	defer transport.CloseIdleConnections()
	return list(ctx, transport, api)
}

// transportWithSVID returns a transport that connects with the given SVID, and keeps its connections.
func transportWithSVID(svid *x509svid.SVID, bundle *x509bundle.Bundle) *http.Transport {
	return &http.Transport{
		TLSClientConfig: identity.NewSVIDSource(svid, bundle).ClientTLSConfig(func(spiffeid.ID) error { return nil }),
	}
}

func list(ctx context.Context, transport *http.Transport, api string) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, api+types.RouteSecretList,
		strings.NewReader(`{"prefix":""}`))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, body)
	}
	return err
}
