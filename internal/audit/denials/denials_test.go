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

// fakeLog is an audit log in memory, with a clock that the test moves.
type fakeLog struct {
	mu      sync.Mutex
	records []audit.Record
	fail    error
	time    time.Time
}

func (l *fakeLog) Append(r audit.Record, _ bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fail == nil {
		l.records = append(l.records, r)
	}
	return l.fail
}

func (l *fakeLog) now() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.time
}

func (l *fakeLog) advance(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.time = l.time.Add(d)
}

// failWith makes the log refuse records, or take them again.
func (l *fakeLog) failWith(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fail = err
}

func (l *fakeLog) phases() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := map[string]int{}
	for _, r := range l.records {
		n[r.Phase]++
	}
	return n
}

func (l *fakeLog) last() audit.Record {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.records[len(l.records)-1]
}

func denial(caller string, n int) audit.Record {
	return audit.Record{
		Op:        "secret.get",
		Phase:     audit.PhaseDecision,
		Caller:    caller,
		RequestID: fmt.Sprint(caller, n),
		Decision:  audit.DecisionDeny,
	}
}

// Invariant 8: a flood of denials costs few records. Each denial is covered by one that was written
// before it is answered, and the counts are exact.
func TestRepeatedDenialsAreCountedInSeries(t *testing.T) {
	t.Parallel()
	l := &fakeLog{time: time.Unix(1000, 0)}
	d := denials.New(l, l.now)
	const flood = 5000
	var callers sync.WaitGroup
	for worker := range 10 {
		callers.Go(func() {
			for i := range flood / 10 {
				if err := d.Record(denial("a", worker*flood+i)); err != nil {
					t.Error(err)
				}
				if n := l.phases(); n[audit.PhaseDenialSeriesStart] == 0 && n[audit.PhaseDecision] <= i {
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
	refusal.Decision = audit.DecisionRefuse
	if err := d.Record(refusal); err != nil || l.last().Phase != audit.PhaseDecision {
		t.Error("another decision is not recorded singly:", err)
	}
	// Concurrent records have no order: the opening one may overtake single ones.
	at := slices.IndexFunc(l.records, func(r audit.Record) bool { return r.Phase == audit.PhaseDenialSeriesStart })
	if at < 0 || l.phases()[audit.PhaseDenialSeriesStart] != 1 || l.records[at].RequestID == "" {
		t.Fatalf("%+v", l.records)
	}
	opening := l.records[at]

	l.advance(denials.WindowDuration) // the next denial ends the series, and is recorded singly again
	if err := d.Record(denial("a", 0)); err != nil {
		t.Fatal(err)
	}
	counted := l.records[len(l.records)-2]
	if counted.Phase != audit.PhaseDenialSeriesEnd || counted.RequestID != opening.RequestID || counted.Caller != "a" ||
		counted.Decision != audit.DecisionDeny ||
		counted.SeriesDenialCount != flood-denials.MaxIndividualRecordsPerWindow {
		t.Errorf("%+v", counted)
	}
	if want := denials.MaxIndividualRecordsPerWindow + 3; l.phases()[audit.PhaseDecision] != want ||
		l.last().Phase != audit.PhaseDecision {
		t.Errorf("%v, want %d single records", l.phases(), want)
	}
}

// Close records the counts, so that only a crash loses them.
func TestClose(t *testing.T) {
	t.Parallel()
	l := &fakeLog{}
	d := denials.New(l, l.now)
	for i := range denials.MaxIndividualRecordsPerWindow + 7 {
		if err := d.Record(denial("a", i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := d.Close(); err != nil || l.last().SeriesDenialCount != 7 {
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
	l := &fakeLog{time: time.Unix(1000, 0)}
	d := denials.New(l, l.now)
	full := errors.New("no space left on device")
	for i := range denials.MaxIndividualRecordsPerWindow {
		d.Record(denial("a", i))
	}
	l.failWith(full)
	for range 2 {
		if err := d.Record(denial("a", 0)); !errors.Is(err, full) {
			t.Fatal("a series without its opening record:", err)
		}
	}
	l.failWith(nil)
	for range 3 {
		if err := d.Record(denial("a", 0)); err != nil {
			t.Fatal(err)
		}
	}
	l.advance(denials.WindowDuration)
	l.failWith(full)
	if err := d.Record(denial("a", 0)); !errors.Is(err, full) {
		t.Fatal(err)
	}
	l.failWith(nil)
	if err := d.Close(); err != nil || l.last().SeriesDenialCount != 3 {
		t.Errorf("%+v, %v", l.last(), err)
	}
}
