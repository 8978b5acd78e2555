package gateway_test

import (
	"cmp"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// foreignStore is an S3 server of another make, behind a proxy that adds TLS.
type foreignStore struct {
	objects.AddRequest
	isDown atomic.Bool
}

// startForeignStore runs a server on a loopback address of its own, because it opens ports that it derives itself. In
// args, IP and DIR stand for that address and for a directory.
func startForeignStore(t *testing.T, name, program, port, args string) *foreignStore {
	installed, _ := filepath.Abs("../bin/interop/stores/bin/" + program)
	inPath, _ := exec.LookPath(program)
	if _, err := os.Stat(cmp.Or(inPath, installed)); err != nil {
		t.Skipf("%s is not installed; tools/install-interop needs micromamba for it", program)
	}
	const access, secret = "gateway", "the-secret-of-the-store"
	ip, dir := fmt.Sprintf("127.%d.%d.1", 1+rand.IntN(250), 1+rand.IntN(250)), t.TempDir()
	server := &process.Child{
		Name:    name,
		Binary:  cmp.Or(inPath, installed),
		Spawner: process.NewSpawner(),
		LogFile: filepath.Join(t.TempDir(), "log"),
		Args:    strings.Fields(strings.NewReplacer("IP", ip, "DIR", dir).Replace(args)),
		Env: []string{
			"MINIO_ROOT_USER=" + access, "MINIO_ROOT_PASSWORD=" + secret, "MINIO_BROWSER=off", "MINIO_UPDATE=off",
			"AWS_ACCESS_KEY_ID=" + access, "AWS_SECRET_ACCESS_KEY=" + secret, "HOME=" + t.TempDir(),
		},
	}
	check(t, server.Start())
	t.Cleanup(func() { server.Kill(); server.Spawner.Close() })

	s, place := &foreignStore{}, testkit.LocationOf(name)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: ip + ":" + port})
	forward.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
		w.WriteHeader(http.StatusBadGateway)
	}
	proxy := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.isDown.Load() {
			panic(http.ErrAbortHandler)
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(proxy.Close)
	s.AddRequest = objects.AddRequest{
		Name: name, Endpoint: proxy.URL, AccessKey: access, SecretKey: secret,
		Provider: place.Provider, Region: place.Region, Country: place.Country,
		CACertificates: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: proxy.Certificate().Raw})),
	}
	return s
}

// wipe deletes the copies of all objects, and returns their number.
func (s *foreignStore) wipe(t *testing.T, bucket string) (n int64) {
	c := backend.NewClient(backend.Config{
		Endpoint:        s.Endpoint,
		Bucket:          bucket,
		AccessKeyID:     s.AccessKey,
		SecretAccessKey: s.SecretKey,
		CACertsPEM:      s.CACertificates,
	})
	defer c.Close()
	for {
		entries, err := c.List(t.Context(), string(blob.ObjectsFolder)+"/", "")
		if check(t, err); len(entries) == 0 {
			return n
		}
		for _, e := range entries {
			check(t, c.Delete(t.Context(), e.Name))
			n++
		}
	}
}

// TestInteropThreeKindsOfStores spreads objects over versitygw, MinIO and SeaweedFS. Each case builds on those before
// it.
func TestInteropThreeKindsOfStores(t *testing.T) {
	t.Parallel()
	foreign := []*foreignStore{
		startForeignStore(t, "ch-minio", "minio", "9000", "server --address IP:9000 DIR"),
		startForeignStore(t, "de-seaweedfs", "weed",
			"8333", "server -s3 -ip=IP -ip.bind=IP -dir=DIR -master.peers=none "+
				"-master.volumeSizeLimitMB=64 -volume.max=100 -volume.minFreeSpace=0 -s3.port.iceberg=0 "+
				"-filer.localSocket=DIR/filer -s3.localSocket=DIR/s3"),
	}
	g := gatewaytest.NewEnv(t).NewGateway().Start(t)
	control := g.AdminClient(nodetest.RolePath("operator"))
	for _, s := range foreign {
		nodetest.Eventually(t, s.Name+" passes its probe", func() error {
			return testkit.ErrOf(control.Add(t.Context(), s.AddRequest))
		})
	}
	g.CreateBucket(t, "photos")
	content := map[string][]byte{"large": testkit.RandomBytes(blob.SegmentSize + 12345)}
	for i := range 50 {
		content[fmt.Sprint(i)] = testkit.RandomBytes(100 + i)
	}
	for key, body := range content {
		check(t, gatewaytest.Upload(g.Client("owner"), "photos", key, body))
	}

	t.Run("TheirListsAgreeWithTheCatalog", func(t *testing.T) {
		if damaged, lost := gatewaytest.Verify(t, control, true); len(damaged)+len(lost) > 0 {
			t.Errorf("damaged: %v, lost: %v", damaged, lost)
		}
	})

	t.Run("LostCopiesAreFoundAndReplaced", func(t *testing.T) {
		status, err := control.Status(t.Context())
		check(t, err)
		for i, s := range foreign {
			check(t, testkit.Expect(s.wipe(t, status.Backends[2*i].Bucket) > 0, "%s had no copies", s.Name))
		}
		if _, lost := gatewaytest.Verify(t, control, false); len(lost) > 0 {
			t.Errorf("lost: %v", lost)
		}
		gatewaytest.AwaitNoAlarm(t, control)
	})

	t.Run("EachAloneRestoresEverything", func(t *testing.T) {
		check(t, g.Process.Stop(nil))
		for _, alone := range []string{"de-1", "ch-minio", "de-seaweedfs"} {
			if g.ClearFaults(); alone != "de-1" {
				g.SetFault(s3server.Rule{Fault: s3server.Internal}, "de-1")
			}
			for _, s := range foreign {
				s.isDown.Store(s.Name != alone)
			}
			restored := g.NewGateway("--rehearsal").Start(t)
			for key, body := range content {
				restored.WantObject(t, "photos", key, body)
			}
			restored.WantObject(t, "photos", "large", content["large"][70000:], func(in *s3.GetObjectInput) {
				in.Range = new("bytes=70000-")
			})
		}
	})
}
