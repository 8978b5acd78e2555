package vault_test

import (
	"crypto/tls"
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

const appPath = "/workload/app"

var superuserPath = nodetest.RolePath("superuser")

// cluster has Vault's API. The application has all rights below app/, and may use the transit key "sops".
type cluster struct {
	*nodetest.Cluster
	t        *testing.T
	operator *client.Client
}

func newCluster(t *testing.T, peers int, configure func(*node.Config)) *cluster {
	c := &cluster{t: t, Cluster: nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:   peers,
		Keepers: 1,
		Configure: func(i int, cfg *node.Config) {
			nodetest.WithVaultAPI(i, cfg)
			if configure != nil {
				configure(cfg)
			}
		},
	})}
	c.operator = c.Client(superuserPath)
	c.grantApp("certificate", "spiffe://"+nodetest.TrustDomain+appPath)
	return c
}

func (c *cluster) grantApp(name, id string) {
	for _, p := range []types.Policy{
		{Name: name, Path: nodetest.PrefixPattern("app/"), Permissions: []string{"read", "write", "list"}},
		{
			Name:        name + "-transit",
			Path:        nodetest.ExactPattern("spike/system/transit/sops"),
			Permissions: []string{"execute"},
		},
	} {
		p.SPIFFEID = nodetest.ExactPattern(id)
		if _, err := c.operator.PutPolicy(c.t.Context(), p); err != nil {
			c.t.Fatal(err)
		}
	}
}

// loginWithJWT returns a token with the rights of the application, which needs no certificate.
func (c *cluster) loginWithJWT(peer int) string {
	issuer := jwtissuer.Start(c.t)
	if _, err := c.operator.PutLoginRule(c.t.Context(), issuer.Rule("ci", "/ci/{sub}")); err != nil {
		c.t.Fatal(err)
	}
	c.grantApp("jwt", "spiffe://"+nodetest.LoginDomain+"/ci/app")
	body := `{"role":"ci","jwt":"` + issuer.Sign(jwtissuer.Claims{"sub": "app"}) + `"}`
	return c.connect(peer, "").expect(200, "PUT", "auth/jwt/login", body).text("auth.client_token")
}

// caller sends requests to one peer.
type caller struct {
	t       *testing.T
	http    *http.Client
	address string
	token   string
}

// connect returns a caller with the certificate of a SPIFFE path, or without one.
func (c *cluster) connect(peer int, path string) caller {
	var config *tls.Config
	if path == "" {
		config = c.AnonymousTLSConfig()
	} else {
		config = c.IdentitySource(path).ClientTLSConfig(nodetest.AllowAnyID)
	}
	transport := &http.Transport{TLSClientConfig: config}
	c.t.Cleanup(transport.CloseIdleConnections)
	return caller{t: c.t, http: &http.Client{Transport: transport}, address: c.Node(peer).VaultAddress()}
}

func (c caller) withToken(token string) caller {
	c.token = token
	return c
}

type response struct {
	status int
	header http.Header
	raw    string
	body   any // nil if it is empty
}

// send sends the path as it is written. Headers are pairs of a name and a value.
func (c caller) send(method, path, body string, headers ...string) (r response) {
	c.t.Helper()
	request, err := http.NewRequestWithContext(c.t.Context(), method, "https://"+c.address+path,
		strings.NewReader(body))
	if err != nil {
		c.t.Error(err)
		return r
	}
	if c.token != "" {
		request.Header.Set("X-Vault-Token", c.token)
	}
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	for i := 0; i < len(headers); i += 2 {
		request.Header.Set(headers[i], headers[i+1])
	}
	got, err := c.http.Do(request)
	if err != nil {
		c.t.Error(err)
		return r
	}
	defer got.Body.Close()
	raw, err := io.ReadAll(got.Body)
	r = response{status: got.StatusCode, header: got.Header, raw: string(raw)}
	if err != nil || len(raw) > 0 && json.Unmarshal(raw, &r.body) != nil {
		c.t.Errorf("%s %s: body %q, %v", method, path, raw, err)
	}
	return r
}

// expect sends a request for a path below /v1/, and checks its status.
func (c caller) expect(status int, method, path, body string, headers ...string) response {
	c.t.Helper()
	r := c.send(method, "/v1/"+path, body, headers...)
	if r.status != status {
		c.t.Errorf("%s %s: status %d, want %d: %s", method, path, r.status, status, r.raw)
	}
	return r
}

// text returns the field with a dotted name: a string as it is, and another value as JSON.
func (r response) text(field string) string {
	value := r.body
	for name := range strings.SplitSeq(field, ".") {
		fields, _ := value.(map[string]any)
		value = fields[name]
	}
	if text, ok := value.(string); ok {
		return text
	}
	return toJSON(value)
}

func (r response) number(field string) int {
	n, _ := strconv.Atoi(r.text(field))
	return n
}

func toJSON(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}
