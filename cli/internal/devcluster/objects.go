package devcluster

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	gatewayName        = "gateway" // the name of the gateway's process and of its directory
	backendAccessKeyID = "gateway" // the access key id at every store
	spiffeIDPrefix     = "spiffe://" + localcluster.TrustDomain
)

// devBackends are the S3 stores of a cluster with objects. Their locations are invented.
var devBackends = []struct{ name, provider, region, country string }{
	{"de-1", "alpha", "frankfurt", "DE"},
	{"de-2", "beta", "berlin", "DE"},
	{"ch-1", "gamma", "zurich", "CH"},
	{"fr-1", "delta", "paris", "FR"},
	{"us-1", "epsilon", "virginia", "US"},
}

// S3URL returns the address of the gateway's S3 port.
func (s Layout) S3URL() string { return "https://" + s.address(1, s3PortOffset) }

// GatewayAdminURL returns the address of the gateway's control port.
func (s Layout) GatewayAdminURL() string { return "https://" + s.address(1, gatewayAdminPortOffset) }

// findProgram returns the path of a program in dir, or else in PATH.
func findProgram(dir, name string) (string, error) {
	for _, candidate := range []string{filepath.Join(dir, name), name} {
		if path, err := exec.LookPath(candidate); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("the program %s is neither next to spikectl (in %s) nor in PATH: "+
		"build it with 'make gateway'", name, dir)
}

// prepareGateway prepares the files and the processes of the stores and the gateway.
func (s *Supervisor) prepareGateway() error {
	gatewayProgram, err := findProgram(s.options.BinDir, "spike-gateway")
	if err != nil {
		return err
	}
	storeProgram, err := findProgram(s.options.BinDir, "versitygw")
	if err != nil {
		return err
	}
	if err := s.dir.prepareGatewayFiles(filepath.Join(s.options.BinDir, "spikectl")); err != nil {
		return err
	}
	certificate, key := s.dir.path(certificateFile), s.dir.path(tlsKeyFile)
	for i, store := range devBackends {
		password, err := s.dir.ensureBackendSecretKey(store.name)
		if err != nil {
			return err
		}
		address := s.layout.address(i+1, backendPortOffset)
		child := s.localCluster.NewChild(storeProgram, store.name, address, "--port", address,
			"--cert", certificate, "--key", key, "--keep-alive", "--quiet",
			"posix", s.dir.path("stores", store.name))
		child.Env = append(child.Env, "ROOT_ACCESS_KEY_ID="+backendAccessKeyID, "ROOT_SECRET_ACCESS_KEY="+password)
		s.backendProcesses = append(s.backendProcesses, child)
	}
	socket, err := s.localCluster.Authority.AddIdentity(identity.GatewaySPIFFEPath)
	if err != nil {
		return err
	}
	address := s.layout.address(1, s3PortOffset)
	s.gatewayProcesses = append(s.gatewayProcesses, s.localCluster.NewChild(gatewayProgram, gatewayName, address,
		"--address", strings.Join(s.layout.APIURLs(), ","), "--trust-root", localcluster.TrustDomain,
		"--endpoint-socket", socket, "--data-dir", s.dir.path(gatewayName),
		"--listen", address, "--control-listen", s.layout.address(1, gatewayAdminPortOffset),
		"--tls-cert", certificate, "--tls-key", key))
	return nil
}

// bringUpGateway starts the gateway last, because it needs its secrets and its stores at once.
func (s *Supervisor) bringUpGateway(ctx context.Context) error {
	s.options.Logf("starting %d stores …", len(devBackends))
	for _, store := range s.backendProcesses {
		if err := store.Start(); err != nil {
			return err
		}
	}
	if err := s.writeGatewaySecrets(ctx); err != nil {
		return fmt.Errorf("failed to write the gateway's secrets: %w", err)
	}
	for _, store := range s.backendProcesses {
		if err := awaitPort(ctx, store.Info()); err != nil {
			return err
		}
	}
	s.options.Logf("waiting until the gateway has probed the stores …")
	socket, err := s.localCluster.Authority.AddIdentity(SPIFFEPathForRole("superuser"))
	if err != nil {
		return err
	}
	if err := s.StartProcess(gatewayName); err != nil {
		return err
	}
	return awaitGateway(ctx, socket, s.Layout(), s.gatewayProcesses[0].Info())
}

// writeGatewaySecrets writes the gateway's policy and secrets. It creates secrets only until that has
// succeeded once, so that a store or a workload that the user has removed stays removed.
func (s *Supervisor) writeGatewaySecrets(ctx context.Context) error {
	cl, done, err := s.Client(ctx, SPIFFEPathForRole("superuser"))
	if err != nil {
		return err
	}
	defer done()
	_, err = cl.PutPolicy(ctx, types.Policy{
		Name:        "dev-gateway",
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: spiffeIDPrefix + identity.GatewaySPIFFEPath},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: "objects/"},
		Permissions: []string{"read", "list", "write"},
	}) // write includes deleting
	if err != nil {
		return err
	}
	authority, err := os.ReadFile(s.dir.path(caCertFile))
	if err != nil {
		return err
	}
	secrets := map[string]map[string]string{"objects/workloads/dev": {
		"spiffeid": "exact:" + spiffeIDPrefix + SPIFFEPathForRole("superuser"), "tenant": "dev", "right": "own",
	}}
	for i, store := range devBackends {
		password, err := s.dir.ensureBackendSecretKey(store.name)
		if err != nil {
			return err
		}
		path := "objects/stores/" + store.name
		secrets[path] = map[string]string{
			"endpoint":    s.backendProcesses[i].Address,
			"access":      backendAccessKeyID,
			"secret":      password,
			"authorities": string(authority),
			"provider":    store.provider,
			"region":      store.region,
			"country":     store.country,
		}
		if err := updateBackendSecret(ctx, cl, path, secrets[path]); err != nil {
			return err
		}
	}
	if _, err := os.Stat(s.dir.path(secretsCreatedMarkerFile)); err == nil {
		return nil
	}
	for path, fields := range secrets {
		_, err := cl.Put(ctx, path, fields, new(secret.Version))
		if err != nil && secret.CodeOf(err) != secret.CodeConflict { // a conflict: it exists
			return err
		}
	}
	return durable.Replace(s.dir.path(secretsCreatedMarkerFile), nil)
}

// updateBackendSecret writes the current endpoint and authority into the secret of a store. It keeps the
// fields that the gateway has added. A secret with another key is about a store of the user's.
func updateBackendSecret(ctx context.Context, cl *client.Client, path string, want map[string]string) error {
	have, answer, err := cl.Get(ctx, path, 0)
	if secret.CodeOf(err) == secret.CodeNotFound {
		return nil
	}
	if err != nil || have["secret"] != want["secret"] {
		return err
	}
	next := maps.Clone(have)
	next["endpoint"], next["authorities"] = want["endpoint"], want["authorities"]
	if !maps.Equal(next, have) {
		_, err = cl.Put(ctx, path, next, &answer.Version)
	}
	return err
}

// awaitPort waits until a process accepts connections.
func awaitPort(ctx context.Context, p process.Info) error {
	return localcluster.RetryUntilSuccess(ctx, func() error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", strings.TrimPrefix(p.Address, "https://"))
		if err != nil {
			return fmt.Errorf("%s is not listening; its log is %s", p.Name, p.LogFile)
		}
		return conn.Close()
	})
}

// awaitGateway waits until the gateway listens on both ports, and has probed all stores.
func awaitGateway(ctx context.Context, socket string, layout Layout, p process.Info) error {
	if err := awaitPort(ctx, p); err != nil {
		return err
	}
	source, err := identity.Open(ctx, identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  30 * time.Second,
		Logger:            slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return err
	}
	defer source.Close()
	cl := objects.NewClient([]string{layout.GatewayAdminURL()},
		source.ClientTLSConfig(identity.AuthorizeGateway(localcluster.TrustDomain)))
	defer cl.Close()
	return localcluster.RetryUntilSuccess(ctx, func() error {
		status, err := cl.Status(ctx)
		if err != nil {
			return fmt.Errorf("failed to get the gateway's status: %w; its log is %s",
				secret.InternalCause(err), p.LogFile)
		}
		for _, store := range status.Backends {
			if store.State == "probing" {
				return fmt.Errorf("the gateway is still probing the S3 backend store %s; its log is %s",
					store.Name, p.LogFile)
			}
		}
		return nil
	})
}

// AwaitProcess waits until a peer or the gateway serves, or until another process listens.
func (r *ControlClient) AwaitProcess(ctx context.Context, p process.Info) error {
	switch {
	case strings.HasPrefix(p.Name, "nexus-"):
		return r.AwaitPeer(ctx, p.Name)
	case p.Name != gatewayName:
		return awaitPort(ctx, p)
	}
	socket, shape, err := r.IdentitySocket(SPIFFEPathForRole("superuser"))
	if err != nil {
		return err
	}
	return awaitGateway(ctx, socket, shape, p)
}
