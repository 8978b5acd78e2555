package gateway_test

import (
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

// phoneBody is an endless body of 40 KB a second.
type phoneBody struct{}

func (phoneBody) Read(p []byte) (int, error) {
	n := min(len(p), 20_000)
	time.Sleep(time.Duration(n) * time.Second / 40_000)
	return testkit.Zeros{}.Read(p[:n])
}

// BenchmarkSlowUploads measures a PUT of 100 KB beside 500 uploads of the same tenant, each of 2 MB at 40 KB a second.
// "slowdown" is the ratio of its time to that without them. All uploads must succeed.
func BenchmarkSlowUploads(b *testing.B) {
	const uploads, size = 500, 2_000_000
	g := gatewaytest.NewEnv(b, "de-2", "ch-1").NewGateway().Start(b)
	g.CreateBucket(b, "photos")
	fast, slow, body := g.Client("owner"), g.Client("writer", gatewaytest.UnsignedBody), testkit.RandomBytes(100_000)
	put := func() { check(b, gatewaytest.Upload(fast, "photos", "report", body)) }
	alone := medians(300, put)[0]
	var phones sync.WaitGroup
	defer phones.Wait()
	for i := range uploads {
		phones.Go(func() {
			if err := gatewaytest.Upload(slow, "photos", fmt.Sprint(i), nil, func(in *s3.PutObjectInput) {
				in.Body, in.ContentLength = io.LimitReader(phoneBody{}, size), new(int64(size))
			}); err != nil {
				b.Error(err)
			}
		})
		time.Sleep(30 * time.Second / uploads) // so that they do not send in step; the first one ends after 50 s
	}
	beside := medians(300, put)[0]
	b.ReportMetric(beside/alone, "slowdown")
	b.ReportMetric(beside*1e9, "ns/op")
}
