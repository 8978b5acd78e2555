package audit

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
	"time"
)

// All fields of a record reach its line. Lines of older logs were written by encoding/json.
func TestLinesHaveAllFields(t *testing.T) {
	r := Record{Time: time.Unix(1, 20).UTC()}
	fields := reflect.ValueOf(&r).Elem()
	for i := range fields.NumField() {
		switch f := fields.Field(i); f.Kind() {
		case reflect.String:
			f.SetString("text")
		case reflect.Uint64:
			f.SetUint(uint64(i + 1))
		case reflect.Int:
			f.SetInt(int64(i + 1))
		}
		checkSameAsJSON(t, r)
	}
}

func TestLinesEscapeEachByte(t *testing.T) {
	for b := range 256 {
		checkSameAsJSON(t, Record{Caller: string([]byte{'a', byte(b)})})
	}
}

func FuzzLines(f *testing.F) {
	for _, text := range []string{"", "plain", "<&>", "\"\\\n", "é\u2028", "\xff", "\x7f"} {
		f.Add(text, uint64(1), int64(-1))
	}
	f.Fuzz(func(t *testing.T, text string, n uint64, when int64) {
		checkSameAsJSON(t, Record{
			Seq:               n,
			Time:              time.Unix(0, when).UTC(),
			Peer:              text,
			Caller:            text,
			Op:                text,
			Detail:            text,
			SeriesDenialCount: n,
			PrevHash:          text,
		})
	})
}

func checkSameAsJSON(t *testing.T, r Record) {
	want, err := json.Marshal(r)
	if got := r.appendLine(nil); err != nil || string(got) != string(want) {
		t.Errorf("the line is %s, not %s (%v)", got, want, err)
	}
}

// Existing logs have these words, so they must not change.
func TestFormatConstantsAreStable(t *testing.T) {
	got := strings.Join([]string{
		PhaseDecision, PhaseIntent, PhaseOutcome, PhaseDenialSeriesStart, PhaseDenialSeriesEnd,
		DecisionAllow, DecisionDeny, DecisionRefuse, OpFileStart, OpChainBreak, OpDenialSeriesEnd,
	}, " ")
	if got != "decision intent outcome series counted allow deny refuse "+
		"audit.file audit.break audit.counted" {
		t.Error(got)
	}
}
