package gateway_test

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// randomHistory changes objects, and remembers what was acknowledged.
type randomHistory struct {
	*gatewaytest.Gateway
	t       *testing.T
	content map[string][]byte // by bucket/key
}

func pick[T any](list ...T) T { return list[rand.IntN(len(list))] }

// change makes one random change. SlowDown is the only refusal that it accepts, and promises that nothing has changed.
func (h *randomHistory) change() {
	ctx, owner := h.t.Context(), h.Client("owner")
	bucket, key := pick("three", "two"), fmt.Sprint(rand.IntN(30))
	body, source := testkit.RandomBytes(1+rand.IntN(5000)), fmt.Sprint(bucket, "/", rand.IntN(30))
	var err error
	switch kind := rand.IntN(8); {
	case kind == 0:
		body, err = nil, testkit.ErrOf(owner.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &bucket, Key: &key}))
	case kind == 1 && h.content[source] != nil && source != bucket+"/"+key:
		body = h.content[source]
		err = testkit.ErrOf(owner.CopyObject(ctx, &s3.CopyObjectInput{Bucket: &bucket, Key: &key, CopySource: &source}))
	case kind == 2:
		err = h.uploadInParts(bucket, key, body)
	default:
		err = gatewaytest.Upload(owner, bucket, key, body)
	}
	if err == nil {
		h.content[bucket+"/"+key] = body
	} else {
		gatewaytest.WantCode(h.t, err, "SlowDown")
	}
}

func (h *randomHistory) uploadInParts(bucket, key string, body []byte) error {
	ctx, owner := h.t.Context(), h.Client("owner")
	u, err := owner.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{Bucket: &bucket, Key: &key})
	if err != nil {
		return err
	}
	part, err := owner.UploadPart(ctx, &s3.UploadPartInput{
		Bucket: &bucket, Key: &key, UploadId: u.UploadId, PartNumber: new(int32(1)), Body: bytes.NewReader(body),
	})
	if err != nil {
		return err
	}
	return testkit.ErrOf(owner.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
		Bucket: &bucket, Key: &key, UploadId: u.UploadId,
		MultipartUpload: &types.CompletedMultipartUpload{
			Parts: []types.CompletedPart{{PartNumber: new(int32(1)), ETag: part.ETag}},
		},
	}))
}

// wantAllObjects fails the test unless a gateway has exactly the acknowledged content.
func (h *randomHistory) wantAllObjects(g *gatewaytest.Gateway) {
	h.t.Helper()
	for path, want := range h.content {
		bucket, key, _ := strings.Cut(path, "/")
		if want != nil {
			g.WantObject(h.t, bucket, key, want)
		} else {
			gatewaytest.WantCode(h.t, testkit.ErrOf(gatewaytest.Download(g.Client("reader"), bucket, key)), "NoSuchKey")
		}
	}
}

// The property: after any history, once the status shows no alarm and the backup has caught up, the loss of the catalog
// and of any one provider loses no object. Most stores are at one provider, and at first all are.
func TestSlowNoProviderCanLoseAnObject(t *testing.T) {
	t.Parallel()
	w := gatewaytest.NewEnv(t, "de-2.alpha", "de-3.alpha", "ch-1.alpha")
	w.DeleteSecret(t, "stores/de-1")
	h := &randomHistory{w.NewGateway().Start(t), t, map[string][]byte{}}
	control := func() *objects.Client { return h.AdminClient(nodetest.RolePath("operator")) }
	for name, class := range map[string]string{"three": "STANDARD", "two": "ONEZONE_IA"} {
		check(t, testkit.ErrOf(control().CreateBucket(t.Context(), objects.CreateBucketRequest{
			BucketName: objects.BucketName{Tenant: "acme", Bucket: name}, Class: class,
			Countries: map[string]string{"two": "DE"}[name],
		})))
	}
	for range 20 {
		h.change()
	}
	if s, err := control().Status(t.Context()); !strings.Contains(strings.Join(s.Alarms, "\n"),
		"one provider holds every") {
		t.Errorf("no alarm says that one provider has all: %+v, %v", s, err)
	}
	for _, r := range []objects.AddRequest{w.AddRequest("de-1"), w.StartBackend("de-4.beta")} {
		check(t, testkit.ErrOf(control().Add(t.Context(), r)))
	}
	stores := slices.Sorted(maps.Keys(w.Backends))
	for round := range 3 {
		for range 4 {
			w.SetFault(s3server.Rule{Fault: pick(s3server.ResetBefore, s3server.FailedAfter, s3server.Full)},
				pick(stores...), pick(stores...), pick(stores...))
			for range 10 {
				h.change()
			}
		}
		w.ClearFaults()
		check(t, h.Process.Stop(nil)) // so that no file is in use, and the gateway forgets what it knew of the stores
		if round > 0 {                // before, an object may be at one provider
			wiped := w.Backends[pick(stores...)]
			for _, file := range append(wiped.Files(t, blob.ObjectsFolder), wiped.Files(t, blob.BackupsFolder)...) {
				check(t, os.Remove(file))
			}
		}
		h.Start(t)
		if _, lost := gatewaytest.Verify(t, control(), false); len(lost) > 0 {
			t.Fatalf("lost: %+v", lost)
		}
		gatewaytest.AwaitNoAlarm(t, control())
		check(t, h.Process.Freeze())
		for _, provider := range [][]string{{"de-1"}, {"de-4.beta"}, {"de-2.alpha", "de-3.alpha", "ch-1.alpha"}} {
			w.SetFault(s3server.Rule{Fault: s3server.Internal}, provider...)
			restored := w.NewGateway("--rehearsal").Start(t)
			h.wantAllObjects(restored)
			check(t, restored.Process.Stop(nil))
		}
		if round < 2 {
			w.ClearFaults()
			check(t, h.Process.Thaw())
		}
	}
	check(t, h.Process.Kill())
	h.wantAllObjects(w.NewGateway("--restore").Start(t))
}

func TestALostObjectIsNotWorthARetry(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	check(t, gatewaytest.Upload(g.Client("owner"), "photos", "lost", testkit.RandomBytes(100)))
	g.AwaitNewBlobFiles(t, nil, 3)
	check(t, g.Process.Stop(nil)) // so that no repair runs meanwhile
	for _, file := range g.BlobFiles() {
		check(t, os.Remove(file))
	}
	g.Start(t)
	gatewaytest.AwaitCode(t, "ObjectLost", func() error {
		return testkit.ErrOf(gatewaytest.Download(g.Client("owner"), "photos", "lost"))
	})
}
