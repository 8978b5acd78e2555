package snapshot

import (
	"io"
	"time"
)

const (
	// maxUnthrottledSnapshotBytes is the size up to which a snapshot is written at full speed.
	maxUnthrottledSnapshotBytes = 16 << 20
	// minWorkBetweenPauses is the least time of work between two pauses. Shorter pauses would be imprecise.
	minWorkBetweenPauses = 2 * time.Millisecond
	// maxThrottlePause bounds a pause. Longer work means that the writer has waited, perhaps for the disk.
	maxThrottlePause = 10 * time.Millisecond
)

// throttleWriteFunc returns a function that writes the same as write, but leaves processor time to requests.
// After maxUnthrottledSnapshotBytes it pauses for as long as it has worked, and so takes about half a core.
func throttleWriteFunc(write func(io.Writer) error) func(io.Writer) error {
	return func(w io.Writer) error { return write(&throttledWriter{out: w, resumedAt: time.Now()}) }
}

type throttledWriter struct {
	out          io.Writer
	writtenBytes int64
	resumedAt    time.Time // end of the last pause
}

func (w *throttledWriter) Write(b []byte) (int, error) {
	w.writtenBytes += int64(len(b))
	if worked := time.Since(w.resumedAt); w.writtenBytes > maxUnthrottledSnapshotBytes &&
		worked >= minWorkBetweenPauses {
		time.Sleep(min(worked, maxThrottlePause))
		w.resumedAt = time.Now()
	}
	return w.out.Write(b)
}
