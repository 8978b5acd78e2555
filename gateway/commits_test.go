package gateway_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"golang.org/x/sync/errgroup"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// withConnectionPool returns the same client with enough idle connections for 64 callers.
func withConnectionPool(b *testing.B, c *s3.Client, store *s3server.Server) *s3.Client {
	transport := &http.Transport{TLSClientConfig: trusting(b, store.CA), MaxIdleConnsPerHost: 64}
	b.Cleanup(transport.CloseIdleConnections)
	return s3.New(c.Options(), func(o *s3.Options) { o.HTTPClient = &http.Client{Transport: transport} })
}

// putLoad returns a call that puts 4 KiB to new keys, from a number of callers through some clients in turn.
func putLoad(b *testing.B, puts, callers int, clients ...*s3.Client) func() {
	body := testkit.RandomBytes(4 << 10)
	return func() {
		var all sync.WaitGroup
		var started atomic.Int64
		for i := range callers {
			all.Go(func() {
				for started.Add(1) <= int64(puts) {
					key := rand.Text()
					if err := gatewaytest.Upload(clients[i%len(clients)], "blobs", key[:2]+"/"+key, body); err != nil {
						b.Error(err)
					}
				}
			})
		}
		all.Wait()
	}
}

// BenchmarkCommits compares rates of small PUTs with three copies, and times of lists. All processes share the machine.
func BenchmarkCommits(b *testing.B) {
	const puts = 1000
	compare := func(name string, load, baseline func(), loadPuts, baselinePuts float64) {
		b.Run(name, func(b *testing.B) {
			seconds := medians(5, load, baseline)
			b.ReportMetric(loadPuts/seconds[0], "PUTs/s")
			b.ReportMetric(loadPuts/seconds[0]/(baselinePuts/seconds[1]), "ratio")
		})
	}
	w := newEnvWithoutProxies(b)
	store := w.Backends["de-1"].Direct
	clientOf := func(g *gatewaytest.Gateway) *s3.Client { return withConnectionPool(b, g.Client("owner"), store) }
	g := w.NewGateway().Start(b)
	g.CreateBucket(b, "blobs")
	compare("SQLite-against-one-store", putLoad(b, puts, 64, clientOf(g)),
		putLoad(b, puts, 64, withConnectionPool(b, store.Client(b), store)), puts, puts)
	check(b, g.Process.Stop(nil))

	server := testkit.StartPostgres(b)
	url := server.CreateDatabase(b)
	w.PutSecret("database", "url", url)
	g = w.NewGateway("--restore").Start(b)
	local, second := clientOf(g), clientOf(w.NewGateway().Start(b))
	w.PutSecret("database", "url", server.WithLatency(url, 2500*time.Microsecond))
	distant := clientOf(w.NewGateway().Start(b))
	compare("distant-against-local-database", putLoad(b, puts, 64, distant), putLoad(b, puts, 64, local), puts, puts)
	compare("16-clients-against-one", putLoad(b, puts, 16, distant), putLoad(b, 100, 1, distant), puts, 100)
	compare("two-gateways-against-one", putLoad(b, puts, 64, local, second), putLoad(b, puts, 64, local), puts, puts)

	b.Run("1000-prefixes-against-1000-keys", func(b *testing.B) {
		g.CreateBucket(b, "folders")
		var fill errgroup.Group
		fill.SetLimit(16)
		for i := range 10_000 {
			fill.Go(func() error { return gatewaytest.Upload(local, "folders", fmt.Sprint(i/10, "/", i), nil) })
		}
		check(b, fill.Wait())
		list := func(delimiter string) func() {
			return func() {
				out, err := distant.ListObjectsV2(b.Context(),
					&s3.ListObjectsV2Input{Bucket: new("folders"), Delimiter: &delimiter})
				check(b, err)
				check(b, testkit.Expect(*out.KeyCount == 1000, "%d entries", *out.KeyCount))
			}
		}
		seconds := medians(21, list("/"), list(""))
		b.ReportMetric(seconds[0]*1e3, "ms")
		b.ReportMetric(seconds[0]/seconds[1], "ratio")
	})
}

// trusting returns a configuration that trusts the authority in a file.
func trusting(t testing.TB, file string) *tls.Config {
	pem, err := os.ReadFile(file)
	check(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &tls.Config{RootCAs: roots}
}
