// Package denials records requests that were refused before the caller had shown any right. A
// flood of them must not fill the disk. So the first ones of an identity have a record each, and the
// next ones are counted: one record opens a series, and another one ends it with the count.
//
// The package assumes only one Recorder for an audit log. It guarantees:
//
//   - Record returns nil only after the log has the record of this request, or the one that opens
//     its series. So every decision is on record before its answer.
//   - A series covers one identity and one kind of decision, for at most WindowDuration. Its count is exact.
//   - A crash loses at most the counts of the open series. Their opening records remain, and
//     audit.Verify reports them.
package denials

import (
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	// MaxIndividualRecordsPerWindow is the number of refusals within WindowDuration that have a record each.
	MaxIndividualRecordsPerWindow = 16
	// WindowDuration is the longest time that a series covers.
	WindowDuration = time.Minute
	// maxOpenWindows bounds the identities that are followed at once. Refusals of further ones have a record
	// each. Identities are registered by the operators, so that a caller cannot make them up.
	maxOpenWindows = 4096
)

// Log is the audit log.
type Log interface {
	Append(r audit.Record, durable bool) error
}

// Recorder records refusals. It is safe for concurrent use.
type Recorder struct {
	log Log
	now func() time.Time

	mu      sync.Mutex // guards runs; a goroutine that holds it never waits for the mutex of a run
	windows map[windowKey]*denialWindow
}

type windowKey struct{ caller, decision string }

// denialWindow counts the refusals of one subject within one WindowDuration.
type denialWindow struct {
	startedAt time.Time

	// mu guards the next fields. It is held while the record that opens a series is written, so that
	// no request that the series covers is answered before.
	mu                    sync.Mutex
	individualRecordCount int          // refusals with a record each
	seriesStartRecord     audit.Record // first record of the series
	seriesDenialCount     uint64       // refusals in the series; 0 if there is none
	isClosed              bool         // a later refusal belongs to another run
	seriesEndTimer        *time.Timer  // ends the series
}

// New returns a Recorder that writes to log.
func New(log Log, now func() time.Time) *Recorder {
	return &Recorder{log: log, now: now, windows: map[windowKey]*denialWindow{}}
}

// Record records a refusal, or counts it in a series. An error means that it is not on record, and
// must not be answered.
func (d *Recorder) Record(r audit.Record) error {
	of := windowKey{r.Caller, r.Decision}
	for {
		run := d.windowFor(of)
		if run == nil {
			return d.log.Append(r, false)
		}
		switch how, err := d.addDenial(of, run, r); {
		case err != nil:
			return err
		case how == needsOwnRecord:
			return d.log.Append(r, false)
		case how == countedInSeries:
			return nil
		}
	}
}

// addDenialResult says where a refusal is recorded.
type addDenialResult int

const (
	windowClosed    addDenialResult = iota // the run is over: ask the next one
	needsOwnRecord                         // it needs a record of its own
	countedInSeries                        // a series covers it, whose opening record is written
)

// addDenial adds a refusal to a run.
func (d *Recorder) addDenial(key windowKey, window *denialWindow, r audit.Record) (addDenialResult, error) {
	window.mu.Lock()
	defer window.mu.Unlock()
	if !window.isClosed && d.now().Sub(window.startedAt) >= WindowDuration {
		if err := d.closeWindow(key, window); err != nil {
			return windowClosed, err
		}
	}
	switch {
	case window.isClosed:
		return windowClosed, nil
	case window.seriesDenialCount > 0:
	case window.individualRecordCount < MaxIndividualRecordsPerWindow:
		window.individualRecordCount++
		return needsOwnRecord, nil
	default:
		r.Phase = audit.PhaseDenialSeriesStart
		if err := d.log.Append(r, false); err != nil {
			return windowClosed, err
		}
		window.seriesStartRecord = r
		window.seriesEndTimer = time.AfterFunc(WindowDuration, func() { d.expireWindow(key, window) })
	}
	window.seriesDenialCount++
	return countedInSeries, nil
}

// windowFor returns the current run of a subject, or nil if too many are followed.
func (d *Recorder) windowFor(key windowKey) *denialWindow {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r := d.windows[key]; r != nil {
		return r
	}
	now := d.now()
	if len(d.windows) >= maxOpenWindows {
		for s, r := range d.windows {
			// The timer of a series removes its run.
			if now.Sub(r.startedAt) >= WindowDuration && r.mu.TryLock() {
				if r.seriesDenialCount == 0 {
					r.isClosed = true
					delete(d.windows, s)
				}
				r.mu.Unlock()
			}
		}
		if len(d.windows) >= maxOpenWindows {
			return nil
		}
	}
	r := &denialWindow{startedAt: now}
	d.windows[key] = r
	return r
}

// closeWindow ends a run, and records the count of its series. The caller holds run.mu. After an error the
// run goes on, and its count is kept.
func (d *Recorder) closeWindow(key windowKey, window *denialWindow) error {
	if window.seriesDenialCount > 0 {
		o := window.seriesStartRecord
		err := d.log.Append(audit.Record{
			Op:                audit.OpDenialSeriesEnd,
			Phase:             audit.PhaseDenialSeriesEnd,
			RequestID:         o.RequestID,
			Caller:            o.Caller,
			Decision:          o.Decision,
			SeriesDenialCount: window.seriesDenialCount,
		}, false)
		if err != nil {
			return err
		}
		window.seriesEndTimer.Stop()
	}
	window.isClosed = true
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.windows, key)
	return nil
}

func (d *Recorder) expireWindow(key windowKey, window *denialWindow) {
	window.mu.Lock()
	defer window.mu.Unlock()
	if !window.isClosed && d.closeWindow(key, window) != nil {
		window.seriesEndTimer.Reset(WindowDuration)
	}
}

// Close records the counts of all open series. The peer calls it before it closes its audit log.
func (d *Recorder) Close() error {
	d.mu.Lock()
	open := make(map[windowKey]*denialWindow, len(d.windows))
	for of, run := range d.windows {
		open[of] = run
	}
	d.mu.Unlock()
	var first error
	for of, run := range open {
		run.mu.Lock()
		if !run.isClosed {
			if err := d.closeWindow(of, run); err != nil && first == nil {
				first = err
			}
		}
		run.mu.Unlock()
	}
	return first
}
