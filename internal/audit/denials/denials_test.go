package denials_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
)

// tape is an audit log in memory, with a clock that the test moves.
type tape struct {
	mu      sync.Mutex
	records []audit.Record
	fail    error
	time    time.Time
}

func (l *tape) Append(r audit.Record, _ bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fail == nil {
		l.records = append(l.records, r)
	}
	return l.fail
}

func (l *tape) now() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.time
}

func (l *tape) pass(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.time = l.time.Add(d)
}

// breaks makes the log refuse records, or take them again.
func (l *tape) breaks(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fail = err
}

func (l *tape) phases() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := map[string]int{}
	for _, r := range l.records {
		n[r.Phase]++
	}
	return n
}

func (l *tape) last() audit.Record {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.records[len(l.records)-1]
}

func denial(caller string, n int) audit.Record {
	return audit.Record{Op: "secret.get", Phase: audit.PhaseDecision, Caller: caller, Request: fmt.Sprint(caller, n), Decision: audit.Deny}
}

// Invariant 8: a flood of denials costs few records. Each denial is covered by one that was written
// before it is answered, and the counts are exact.
func TestSeries(t *testing.T) {
	t.Parallel()
	l := &tape{time: time.Unix(1000, 0)}
	d := denials.New(l, l.now)
	const flood = 5000
	var callers sync.WaitGroup
	for worker := range 10 {
		callers.Go(func() {
			for i := range flood / 10 {
				if err := d.Record(denial("a", worker*flood+i)); err != nil {
					t.Error(err)
				}
				if n := l.phases(); n[audit.PhaseSeries] == 0 && n[audit.PhaseDecision] <= i {
					t.Errorf("after %d denials there are the records %v", i+1, n)
					return
				}
			}
		})
	}
	callers.Wait()
	if err := d.Record(denial("b", 0)); err != nil || l.last().Caller != "b" {
		t.Error("another caller is not recorded singly:", err)
	}
	refusal := denial("a", 0)
	refusal.Decision = audit.Refuse
	if err := d.Record(refusal); err != nil || l.last().Phase != audit.PhaseDecision {
		t.Error("another decision is not recorded singly:", err)
	}
	// Concurrent records have no order: the opening one may overtake single ones.
	at := slices.IndexFunc(l.records, func(r audit.Record) bool { return r.Phase == audit.PhaseSeries })
	if at < 0 || l.phases()[audit.PhaseSeries] != 1 || l.records[at].Request == "" {
		t.Fatalf("%+v", l.records)
	}
	opening := l.records[at]

	l.pass(denials.Span) // the next denial ends the series, and is recorded singly again
	if err := d.Record(denial("a", 0)); err != nil {
		t.Fatal(err)
	}
	counted := l.records[len(l.records)-2]
	if counted.Phase != audit.PhaseCounted || counted.Request != opening.Request || counted.Caller != "a" || counted.Decision != audit.Deny || counted.Count != flood-denials.Single {
		t.Errorf("%+v", counted)
	}
	if want := denials.Single + 3; l.phases()[audit.PhaseDecision] != want || l.last().Phase != audit.PhaseDecision {
		t.Errorf("%v, want %d single records", l.phases(), want)
	}
}

// Close records the counts, so that only a crash loses them.
func TestClose(t *testing.T) {
	t.Parallel()
	l := &tape{}
	d := denials.New(l, l.now)
	for i := range denials.Single + 7 {
		if err := d.Record(denial("a", i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := d.Close(); err != nil || l.last().Count != 7 {
		t.Fatalf("%+v, %v", l.last(), err)
	}
	n := len(l.records)
	if err := d.Close(); err != nil || len(l.records) != n {
		t.Error("the count is recorded twice:", err)
	}
}

// Without an opening record no denial of the series may be answered. A count that could not be
// written is kept.
func TestBrokenLog(t *testing.T) {
	t.Parallel()
	l := &tape{time: time.Unix(1000, 0)}
	d := denials.New(l, l.now)
	full := errors.New("no space left on device")
	for i := range denials.Single {
		d.Record(denial("a", i))
	}
	l.breaks(full)
	for range 2 {
		if err := d.Record(denial("a", 0)); !errors.Is(err, full) {
			t.Fatal("a series without its opening record:", err)
		}
	}
	l.breaks(nil)
	for range 3 {
		if err := d.Record(denial("a", 0)); err != nil {
			t.Fatal(err)
		}
	}
	l.pass(denials.Span)
	l.breaks(full)
	if err := d.Record(denial("a", 0)); !errors.Is(err, full) {
		t.Fatal(err)
	}
	l.breaks(nil)
	if err := d.Close(); err != nil || l.last().Count != 3 {
		t.Errorf("%+v, %v", l.last(), err)
	}
}
