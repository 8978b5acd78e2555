// Package gatewaytest runs whole gateways for tests, with a Nexus cluster and real stores.
//
// It imports the gateway, so only external test packages can use it.
package gatewaytest

import (
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
)

// Env is a Nexus cluster and some stores. The tenant acme may use stores in DE and CH.
type Env struct {
	t        testing.TB
	Nexus    *nodetest.Cluster
	Operator *client.Client
	Backends map[string]*testkit.Backend
	spawner  *process.Spawner
}

// NewEnv starts the store de-1 and the named ones.
func NewEnv(t testing.TB, stores ...string) *Env {
	e := &Env{
		t:        t,
		Nexus:    nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1}),
		Backends: map[string]*testkit.Backend{},
		spawner:  process.NewSpawner(),
	}
	t.Cleanup(e.spawner.Close)
	e.Operator = e.Nexus.Client(nodetest.RolePath("superuser"))
	for _, name := range append(stores, "de-1") {
		e.PutBackendSecret(e.StartBackend(name))
	}
	e.putAccessKey("owner", "acme", "own")
	e.putAccessKey("writer", "acme", "write")
	e.putAccessKey("reader", "acme", "read")
	e.putAccessKey("stranger", "other", "own")
	_, err := e.Operator.PutPolicy(t.Context(), types.Policy{
		Name:        "gateway",
		Permissions: []string{"read", "list", "write"},
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://" + nodetest.TrustDomain + "/spike/gateway"},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: "objects/"},
	})
	testkit.NoError(t, err)
	return e
}

// StartBackend starts a store that no gateway knows yet.
func (e *Env) StartBackend(name string) objects.AddRequest {
	e.Backends[name] = testkit.StartBackend(e.t, name)
	return e.AddRequest(name)
}

// AddRequest returns the request that adds a started store to a gateway.
func (e *Env) AddRequest(name string) objects.AddRequest {
	c := e.Backends[name].Config
	return objects.AddRequest{
		Name:           name,
		Endpoint:       c.Endpoint,
		AccessKey:      c.AccessKeyID,
		SecretKey:      c.SecretAccessKey,
		CACertificates: c.CACertsPEM,
		Provider:       c.Provider,
		Region:         c.Region,
		Country:        c.Country,
	}
}

// PutBackendSecret writes the secret of a store.
func (e *Env) PutBackendSecret(r objects.AddRequest) {
	e.PutSecret("stores/"+r.Name, "endpoint", r.Endpoint, "access", r.AccessKey, "secret", r.SecretKey,
		"authorities", r.CACertificates,
		"provider", r.Provider, "region", r.Region, "country", r.Country)
}

// PutSecret writes a secret of the gateway, from names and values in turn.
func (e *Env) PutSecret(name string, pairs ...string) {
	e.t.Helper()
	fields := map[string]string{}
	for pair := range slices.Chunk(pairs, 2) {
		fields[pair[0]] = pair[1]
	}
	_, err := e.Operator.Put(e.t.Context(), "objects/"+name, fields, nil)
	testkit.NoError(e.t, err)
}

// DeleteSecret deletes a secret of the gateway, and returns a function that brings it back.
func (e *Env) DeleteSecret(t testing.TB, name string) (undo func()) {
	t.Helper()
	_, was, err := e.Operator.Get(t.Context(), "objects/"+name, 0)
	testkit.NoError(t, err)
	_, err = e.Operator.Delete(t.Context(), "objects/"+name)
	testkit.NoError(t, err)
	return func() {
		_, err := e.Operator.Undelete(t.Context(), "objects/"+name, was.Version)
		testkit.NoError(t, err)
	}
}

// SecretOf returns the secret key that belongs to an access key.
func SecretOf(id string) string { return "the-long-secret-of-" + id }

func (e *Env) putAccessKey(id, tenant, right string) {
	e.PutSecret("keys/"+id, "secret", SecretOf(id), "tenant", tenant, "right", right, "countries", "DE,CH")
}

// SetFault gives the named stores a fault, and ends the faults of all others.
func (e *Env) SetFault(rule s3server.Rule, names ...string) {
	for name, s := range e.Backends {
		if slices.Contains(names, name) {
			s.SetRules(rule)
		} else {
			s.SetRules()
		}
	}
}

// ClearFaults ends the faults of all stores.
func (e *Env) ClearFaults() { e.SetFault(s3server.Rule{}) }

// Unreadable is a fault of stores that leaves their checks and the backup alone.
var Unreadable = s3server.Rule{Fault: s3server.Internal, Method: "GET", Name: "/objects/"}

// BlobFiles returns the files of objects in all stores.
func (e *Env) BlobFiles() (paths []string) {
	for _, s := range e.Backends {
		paths = append(paths, s.Files(e.t, blob.ObjectsFolder)...)
	}
	return paths
}

// AwaitNewBlobFiles waits until the stores have n copies that they did not have before, and returns them.
func (e *Env) AwaitNewBlobFiles(t testing.TB, before []string, n int) (paths []string) {
	t.Helper()
	nodetest.Eventually(t, "the stores have the expected copies", func() error {
		paths = slices.DeleteFunc(e.BlobFiles(), func(path string) bool { return slices.Contains(before, path) })
		return testkit.Expect(len(paths) == n, "%d new copies instead of %d", len(paths), n)
	})
	return paths
}

// CheckResidency looks into the stores' own logs of requests.
func (e *Env) CheckResidency(t testing.TB) {
	t.Helper()
	if !e.Backends["de-1"].AccessLogContains(t, "/objects/") || !e.Backends["us-1"].AccessLogContains(t, "/probes/") {
		t.Error("the logs of the stores show nothing")
	}
	if e.Backends["us-1"].AccessLogContains(t, "/objects/") {
		t.Error("a blob went to a country that its lock forbids")
	}
}
