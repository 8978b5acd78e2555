package gatewaytest

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Main runs the tests, and lets the test binary act as the gateway. TestMain must call it.
func Main(m *testing.M) {
	if os.Getenv("SPIKE_GATEWAY_TEST_MAIN") == "" {
		os.Exit(m.Run())
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := gateway.App(os.Stderr).RunContext(ctx, os.Args); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// Gateway is one gateway, in a process of its own.
type Gateway struct {
	*Env
	Process *process.Child
	DataDir string
	ports   atomic.Pointer[[]string] // addresses for S3, control and metrics
	base    s3.Options
}

// NewGateway returns a gateway that does not run yet.
func (e *Env) NewGateway(args ...string) *Gateway {
	dir, certificates := e.t.TempDir(), filepath.Dir(e.Backends["de-1"].CA)
	g := &Gateway{Env: e, DataDir: filepath.Join(dir, "data"), base: e.Backends["de-1"].Client(e.t).Options()}
	g.Process = &process.Child{
		Name:    "gateway",
		Binary:  os.Args[0],
		Spawner: e.spawner,
		LogFile: filepath.Join(dir, "log"),
		Env: []string{
			"SPIKE_GATEWAY_TEST_MAIN=1",
			"SPIKE_GATEWAY_AUDIT_ARCHIVE_EVERY=24h", // tests count blobs
			"SPIKE_GATEWAY_AUDIT_COUNTRIES=DE,CH",   // see CheckResidency
		},
		Args: append(args, "--address", strings.Join(e.Nexus.Addresses(), ","), "--trust-root", nodetest.TrustDomain,
			"--endpoint-socket", e.Nexus.WorkloadSocket("/spike/gateway"),
			"--data-dir", g.DataDir,
			"--listen", "127.0.0.1:0", "--control-listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0",
			"--tls-cert", filepath.Join(certificates, "cert.pem"), "--tls-key", filepath.Join(certificates, "key.pem")),
	}
	e.t.Cleanup(func() {
		g.Process.Kill()
		if log := g.log(); e.t.Failed() || regexp.MustCompile("DATA RACE|(?i)panic|"+testkit.Canary).MatchString(log) {
			e.t.Errorf("the log of a gateway:\n%s", log)
		}
	})
	return g
}

func (g *Gateway) log() string {
	text, _ := os.ReadFile(g.Process.LogFile)
	return string(text)
}

func (g *Gateway) isRunning() bool { _, _, ok := g.Process.PID(); return ok }

var ready = regexp.MustCompile(`gateway ready.*?(127[0-9.:]+).*?(127[0-9.:]+).*?(127[0-9.:]+).*\n`)

// Start starts the gateway, and waits until it serves.
func (g *Gateway) Start(t testing.TB) *Gateway {
	t.Helper()
	seen := len(g.log())
	testkit.NoError(t, g.Process.Start())
	nodetest.Eventually(t, "the gateway serves", func() error {
		found := ready.FindStringSubmatch(g.log()[seen:])
		if found != nil {
			g.ports.Store(new(found[1:]))
		} else if !g.isRunning() {
			t.Fatal(g.Process.LastLogLine())
		}
		return testkit.Expect(found != nil, "not ready")
	})
	return g
}

// AwaitExit waits until the gateway has ended with a message.
func (g *Gateway) AwaitExit(t testing.TB, message string) {
	t.Helper()
	nodetest.Eventually(t, "the gateway ends", func() error { return testkit.Expect(!g.isRunning(), "it runs") })
	if last := g.Process.LastLogLine(); !strings.Contains(last, message) {
		t.Errorf("its last words lack %q: %s", message, last)
	}
}

// WantStartFailure starts the gateway, and fails the test unless it exits with a message.
func (g *Gateway) WantStartFailure(t testing.TB, message string) {
	t.Helper()
	testkit.NoError(t, g.Process.Start())
	g.AwaitExit(t, message)
}

// RunOnce starts the gateway with more flags, and fails the test unless it exits with a message.
func (g *Gateway) RunOnce(t testing.TB, message string, flags ...string) {
	t.Helper()
	defer func(usual []string) { g.Process.Args = usual }(g.Process.Args)
	g.Process.Args = slices.Concat(flags, g.Process.Args)
	g.WantStartFailure(t, message)
}

// S3Address returns the address for S3 clients.
func (g *Gateway) S3Address() string { return (*g.ports.Load())[0] }

// MetricsAddress returns the address of the metrics and probes.
func (g *Gateway) MetricsAddress() string { return (*g.ports.Load())[2] }

// Client returns a client with an access key. It sends each request once.
func (g *Gateway) Client(id string, change ...func(*s3.Options)) *s3.Client {
	return g.ClientWith(aws.Credentials{AccessKeyID: id, SecretAccessKey: SecretOf(id)}, change...)
}

// ClientWith is Client with any credentials.
func (g *Gateway) ClientWith(c aws.Credentials, change ...func(*s3.Options)) *s3.Client {
	o := g.base.Copy()
	o.BaseEndpoint, o.Retryer = new("https://"+g.S3Address()), aws.NopRetryer{}
	o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) { return c, nil })
	return s3.New(o, change...)
}

// Send sends a request such as "GET /photos", signed with an access key unless id is empty. headers are
// names and values in turn.
func (g *Gateway) Send(t testing.TB, id, request string, body io.Reader, headers ...string) (status int, err error) {
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequestWithContext(t.Context(), method, "https://"+g.S3Address()+path, body)
	testkit.NoError(t, err)
	r.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	if key := (aws.Credentials{AccessKeyID: id, SecretAccessKey: SecretOf(id)}); id != "" {
		testkit.NoError(t, v4.NewSigner().SignHTTP(t.Context(), key, r, r.Header.Get("X-Amz-Content-Sha256"),
			"s3", "us-east-1", time.Now()))
	}
	response, err := g.base.HTTPClient.Do(r)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	return response.StatusCode, testkit.ErrOf(io.Copy(io.Discard, response.Body))
}

// AdminClient returns a client of the control port, for the identity with a path.
func (g *Gateway) AdminClient(path string) *objects.Client {
	c := objects.NewClient([]string{"https://" + (*g.ports.Load())[1]},
		g.Nexus.IdentitySource(path).ClientTLSConfig(identity.AuthorizeGateway(nodetest.TrustDomain)))
	g.t.Cleanup(c.Close)
	return c
}

// CreateBucket creates a bucket of the tenant acme.
func (g *Gateway) CreateBucket(t testing.TB, name string) {
	t.Helper()
	testkit.NoError(t, testkit.ErrOf(g.Client("owner").CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: &name})))
}
