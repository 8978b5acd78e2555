package node_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Open connections end at every TLS port when the authority of their certificate is withdrawn.
func TestConnectionsCloseWhenTheirCAIsRetired(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	svid, err := c.Authority.IssueSVID("/spike/nexus/nexus-2", time.Hour) // which every port accepts
	if err != nil {
		t.Fatal(err)
	}
	certificate := tls.Certificate{PrivateKey: svid.PrivateKey}
	for _, cert := range svid.Certificates {
		certificate.Certificate = append(certificate.Certificate, cert.Raw)
	}
	open := map[string]*tls.Conn{}
	for name, port := range map[string]struct{ address, protocol, request string }{
		"API": {
			strings.TrimPrefix(c.Address(0), "https://"),
			"http/1.1", "GET " + types.RouteHealth + " HTTP/1.1\r\nHost: x\r\n\r\n",
		},
		"Keeper": {c.KeeperAddress(0), "http/1.1", "GET / HTTP/1.1\r\nHost: x\r\n\r\n"},
		"peer":   {c.PeerAddress(0), "h2", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
		defer cancel()
		conn, err := (&tls.Dialer{
			Config: &tls.Config{
				InsecureSkipVerify: true,
				Certificates:       []tls.Certificate{certificate},
				NextProtos:         []string{port.protocol},
			},
		}).DialContext(ctx, "tcp", port.address)
		if err != nil {
			t.Fatal(name, err)
		}
		defer conn.Close()
		fmt.Fprint(conn, port.request)
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			t.Fatalf("the port %s does not answer: %v", name, err)
		}
		open[name] = conn.(*tls.Conn)
	}
	if err := errors.Join(c.Authority.RotateCA(), c.Authority.RetirePreviousCAs()); err != nil {
		t.Fatal(err)
	}
	for name, conn := range open {
		conn.SetReadDeadline(time.Now().Add(30 * time.Second)) // shorter than the ports keep idle connections
		if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the port %s keeps a connection whose authority is not trusted", name)
		}
	}
	// The cluster goes on with its new identities.
	if _, err := c.Client(nodetest.RolePath("superuser")).List(t.Context(), types.ListRequest{}); err != nil {
		t.Error(err)
	}
}

// A peer whose identity is from the development authority says so, unless it is told that it
// belongs to a development cluster.
func TestDevelopmentAuthorityRaisesAnAlarm(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{
		Peers:     2,
		Keepers:   1,
		Configure: func(i int, cfg *node.Config) { cfg.IsDevelopmentCluster = i == 1 },
	})
	for i, want := range []bool{true, false} {
		raised := false
		for _, a := range c.Node(i).Status(ctx).Peers[i].Alarms {
			raised = raised || a.Kind == "development-authority"
		}
		if raised != want {
			t.Errorf("peer %d: the alarm is raised: %v", i+1, raised)
		}
	}
}

// The identity of a peer never changes to another that its agent gives it too. Without its own, it
// sends its clients away and raises an alarm, until it has it again.
func TestPeerWithoutItsIdentity(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1, Configure: nodetest.WithMetrics})
	own := c.Node(0).Status(ctx).Peers[0].ID
	for _, step := range []struct {
		entries []string
		says    string
	}{
		{[]string{"/workload/web"}, "not ready: no identity"},
		{[]string{"/workload/web", "/spike/nexus/" + own}, "ok"},
	} {
		if err := c.Authority.SetRegistrationEntries("/spike/nexus/"+own, step.entries...); err != nil {
			t.Fatal(err)
		}
		nodetest.Eventually(t, step.says, func() error {
			_, said := nodetest.FetchFromMetricsPort(t, c, 0, "/readyz")
			alarms := fmt.Sprint(c.Node(0).Status(ctx).Peers[0].Alarms)
			if said != step.says+"\n" || strings.Contains(alarms, "identity-lost") != (step.says != "ok") {
				return fmt.Errorf("%s %s", said, alarms)
			}
			return nil
		})
		if _, _, err := c.Client(nodetest.RolePath("superuser"), 0).Get(ctx,
			"a", 0); secret.CodeOf(err) != secret.CodeNotFound {
			t.Errorf("with %v: %v", step.entries, err)
		}
	}
}
