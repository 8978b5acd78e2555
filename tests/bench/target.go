package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// target is a server that runs already.
type target struct{ kind, address, ca string }

// measureTarget puts the load of measureCluster on another server: it writes 1,000 secrets below bench/, and
// reads them.
func (o *options) measureTarget(ctx context.Context, r *results, t target) error {
	at, err := url.Parse(t.address)
	if err != nil || at.Scheme != "https" || at.Port() == "" {
		return errors.New("-address is not https://HOST:PORT")
	}
	s := &server{address: at.Host, config: &tls.Config{ServerName: at.Hostname()}}
	var read, write func(n int) []byte
	switch t.kind {
	case "spike":
		socket := os.Getenv("SPIFFE_ENDPOINT_SOCKET")
		source, err := openIdentity(ctx, socket)
		if err != nil {
			return err
		}
		s.config = source.ClientTLSConfig(allowAnyID)
		read = func(n int) []byte {
			return s.request("POST", types.SpikeRouteSecrets+"?action=get", fmt.Sprintf(`{"path":"bench/%d"}`, n))
		}
		write = func(n int) []byte {
			return s.request("POST", types.SpikeRouteSecrets,
				fmt.Sprintf(`{"path":"bench/%d","values":{"v":"%s"}}`, n, valuePadding))
		}
	case "vault":
		if t.ca != "" {
			pem, err := os.ReadFile(t.ca)
			if err != nil {
				return err
			}
			s.config.RootCAs = x509.NewCertPool()
			s.config.RootCAs.AppendCertsFromPEM(pem)
		}
		s.header = "X-Vault-Token: " + os.Getenv("VAULT_TOKEN") + "\r\n"
		read = func(n int) []byte { return s.request("GET", fmt.Sprintf("/v1/secret/data/bench/%d", n), "") }
		write = func(n int) []byte {
			return s.request("POST", fmt.Sprintf("/v1/secret/data/bench/%d", n),
				fmt.Sprintf(`{"data":{"v":"%s"}}`, valuePadding))
		}
	default:
		return fmt.Errorf("-target %s is unknown: spike or vault", t.kind)
	}
	nobody := cpuTimeFunc()
	load := func(name string, clients int, of func(int) []byte) *loadPlan {
		return &loadPlan{
			name:       fmt.Sprintf("%s, %d clients", name, clients),
			server:     s,
			clients:    clients,
			nthRequest: precomputeRequests(of),
			cpu:        nobody,
		}
	}
	c, err := s.dial(ctx)
	if err != nil {
		return err
	}
	defer c.tls.Close()
	for n := range secretCount {
		if err := c.do(write(n)); err != nil {
			return fmt.Errorf("writing bench/%d: %w", n, err)
		}
	}
	plans := []*loadPlan{
		load("reads", o.clients, read), load("writes", o.clients, write), load("reads", 1, read),
		load("writes", 1, write),
	}
	if err := runInterleaved(ctx, r, o.roundDuration, plans...); err != nil {
		return err
	}
	for _, p := range plans {
		r.add(p.name, medianOf(p, rate), "requests/s")
		r.add("… p50", medianOf(p, p50), "ms")
		r.add("… p99", medianOf(p, func(m measurement) float64 {
			return float64(m.p99) / float64(time.Millisecond)
		}), "ms")
	}
	return nil
}
