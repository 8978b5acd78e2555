// Package denials records requests that were refused before the caller had shown any right. A
// flood of them must not fill the disk. So the first ones of an identity have a record each, and the
// next ones are counted: one record opens a series, and another one ends it with the count.
//
// The package assumes only one Denials for an audit log. It guarantees:
//
//   - Record returns nil only after the log has the record of this request, or the one that opens
//     its series. So every decision is on record before its answer.
//   - A series covers one identity and one kind of decision, for at most Span. Its count is exact.
//   - A crash loses at most the counts of the open series. Their opening records remain, and
//     audit.Verify reports them.
package denials

import (
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	// Single is the number of refusals within Span that have a record each.
	Single = 16
	// Span is the longest time that a series covers.
	Span = time.Minute
	// maxRuns bounds the identities that are followed at once. Refusals of further ones have a record
	// each. Identities are registered by the operators, so that a caller cannot make them up.
	maxRuns = 4096
)

// Log is the audit log.
type Log interface {
	Append(r audit.Record, durable bool) error
}

// Denials records refusals. It is safe for concurrent use.
type Denials struct {
	log Log
	now func() time.Time

	mu   sync.Mutex // guards runs; a goroutine that holds it never waits for the mutex of a run
	runs map[subject]*run
}

type subject struct{ caller, decision string }

// run counts the refusals of one subject within one Span.
type run struct {
	began time.Time

	// mu guards the next fields. It is held while the record that opens a series is written, so that
	// no request that the series covers is answered before.
	mu      sync.Mutex
	single  int          // refusals with a record each
	opening audit.Record // first record of the series
	counted uint64       // refusals in the series; 0 if there is none
	over    bool         // a later refusal belongs to another run
	timer   *time.Timer  // ends the series
}

// New returns a Denials that writes to log.
func New(log Log, now func() time.Time) *Denials {
	return &Denials{log: log, now: now, runs: map[subject]*run{}}
}

// Record records a refusal, or counts it in a series. An error means that it is not on record, and
// must not be answered.
func (d *Denials) Record(r audit.Record) error {
	of := subject{r.Caller, r.Decision}
	for {
		run := d.runOf(of)
		if run == nil {
			return d.log.Append(r, false)
		}
		switch how, err := d.add(of, run, r); {
		case err != nil:
			return err
		case how == alone:
			return d.log.Append(r, false)
		case how == covered:
			return nil
		}
	}
}

// place says where a refusal is recorded.
type place int

const (
	nowhere place = iota // the run is over: ask the next one
	alone                // it needs a record of its own
	covered              // a series covers it, whose opening record is written
)

// add adds a refusal to a run.
func (d *Denials) add(of subject, run *run, r audit.Record) (place, error) {
	run.mu.Lock()
	defer run.mu.Unlock()
	if !run.over && d.now().Sub(run.began) >= Span {
		if err := d.end(of, run); err != nil {
			return nowhere, err
		}
	}
	switch {
	case run.over:
		return nowhere, nil
	case run.counted > 0:
	case run.single < Single:
		run.single++
		return alone, nil
	default:
		r.Phase = audit.PhaseSeries
		if err := d.log.Append(r, false); err != nil {
			return nowhere, err
		}
		run.opening = r
		run.timer = time.AfterFunc(Span, func() { d.expire(of, run) })
	}
	run.counted++
	return covered, nil
}

// runOf returns the current run of a subject, or nil if too many are followed.
func (d *Denials) runOf(of subject) *run {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r := d.runs[of]; r != nil {
		return r
	}
	now := d.now()
	if len(d.runs) >= maxRuns {
		for s, r := range d.runs {
			// The timer of a series removes its run.
			if now.Sub(r.began) >= Span && r.mu.TryLock() {
				if r.counted == 0 {
					r.over = true
					delete(d.runs, s)
				}
				r.mu.Unlock()
			}
		}
		if len(d.runs) >= maxRuns {
			return nil
		}
	}
	r := &run{began: now}
	d.runs[of] = r
	return r
}

// end ends a run, and records the count of its series. The caller holds run.mu. After an error the
// run goes on, and its count is kept.
func (d *Denials) end(of subject, run *run) error {
	if run.counted > 0 {
		o := run.opening
		err := d.log.Append(audit.Record{Op: audit.OpCounted, Phase: audit.PhaseCounted, Request: o.Request, Caller: o.Caller, Decision: o.Decision, Count: run.counted}, false)
		if err != nil {
			return err
		}
		run.timer.Stop()
	}
	run.over = true
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.runs, of)
	return nil
}

func (d *Denials) expire(of subject, run *run) {
	run.mu.Lock()
	defer run.mu.Unlock()
	if !run.over && d.end(of, run) != nil {
		run.timer.Reset(Span)
	}
}

// Close records the counts of all open series. The peer calls it before it closes its audit log.
func (d *Denials) Close() error {
	d.mu.Lock()
	open := make(map[subject]*run, len(d.runs))
	for of, run := range d.runs {
		open[of] = run
	}
	d.mu.Unlock()
	var first error
	for of, run := range open {
		run.mu.Lock()
		if !run.over {
			if err := d.end(of, run); err != nil && first == nil {
				first = err
			}
		}
		run.mu.Unlock()
	}
	return first
}
