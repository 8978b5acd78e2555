package client_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

func dial(t *testing.T, c *nodetest.Cluster, o client.Options) *client.Client {
	t.Helper()
	o.Addresses, o.TrustDomains, o.Timeout = c.Addresses(), []string{nodetest.TrustDomain}, nodetest.Timeout
	cl, err := client.Dial(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cl.Close)
	return cl
}

func checkCaller(t *testing.T, cl *client.Client, want string) {
	t.Helper()
	if session, err := cl.Session(t.Context()); err != nil || session.SPIFFEID != "spiffe://"+want {
		t.Fatalf("the caller is %q, want %s: %v", session.SPIFFEID, want, err)
	}
}

func TestDialFollowsItsFiles(t *testing.T) {
	t.Parallel()
	c, dir := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1}), t.TempDir()
	o := client.Options{
		CertFile: filepath.Join(dir, "cert"), KeyFile: filepath.Join(dir, "key"), CAFile: filepath.Join(dir, "ca"),
	}
	write := func(name, content string) {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	c.WriteSVIDFiles("/first", o.CertFile, o.KeyFile)
	write(o.CAFile, jwtissuer.Start(t).CAPEM)
	cl := dial(t, c, o)
	if _, err := cl.Health(t.Context(), 0); err == nil {
		t.Fatal("a peer of another authority is accepted")
	}
	c.WriteCAFile(o.CAFile)
	checkCaller(t, cl, nodetest.TrustDomain+"/first")

	c.WriteSVIDFiles("/second", o.CertFile, o.KeyFile)
	c.Stop(0) // ends the connections
	c.Start(0)
	checkCaller(t, cl, nodetest.TrustDomain+"/second")

	// Files that are half replaced are not used.
	c.WriteSVIDFiles("/third", o.CertFile, filepath.Join(dir, "other"))
	write(o.CAFile, "")
	c.Stop(0)
	c.Start(0)
	checkCaller(t, cl, nodetest.TrustDomain+"/second")
}

func TestDialTakesATokenOrFilesFromTheEnvironment(t *testing.T) {
	c, dir := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1}), t.TempDir()
	issuer := jwtissuer.Start(t)
	superuser := c.Client(nodetest.RolePath("superuser"))
	if _, err := superuser.PutLoginRule(t.Context(), issuer.Rule("jobs", "/jobs/{sub}")); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", "unix:///nowhere")
	t.Setenv("SPIKE_CA", filepath.Join(dir, "ca"))
	for _, name := range []string{"SPIKE_CERT", "SPIKE_KEY", "SPIKE_TOKEN"} {
		t.Setenv(name, "")
	}
	c.WriteCAFile(os.Getenv("SPIKE_CA"))
	session, err := dial(t, c, client.Options{}).
		Login(t.Context(), types.LoginRequest{JWT: issuer.Sign(jwtissuer.Claims{"sub": "a"})})
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("SPIKE_TOKEN", session.Token)
	checkCaller(t, dial(t, c, client.Options{}), nodetest.LoginDomain+"/jobs/a")
	checkCaller(t, dial(t, c, client.Options{Socket: c.WorkloadSocket("/agent")}), nodetest.TrustDomain+"/agent")

	t.Setenv("SPIKE_CERT", filepath.Join(dir, "cert"))
	t.Setenv("SPIKE_KEY", filepath.Join(dir, "key"))
	c.WriteSVIDFiles("/files", os.Getenv("SPIKE_CERT"), os.Getenv("SPIKE_KEY"))
	checkCaller(t, dial(t, c, client.Options{}), nodetest.TrustDomain+"/files")
	checkCaller(t, dial(t, c, client.Options{Token: session.Token}), nodetest.LoginDomain+"/jobs/a")

	_, err = client.Dial(t.Context(), client.Options{Addresses: c.Addresses(), Token: "hvs.other"})
	if secret.CodeOf(err) != secret.CodeInvalid {
		t.Errorf("a token of another kind: %v", err)
	}
}
