package snapshot

import (
	"io"
	"testing"
	"testing/synctest"
	"time"
)

// A small snapshot never pauses. A large one pauses for as long as it works.
func TestLargeSnapshotsAreThrottled(t *testing.T) {
	t.Parallel()
	block := make([]byte, 1<<20)
	for blocks, want := range map[int]float64{16: 1, 1000: 2} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			err := throttleWriteFunc(func(w io.Writer) (err error) {
				for n := 0; n < blocks && err == nil; n++ {
					time.Sleep(time.Millisecond) // the work, on the test's own clock
					_, err = w.Write(block)
				}
				return err
			})(io.Discard)
			got := float64(time.Since(began).Milliseconds()) / float64(blocks)
			if err != nil || got > want || got < 0.95*want {
				t.Errorf("%d MiB took %.2f times as long as the work, not %.0f times: %v", blocks, got, want, err)
			}
		})
	}
}
