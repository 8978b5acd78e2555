package e2e

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// First the SVIDs are replaced repeatedly, then the authority that signs them. Then the old
// authority is no longer trusted. No request fails, the leader stays, and no peer accepts an SVID
// of the old authority.
func TestSlowRotationOfIdentities(t *testing.T) {
	t.Parallel()
	const life = 6 * time.Second
	c := newFaultCluster(t, harness.Options{Voters: 3, Keepers: 3, SVIDLifetime: life})
	operator := c.client(harness.SuperuserPath)
	old, err := c.Authority.IssueSVID(harness.SuperuserPath, time.Hour)
	c.must(err)
	oldBundle := c.Authority.Bundle()
	if err := readOnce(newHTTPClient(identity.NewSVIDSource(old, oldBundle)), c.APIs(0)[0]); err != nil {
		t.Fatal(err)
	}
	term := settled(c, operator)

	done := make(chan struct{})
	var wg sync.WaitGroup
	var asking sync.RWMutex // held for reading during a request
	var sources []*identity.SVIDSource
	for i := range c.Peers() {
		source, err := c.Source(ctx, harness.SuperuserPath)
		c.must(err)
		t.Cleanup(func() { source.Close() })
		sources = append(sources, source)
		wg.Go(func() {
			// This client keeps its connections and makes no retries.
			for cl := newHTTPClient(source); ; {
				select {
				case <-done:
					return
				default:
				}
				asking.RLock()
				err := readOnce(cl, c.APIs(i)[0])
				asking.RUnlock()
				if err != nil {
					t.Errorf("through %s: %v", harness.PeerName(i), err)
					return
				}
			}
		})
	}
	renewed := func(what string) {
		t.Helper()
		since := time.Now()
		c.eventually(what, func() error {
			s, err := status(operator)
			if err != nil {
				return err
			}
			for _, p := range s.Peers {
				if !p.SVIDExpiry.After(since.Add(life)) {
					return fmt.Errorf("the SVID of %s ends at %s", p.ID, p.SVIDExpiry)
				}
			}
			if time.Since(since) < life {
				return errors.New("some connection may be an old one")
			}
			return nil
		})
	}
	renewed("each peer has a new SVID")
	// SPIRE publishes a new authority long before it signs an SVID with it. This one does both at once, so
	// the clients wait until they know the new authority.
	asking.Lock()
	c.must(c.Authority.RotateCA())
	next, err := c.Authority.IssueSVID(harness.SuperuserPath, time.Hour)
	c.must(err)
	for _, s := range sources {
		verify := s.ClientTLSConfig(func(spiffeid.ID) error { return nil }).VerifyConnection
		c.eventually("the client knows the new authority", func() error {
			return verify(tls.ConnectionState{PeerCertificates: next.Certificates})
		})
	}
	asking.Unlock()
	renewed("each peer has an SVID of the new authority")
	c.must(c.Authority.RetirePreviousCAs())
	renewed("each peer has the new bundle alone")
	close(done)
	wg.Wait()

	if now := settled(c, operator); now != term {
		t.Errorf("the term was %d and is %d: a leader was lost", term, now)
	}
	if err := readOnce(newHTTPClient(identity.NewSVIDSource(old, c.Authority.Bundle())), c.APIs(0)[0]); err == nil {
		t.Error("an SVID of the old authority was admitted")
	}
	if err := readOnce(newHTTPClient(identity.NewSVIDSource(next, oldBundle)), c.APIs(0)[0]); err == nil {
		t.Error("a peer shows an SVID of the old authority")
	}
	if err := readOnce(newHTTPClient(identity.NewSVIDSource(next, c.Authority.Bundle())), c.APIs(0)[0]); err != nil {
		t.Errorf("with an SVID of the new authority: %v", err)
	}
}

// newHTTPClient returns an HTTP client that keeps its connections.
func newHTTPClient(as *identity.SVIDSource) *http.Client {
	return &http.Client{
		Timeout:   timeout,
		Transport: &http.Transport{TLSClientConfig: as.ClientTLSConfig(func(spiffeid.ID) error { return nil })},
	}
}

// readOnce reads through one peer, with one request.
func readOnce(cl *http.Client, api string) error {
	status, body, err := post(cl, api+types.RouteSecretList, `{"prefix":""}`)
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("%d: %s", status, body)
	}
	return err
}

// settled waits for a leader and returns its term.
func settled(c *faultCluster, operator *client.Client) uint64 {
	c.t.Helper()
	c.leader(operator)
	s, err := status(operator)
	c.must(err)
	return s.Term
}
