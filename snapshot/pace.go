package snapshot

import (
	"io"
	"time"
)

const (
	// unpacedBytes is the size up to which a snapshot is written at full speed.
	unpacedBytes = 16 << 20
	// leastWork is the least time of work between two pauses. Shorter pauses would be imprecise.
	leastWork = 2 * time.Millisecond
	// maxPause bounds a pause. Longer work means that the writer has waited, perhaps for the disk.
	maxPause = 10 * time.Millisecond
)

// paced returns a function that writes the same as write, but leaves processor time to requests.
// After unpacedBytes it pauses for as long as it has worked, and so takes about half a core.
func paced(write func(io.Writer) error) func(io.Writer) error {
	return func(w io.Writer) error { return write(&pacedWriter{out: w, resumed: time.Now()}) }
}

type pacedWriter struct {
	out     io.Writer
	written int64
	resumed time.Time // end of the last pause
}

func (w *pacedWriter) Write(b []byte) (int, error) {
	w.written += int64(len(b))
	if worked := time.Since(w.resumed); w.written > unpacedBytes && worked >= leastWork {
		time.Sleep(min(worked, maxPause))
		w.resumed = time.Now()
	}
	return w.out.Write(b)
}
