package gateway_test

import (
	"bytes"
	"context"
	"errors"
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
	"github.com/aws/smithy-go"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
)

// TestMain lets the test binary act as the program.
func TestMain(m *testing.M) {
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

const canary = testkit.Canary

var (
	check      = testkit.NoError
	bytesOf    = testkit.RandomBytes
	eventually = nodetest.Eventually
)

// world is a Nexus cluster and some stores. The tenant acme may use stores in DE and CH.
type world struct {
	t        testing.TB
	nexus    *nodetest.Cluster
	operator *client.Client
	stores   map[string]*testkit.Backend
	spawner  *process.Spawner
}

// newWorld starts the store de-1 and the named ones.
func newWorld(t testing.TB, stores ...string) *world {
	w := &world{t: t, nexus: nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1}), stores: map[string]*testkit.Backend{}, spawner: process.NewSpawner()}
	t.Cleanup(w.spawner.Close)
	w.operator = w.nexus.Client(nodetest.RolePath("superuser"))
	for _, name := range append(stores, "de-1") {
		w.declare(w.newStore(name))
	}
	w.key("owner", "acme", "own")
	w.key("writer", "acme", "write")
	w.key("reader", "acme", "read")
	w.key("stranger", "other", "own")
	_, err := w.operator.PutPolicy(t.Context(), types.Policy{Name: "gateway", Permissions: []string{"read", "list", "write"},
		SPIFFEID: secret.Pattern{Kind: secret.Exact, Text: "spiffe://" + nodetest.TrustDomain + "/spike/gateway"},
		Path:     secret.Pattern{Kind: secret.Prefix, Text: "objects/"}})
	check(t, err)
	return w
}

// newStore starts a store that no gateway knows yet.
func (w *world) newStore(name string) objects.AddRequest {
	w.stores[name] = testkit.StartBackend(w.t, name)
	return w.describe(name)
}

func (w *world) describe(name string) objects.AddRequest {
	c := w.stores[name].Config
	return objects.AddRequest{Name: name, Endpoint: c.Endpoint, AccessKey: c.AccessKeyID, SecretKey: c.SecretAccessKey, CACertificates: c.CACertsPEM,
		Provider: c.Provider, Region: c.Region, Country: c.Country}
}

// declare writes the secret of a store.
func (w *world) declare(r objects.AddRequest) {
	w.put("stores/"+r.Name, "endpoint", r.Endpoint, "access", r.AccessKey, "secret", r.SecretKey, "authorities", r.CACertificates,
		"provider", r.Provider, "region", r.Region, "country", r.Country)
}

// put writes a secret of the gateway, from names and values in turn.
func (w *world) put(name string, pairs ...string) {
	w.t.Helper()
	fields := map[string]string{}
	for pair := range slices.Chunk(pairs, 2) {
		fields[pair[0]] = pair[1]
	}
	_, err := w.operator.Put(w.t.Context(), "objects/"+name, fields, nil)
	check(w.t, err)
}

// revoke deletes a secret of the gateway, and returns a function that brings it back.
func (w *world) revoke(t testing.TB, name string) (undo func()) {
	t.Helper()
	_, was, err := w.operator.Get(t.Context(), "objects/"+name, 0)
	check(t, err)
	_, err = w.operator.Delete(t.Context(), "objects/"+name)
	check(t, err)
	return func() {
		_, err := w.operator.Undelete(t.Context(), "objects/"+name, was.Version)
		check(t, err)
	}
}

func secretOf(id string) string { return "the-long-secret-of-" + id }

func (w *world) key(id, tenant, right string) {
	w.put("keys/"+id, "secret", secretOf(id), "tenant", tenant, "right", right, "countries", "DE,CH")
}

// harm gives the named stores a fault, and ends the faults of all others.
func (w *world) harm(rule s3server.Rule, names ...string) {
	for name, s := range w.stores {
		if slices.Contains(names, name) {
			s.SetRules(rule)
		} else {
			s.SetRules()
		}
	}
}

func (w *world) heal() { w.harm(s3server.Rule{}) }

// unreadable is a fault of stores that leaves their checks and the backup alone.
var unreadable = s3server.Rule{Fault: s3server.Internal, Method: "GET", Name: "/objects/"}

// copies returns the files of objects in all stores.
func (w *world) copies() (paths []string) {
	for _, s := range w.stores {
		paths = append(paths, s.Files(w.t, blob.ObjectsFolder)...)
	}
	return paths
}

// added waits until the stores have n copies that they did not have before, and returns them.
func (w *world) added(t testing.TB, before []string, n int) (paths []string) {
	t.Helper()
	eventually(t, "the stores have the expected copies", func() error {
		paths = slices.DeleteFunc(w.copies(), func(path string) bool { return slices.Contains(before, path) })
		return expect(len(paths) == n, "%d new copies instead of %d", len(paths), n)
	})
	return paths
}

// checkResidency looks into the stores' own logs of requests.
func (w *world) checkResidency(t testing.TB) {
	t.Helper()
	if !w.stores["de-1"].AccessLogContains(t, "/objects/") || !w.stores["us-1"].AccessLogContains(t, "/probes/") {
		t.Error("the logs of the stores show nothing")
	}
	if w.stores["us-1"].AccessLogContains(t, "/objects/") {
		t.Error("a blob went to a country that its lock forbids")
	}
}

// instance is one gateway, in a process of its own.
type instance struct {
	*world
	child *process.Child
	data  string
	ports atomic.Pointer[[]string] // addresses for S3, control and metrics
	base  s3.Options
}

// newGateway returns a gateway that does not run yet.
func (w *world) newGateway(args ...string) *instance {
	dir, certificates := w.t.TempDir(), filepath.Dir(w.stores["de-1"].CA)
	g := &instance{world: w, data: filepath.Join(dir, "data"), base: w.stores["de-1"].Client(w.t).Options()}
	g.child = &process.Child{Name: "gateway", Binary: os.Args[0], Spawner: w.spawner, LogFile: filepath.Join(dir, "log"), Env: []string{"SPIKE_GATEWAY_TEST_MAIN=1"},
		Args: append(args, "--address", strings.Join(w.nexus.Addresses(), ","), "--trust-root", nodetest.TrustDomain, "--endpoint-socket", w.nexus.WorkloadSocket("/spike/gateway"),
			"--data-dir", g.data, "--listen", "127.0.0.1:0", "--control-listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0",
			"--tls-cert", filepath.Join(certificates, "cert.pem"), "--tls-key", filepath.Join(certificates, "key.pem"))}
	w.t.Cleanup(func() {
		g.child.Kill()
		if log := g.log(); w.t.Failed() || regexp.MustCompile("DATA RACE|(?i)panic|"+canary).MatchString(log) {
			w.t.Errorf("the log of a gateway:\n%s", log)
		}
	})
	return g
}

func (g *instance) log() string {
	text, _ := os.ReadFile(g.child.LogFile)
	return string(text)
}

func (g *instance) isRunning() bool { _, _, ok := g.child.PID(); return ok }

var ready = regexp.MustCompile(`gateway ready.*?(127[0-9.:]+).*?(127[0-9.:]+).*?(127[0-9.:]+).*\n`)

// start starts the gateway, and waits until it serves.
func (g *instance) start(t testing.TB) *instance {
	t.Helper()
	seen := len(g.log())
	check(t, g.child.Start())
	eventually(t, "the gateway serves", func() error {
		found := ready.FindStringSubmatch(g.log()[seen:])
		if found != nil {
			g.ports.Store(new(found[1:]))
		} else if !g.isRunning() {
			t.Fatal(g.child.LastLogLine())
		}
		return expect(found != nil, "not ready")
	})
	return g
}

// ends waits until the gateway has ended with a message.
func (g *instance) ends(t testing.TB, message string) {
	t.Helper()
	eventually(t, "the gateway ends", func() error { return expect(!g.isRunning(), "it runs") })
	if last := g.child.LastLogLine(); !strings.Contains(last, message) {
		t.Errorf("its last words lack %q: %s", message, last)
	}
}

func (g *instance) refusesToStart(t testing.TB, message string) {
	t.Helper()
	check(t, g.child.Start())
	g.ends(t, message)
}

func (g *instance) address() string { return (*g.ports.Load())[0] }

// as returns a client with an access key. It sends each request once.
func (g *instance) as(id string, change ...func(*s3.Options)) *s3.Client {
	return g.with(aws.Credentials{AccessKeyID: id, SecretAccessKey: secretOf(id)}, change...)
}

func (g *instance) with(c aws.Credentials, change ...func(*s3.Options)) *s3.Client {
	o := g.base.Copy()
	o.BaseEndpoint, o.Retryer = new("https://"+g.address()), aws.NopRetryer{}
	o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) { return c, nil })
	return s3.New(o, change...)
}

// send sends a request such as "GET /photos", signed with an access key unless id is empty. headers are
// names and values in turn.
func (g *instance) send(t testing.TB, id, request string, body io.Reader, headers ...string) (status int, err error) {
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequestWithContext(t.Context(), method, "https://"+g.address()+path, body)
	check(t, err)
	r.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	if key := (aws.Credentials{AccessKeyID: id, SecretAccessKey: secretOf(id)}); id != "" {
		check(t, v4.NewSigner().SignHTTP(t.Context(), key, r, r.Header.Get("X-Amz-Content-Sha256"), "s3", "us-east-1", time.Now()))
	}
	answer, err := g.base.HTTPClient.Do(r)
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	return answer.StatusCode, errOf(io.Copy(io.Discard, answer.Body))
}

// control returns a client of the control port, for the identity with a path.
func (g *instance) control(path string) *objects.Client {
	c := objects.NewClient([]string{"https://" + (*g.ports.Load())[1]}, g.nexus.IdentitySource(path).Client(identity.AuthorizeGateway(nodetest.TrustDomain)))
	g.t.Cleanup(c.Close)
	return c
}

func (g *instance) createBucket(t testing.TB, name string) {
	t.Helper()
	check(t, errOf(g.as("owner").CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: &name})))
}

func upload(c *s3.Client, bucket, key string, body []byte, change ...func(*s3.PutObjectInput)) error {
	in := &s3.PutObjectInput{Bucket: &bucket, Key: &key, Body: bytes.NewReader(body)}
	for _, c := range change {
		c(in)
	}
	return errOf(c.PutObject(context.Background(), in))
}

func download(c *s3.Client, bucket, key string, change ...func(*s3.GetObjectInput)) ([]byte, error) {
	in := &s3.GetObjectInput{Bucket: &bucket, Key: &key}
	for _, c := range change {
		c(in)
	}
	out, err := c.GetObject(context.Background(), in)
	if err != nil {
		return nil, err
	}
	defer out.Body.Close()
	return io.ReadAll(out.Body)
}

// same fails the test unless an object has this content.
func (g *instance) same(t testing.TB, bucket, key string, want []byte, change ...func(*s3.GetObjectInput)) {
	t.Helper()
	if got, err := download(g.as("reader"), bucket, key, change...); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("%q has %d bytes instead of %d: %v", key, len(got), len(want), err)
	}
}

func errOf[T any](_ T, err error) error { return err }

func expect(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// code returns the code of an error of S3 or of the control port.
func code(err error) string {
	if known, ok := errors.AsType[smithy.APIError](err); ok {
		return known.ErrorCode()
	}
	return string(secret.CodeOf(err))
}

func refused(t testing.TB, err error, want string) {
	t.Helper()
	if code(err) != want {
		t.Errorf("instead of %s: %v", want, err)
	}
}

// becomes waits until a call gives an error with a code, or none if the code is empty.
func becomes(t testing.TB, want string, call func() error) {
	t.Helper()
	eventually(t, "the answer changes", func() error {
		err := call()
		return expect(code(err) == want, "instead of %q: %v", want, err)
	})
}
