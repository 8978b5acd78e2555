package catalog_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const firstKey = 100_000_000

// fill returns a catalog with n objects, a thousand under each common prefix. They have no blobs.
func fill(b *testing.B, name string, e engine, n int) fixture {
	f := newFixture(b, e)
	list, at := dump(b, f.Catalog)
	bytes := map[string]string{"SQLite": "blob", "PostgreSQL": "bytea"}[name]
	for from := firstKey; from < firstKey+n; from += 250 {
		list = append(list, catalog.Statement{
			SQL: fmt.Sprintf(`WITH RECURSIVE n(i) AS (SELECT %d UNION ALL SELECT i + 1 FROM n WHERE i < %[1]d + 249)
			INSERT INTO version SELECT %d, CAST((i / 1000) || '/' || i AS %s), -1, 'null', 1, 0, 4096, '%032[4]d', 0,
			'{"type":"image/png","class":"STANDARD"}', CAST('%070[4]d' AS %[3]s) FROM n`, from, f.bucket, bytes, 0),
		})
	}
	if name == "PostgreSQL" { // as it does by itself after a minute
		list = append(list, catalog.Statement{SQL: "ANALYZE version"})
	}
	f.Catalog = open(b, e(b))
	check(b, f.Restore(b.Context(), at.Number, replay(list, nil)))
	return f
}

// BenchmarkGrowth gives the median times with a million objects, and the ratios of those with ten.
func BenchmarkGrowth(b *testing.B) {
	for name, start := range engines {
		b.Run(name, func(b *testing.B) {
			e, sizes := start(b), []int{1_000_000, 10_000_000}
			filled := []fixture{fill(b, name, e, sizes[0]), fill(b, name, e, sizes[1])}
			measure := func(what string, rounds int, do func(f fixture, key string) error) {
				var times [2][]time.Duration
				for i := range 2 * rounds {
					n, begin := firstKey+rand.IntN(sizes[i%2]-1000), time.Now()
					check(b, do(filled[i%2], fmt.Sprint(n/1000, "/", n)))
					times[i%2] = append(times[i%2], time.Since(begin))
				}
				median := func(i int) float64 { return slices.Sorted(slices.Values(times[i]))[rounds/2].Seconds() }
				b.ReportMetric(median(0)*1e3, what+"-ms")
				b.ReportMetric(median(1)/median(0), what+"-ratio")
			}
			measure("lookup", 5000, func(f fixture, key string) error {
				return errOf(f.Object(b.Context(), f.bucket, key, ""))
			})
			measure("page", 200, func(f fixture, key string) error {
				return errOf(f.ListObjects(b.Context(), f.bucket,
					catalog.ListQuery{After: catalog.ListMarker{Key: key}, Limit: 1000}))
			})
			measure("prefixes", 10, func(f fixture, _ string) error {
				return errOf(f.ListObjects(b.Context(), f.bucket, catalog.ListQuery{Delimiter: "/", Limit: 1000}))
			})
			measure("commit", 500, func(f fixture, key string) error { return errOf(f.put(key+"+", nil)) })
		})
	}
}
