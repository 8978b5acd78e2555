package catalog_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const firstKey = 100_000_000

// fill returns a catalog with n objects, a thousand under each common prefix. They have no blobs.
func fill(b *testing.B, e engine, n int) fixture {
	f := newFixture(b, e)
	images, at := dump(b, f.Catalog)
	noSegments := sha256.Sum256(nil)
	f.Catalog = open(b, e(b))
	check(b, errOf(f.Load(b.Context(), func(apply func(io.Reader) error) error {
		lines := bytes.NewBuffer(images)
		for i := firstKey; i < firstKey+n; i++ {
			fmt.Fprintf(lines, `{"format":1,"table":"version","row":{"bucket":%d,"key":%q,"place":-1,"id":"null",`+
				`"latest":true,"size":4096,"etag":"%032d","meta":{"type":"image/png"},"segmentsHash":%q}}`+"\n",
				f.bucket,
				base64.StdEncoding.EncodeToString(fmt.Append(nil, i/1000, "/", i)), 0,
				base64.StdEncoding.EncodeToString(noSegments[:]))
			if i%1000 == 999 {
				check(b, apply(lines))
			}
		}
		return nil
	})))
	check(b, f.ResetOutboxTo(b.Context(), at))
	return f
}

// BenchmarkGrowth gives the median times with a million objects, and their ratios to those with a tenth as many.
func BenchmarkGrowth(b *testing.B) {
	for name, start := range engines {
		b.Run(name, func(b *testing.B) {
			e, sizes := start(b), []int{100_000, 1_000_000}
			filled := []fixture{fill(b, e, sizes[0]), fill(b, e, sizes[1])}
			measure := func(what string, rounds int, do func(f fixture, key string) error) {
				var times [2][]time.Duration
				for i := range 2 * rounds {
					n, begin := firstKey+rand.IntN(sizes[i%2]-1000), time.Now()
					check(b, do(filled[i%2], fmt.Sprint(n/1000, "/", n)))
					times[i%2] = append(times[i%2], time.Since(begin))
				}
				median := func(i int) float64 { return slices.Sorted(slices.Values(times[i]))[rounds/2].Seconds() }
				b.ReportMetric(median(1)*1e3, what+"-ms")
				b.ReportMetric(median(1)/median(0), what+"-ratio")
			}
			measure("lookup", 5000, func(f fixture, key string) error {
				return errOf(f.Object(b.Context(), f.bucket, key, ""))
			})
			measure("page", 200, func(f fixture, key string) error {
				return errOf(f.ListObjects(b.Context(), f.bucket,
					catalog.ListQuery{After: catalog.ListPosition{Key: key}, Limit: 1000}))
			})
			measure("prefixes", 10, func(f fixture, _ string) error {
				return errOf(f.ListObjects(b.Context(), f.bucket, catalog.ListQuery{Delimiter: "/", Limit: 100}))
			})
			measure("commit", 500, func(f fixture, key string) error { return errOf(f.put(key+"+", nil)) })
		})
	}
}
