package audit_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

func openLog(t *testing.T, dir string, fileBytes int64) *audit.Log {
	t.Helper()
	log, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1", MaxFileBytes: fileBytes})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { log.Close() })
	return log
}

func appendRecords(t *testing.T, log *audit.Log, n int) {
	t.Helper()
	for i := range n {
		if err := log.Append(audit.Record{
			Op:        "secret.get",
			RequestID: fmt.Sprint(i),
			Decision:  audit.DecisionAllow,
		}, i%7 == 0); err != nil {
			t.Fatal(err)
		}
	}
}

func takeAnchor(t *testing.T, log *audit.Log) audit.ChainAnchor {
	t.Helper()
	anchor, err := log.SyncAndGetAnchor()
	if err != nil {
		t.Fatal(err)
	}
	return anchor
}

func verify(t *testing.T, dir string, anchor *audit.ChainAnchor) audit.VerifyReport {
	t.Helper()
	report, err := audit.Verify(dir, anchor)
	if err != nil {
		t.Fatal(err)
	}
	return report
}

func logFiles(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	if err != nil || len(list) == 0 {
		t.Fatal(list, err)
	}
	return list
}

func editFile(t *testing.T, path string, change func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, change(b), 0o600); err != nil {
		t.Fatal(err)
	}
}

// A log reads every record that it has accepted. It refuses a longer one, and goes on.
func TestRecordOfMaximumSize(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	config := audit.Config{Dir: dir, PeerID: "nexus-1", Now: func() time.Time { return time.Unix(1, 0) }}
	log, err := audit.Open(config)
	if err != nil {
		t.Fatal(err)
	}
	length := 64 << 10
	for length > 63<<10 &&
		log.Append(audit.Record{Op: "secret.get", Detail: strings.Repeat("x", length)}, false) != nil {
		length--
	}
	if err := log.Close(); err != nil || length == 63<<10 {
		t.Fatalf("the longest detail has %d bytes: %v", length, err)
	}
	anchor := takeAnchor(t, openLog(t, dir, 0))
	if report := verify(t, dir, &anchor); len(report.Findings) != 0 {
		t.Errorf("%+v", report)
	}
}

func TestChainAcrossFilesAndRestarts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for range 3 {
		log := openLog(t, dir, 2000)
		appendRecords(t, log, 20)
		if err := log.Close(); err != nil {
			t.Fatal(err)
		}
		if err := log.Append(audit.Record{}, false); err == nil {
			t.Fatal("a closed log took a record")
		}
	}
	log := openLog(t, dir, 2000)
	anchor := takeAnchor(t, log)
	report := verify(t, dir, &anchor)
	if len(report.Findings) != 0 || !report.ChainReachesAnchor || report.LastSeq != anchor.RecordCount ||
		report.FileCount < 5 ||
		report.VerifiedRecordCount != report.LastSeq {
		t.Fatalf("%+v", report)
	}
	if parsed, err := audit.ParseAnchor(anchor.String()); err != nil || parsed != anchor {
		t.Fatal(parsed, err)
	}
}

// Invariant 8: Verify finds an edit, a cut tail and a replaced file.
func TestVerifyDetectsTampering(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		damage func(t *testing.T, dir string, list []string)
		want   string
	}{
		"edit": {func(t *testing.T, _ string, list []string) {
			editFile(t, list[1], func(b []byte) []byte {
				return bytes.Replace(b, []byte(`"allow"`), []byte(`"deny"`), 1)
			})
		}, "edited"},
		"line removed": {func(t *testing.T, _ string, list []string) {
			editFile(t, list[1], func(b []byte) []byte {
				lines := bytes.SplitAfter(b, []byte("\n"))
				return bytes.Join(append(lines[:2:2], lines[3:]...), nil)
			})
		}, "missing"},
		"tail cut": {func(t *testing.T, _ string, list []string) {
			last := list[len(list)-1]
			editFile(t, last, func(b []byte) []byte {
				return b[:bytes.LastIndexByte(b[:len(b)-1], '\n')+1]
			})
		}, "was truncated"},
		"last file removed": {func(t *testing.T, _ string, list []string) {
			if err := os.Remove(list[len(list)-1]); err != nil {
				t.Fatal(err)
			}
		}, "was truncated"},
		"first file removed": {func(t *testing.T, _ string, list []string) {
			if err := os.Remove(list[0]); err != nil {
				t.Fatal(err)
			}
		}, "are missing"},
		"middle cut": {func(t *testing.T, _ string, list []string) {
			editFile(t, list[1], func(b []byte) []byte {
				return b[:bytes.LastIndexByte(b[:len(b)-1], '\n')+1]
			})
		}, "does not continue"},
		"files exchanged": {func(t *testing.T, dir string, list []string) {
			tmp := filepath.Join(dir, "x")
			for _, step := range [][2]string{{list[1], tmp}, {list[2], list[1]}, {tmp, list[2]}} {
				if err := os.Rename(step[0], step[1]); err != nil {
					t.Fatal(err)
				}
			}
		}, "renamed or replaced"},
		"whole log of another life": {func(t *testing.T, dir string, list []string) {
			for _, f := range list {
				os.Remove(f)
			}
			log := openLog(t, dir, 2000)
			appendRecords(t, log, 500)
			log.Close()
		}, "replaced or rewritten"},
		"garbage": {func(t *testing.T, _ string, list []string) {
			editFile(t, list[1], func(b []byte) []byte { b[len(b)/2] ^= 0xff; return b })
		}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			log := openLog(t, dir, 2000)
			appendRecords(t, log, 60)
			anchor := takeAnchor(t, log)
			log.Close()
			c.damage(t, dir, logFiles(t, dir))
			report := verify(t, dir, &anchor)
			var all []string
			for _, f := range report.Findings {
				all = append(all, f.Detail)
			}
			if len(all) == 0 || !strings.Contains(strings.Join(all, "\n"), c.want) {
				t.Errorf("findings %q, want one with %q", all, c.want)
			}
		})
	}
}

func TestTornLastLineIsCutOff(t *testing.T) {
	t.Parallel()
	for name, tail := range map[string]string{
		"half a record":     `{"seq":99,"ti`,
		"zeros":             "\x00\x00\x00\n",
		"zeros without end": "\x00\x00",
	} {
		dir := t.TempDir()
		log := openLog(t, dir, 0)
		appendRecords(t, log, 5)
		log.Close()
		editFile(t, logFiles(t, dir)[0], func(b []byte) []byte { return append(b, tail...) })
		log = openLog(t, dir, 0)
		appendRecords(t, log, 5)
		log.Close()
		if report := verify(t, dir, nil); len(report.Findings) != 0 || report.VerifiedRecordCount != 11 {
			t.Errorf("%s: %+v", name, report)
		}
	}
}

// After a power loss, a later page may be on the disk while an earlier one is missing.
func TestHoleInTheTail(t *testing.T) {
	t.Parallel()
	for _, lost := range []int{4096, 128 << 10} { // lost bytes
		dir := t.TempDir()
		log := openLog(t, dir, 0)
		appendRecords(t, log, 5)
		anchor := takeAnchor(t, log) // everything up to here is durable
		for log.RecordCount() < 2000 {
			appendRecords(t, log, 100)
		}
		log.Close()
		var rest []byte
		editFile(t, logFiles(t, dir)[0], func(b []byte) []byte {
			clear(b[8192 : 8192+lost])
			rest = b[bytes.LastIndexByte(b[:8192], '\n')+1:]
			return b
		})
		log = openLog(t, dir, 0)
		kept := log.RecordCount()
		if kept <= anchor.RecordCount || kept >= 1000 {
			t.Errorf("of 2000 records there are %d", kept)
		}
		appendRecords(t, log, 5)
		if ok, err := log.ReconcileWithAnchor(anchor); err != nil || !ok {
			t.Errorf("what was durable is said to be lost: %v", err)
		}
		log.Close()
		if report := verify(t, dir, &anchor); len(report.Findings) != 0 || report.LastSeq != kept+5 {
			t.Errorf("%+v", report)
		}
		aside, err := filepath.Glob(filepath.Join(dir, "*.torn-at-*"))
		if err != nil || len(aside) != 1 {
			t.Fatal(aside, err)
		}
		if got, err := os.ReadFile(aside[0]); err != nil || !bytes.Equal(got, rest) {
			t.Errorf("%d bytes were set aside, of %d: %v", len(got), len(rest), err)
		}
	}
}

// A forger rewrites the middle of a log, chains the records again, and leaves the real end after a
// hole. Its hash alone would match the cluster's anchor.
func TestAnchorBehindAHoleDoesNotCount(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 5)
	anchor := takeAnchor(t, log)
	log.Close()
	editFile(t, logFiles(t, dir)[0], func(b []byte) []byte {
		lines := bytes.SplitAfter(b, []byte("\n"))
		real := lines[anchor.RecordCount-1]
		forged := bytes.Join(lines[:anchor.RecordCount-2], nil) // without one record
		return append(append(forged, 0, 0, '\n'), real...)
	})
	if report := verify(t, dir, &anchor); report.ChainReachesAnchor || len(report.Findings) == 0 {
		t.Errorf("a log without record %d passes: %+v", anchor.RecordCount-1, report)
	}
	log = openLog(t, dir, 0)
	defer log.Close()
	if ok, err := log.ReconcileWithAnchor(anchor); err != nil || ok {
		t.Errorf("the peer goes on as if nothing were missing: %v", err)
	}
}

// A record was removed and the rest of the file left as it was. The anchored record is still there,
// but no chain leads to it.
func TestAnchorBehindAGapDoesNotCount(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 2000)
	appendRecords(t, log, 60)
	anchor := takeAnchor(t, log)
	log.Close()
	list := logFiles(t, dir)
	editFile(t, list[len(list)-1], func(b []byte) []byte {
		lines := bytes.SplitAfter(b, []byte("\n"))
		return bytes.Join(append(lines[:1:1], lines[2:]...), nil)
	})
	// A later file, so that Open does not look into the damaged one.
	after := fmt.Sprintf("{\"seq\":%d,\"peer\":\"nexus-1\",\"op\":\"audit.file\",\"format\":1,\"prev\":\"%x\"}\n",
		anchor.RecordCount+1, anchor.HeadHash)
	if err := os.WriteFile(filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", anchor.RecordCount+1)), []byte(after),
		0o600); err != nil {
		t.Fatal(err)
	}
	if report := verify(t, dir, &anchor); report.ChainReachesAnchor || len(report.Findings) == 0 {
		t.Errorf("a log without a record passes: %+v", report)
	}
	log = openLog(t, dir, 2000)
	if ok, err := log.ReconcileWithAnchor(anchor); err != nil || ok {
		t.Errorf("the peer goes on as if nothing were missing: %v", err)
	}
}

// A break that the log itself records must not hide what is cut before it later.
func TestTruncationBeforeChainBreakIsDetected(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 10)
	anchor := takeAnchor(t, log)
	anchor.RecordCount, anchor.HeadHash[0] = anchor.RecordCount+5, anchor.HeadHash[0]+1 // of records that are gone
	if ok, err := log.ReconcileWithAnchor(anchor); ok || err != nil {
		t.Fatal(ok, err)
	}
	appendRecords(t, log, 5)
	anchor = takeAnchor(t, log)
	log.Close()
	if report := verify(t, dir, &anchor); len(report.Findings) != 1 || !report.ChainReachesAnchor {
		t.Fatalf("the recorded break alone: %+v", report)
	}
	editFile(t, logFiles(t, dir)[0], func(b []byte) []byte { return b[:bytes.LastIndexByte(b[:len(b)-1], '\n')+1] })
	if report := verify(t, dir, &anchor); len(report.Findings) != 2 || report.ChainReachesAnchor {
		t.Errorf("a record was cut before the break: %+v", report)
	}
}

// A crash or a full disk during a rotation leaves a file without a complete record. The peer must
// still start.
func TestInterruptedRotation(t *testing.T) {
	t.Parallel()
	for name, content := range map[string]string{
		"empty":         "",
		"half a record": `{"seq":7,"ti`,
		"zeros":         "\x00\x00\x00\x00",
	} {
		for _, before := range []int{0, 5} {
			t.Run(fmt.Sprintf("%s after %d", name, before), func(t *testing.T) {
				t.Parallel()
				dir := t.TempDir()
				next := 1
				if before > 0 {
					log := openLog(t, dir, 0)
					appendRecords(t, log, before)
					next = int(log.RecordCount()) + 1
					log.Close()
				}
				cut := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", next))
				if err := os.WriteFile(cut, []byte(content), 0o600); err != nil {
					t.Fatal(err)
				}
				log := openLog(t, dir, 400)
				appendRecords(t, log, 5)
				anchor := takeAnchor(t, log)
				if report := verify(t, dir, &anchor); len(report.Findings) != 0 || !report.ChainReachesAnchor {
					t.Fatalf("%+v", report)
				}
			})
		}
	}
}

func TestOpenRefusesADamagedChain(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 5)
	log.Close()
	editFile(t, logFiles(t, dir)[0], func(b []byte) []byte {
		return bytes.Replace(b, []byte(`"allow"`), []byte(`"xllow"`), 1)
	})
	before, _ := os.ReadFile(logFiles(t, dir)[0])
	if _, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1"}); err == nil ||
		!strings.Contains(err.Error(), "spikectl audit verify") {
		t.Fatal(err)
	}
	if after, _ := os.ReadFile(logFiles(t, dir)[0]); !bytes.Equal(before, after) {
		t.Fatal("the damaged file was changed")
	}
	other := t.TempDir()
	openLog(t, other, 0).Close()
	if _, err := audit.Open(audit.Config{Dir: other, PeerID: "nexus-2"}); err == nil {
		t.Fatal("another peer's log was continued")
	}
}

func TestReconcile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 10)
	anchor := takeAnchor(t, log)
	appendRecords(t, log, 3)
	if ok, err := log.ReconcileWithAnchor(anchor); !ok || err != nil {
		t.Fatal(ok, err)
	}
	log.Close()
	editFile(t, logFiles(t, dir)[0], func(b []byte) []byte { return b[:bytes.IndexByte(b, '\n')+1] })
	log = openLog(t, dir, 0)
	if ok, err := log.ReconcileWithAnchor(anchor); ok || err != nil {
		t.Fatal(ok, err)
	}
	appendRecords(t, log, 1)
	if log.RecordCount() <= anchor.RecordCount {
		t.Fatalf("count %d fell behind the anchor %d", log.RecordCount(), anchor.RecordCount)
	}
	next := takeAnchor(t, log)
	report := verify(t, dir, &next)
	if len(report.Findings) != 1 || !strings.Contains(report.Findings[0].Detail, "broken") ||
		!report.ChainReachesAnchor {
		t.Fatalf("%+v", report)
	}
}

// Reconcile also notices if the whole directory was lost, and reports it as that.
func TestReconcileNewLog(t *testing.T) {
	t.Parallel()
	log := openLog(t, t.TempDir(), 0)
	appendRecords(t, log, 10)
	anchor := takeAnchor(t, log)
	dir := t.TempDir()
	log = openLog(t, dir, 0)
	appendRecords(t, log, 2)
	if ok, err := log.ReconcileWithAnchor(anchor); ok || err != nil || !log.WasEmptyAtOpen() {
		t.Fatal(ok, err, log.WasEmptyAtOpen())
	}
	report := verify(t, dir, nil)
	if len(report.Findings) != 1 ||
		!strings.Contains(report.Findings[0].Detail, "begun anew after the cluster's anchor "+anchor.String()) ||
		report.LastSeq <= anchor.RecordCount {
		t.Fatalf("%+v", report)
	}
	log.Close()
	if openLog(t, dir, 0).WasEmptyAtOpen() {
		t.Error("a log that goes on was begun")
	}
}

// If a record cannot be written, Append must return an error. When the disk works again, so must
// the log.
func TestWriteFailure(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 500)
	appendRecords(t, log, 10)
	// Rotation needs a new file. Root may write into a directory without write permission, so the
	// test creates a file with that name instead.
	var taken []string
	for seq := log.RecordCount() + 1; seq < log.RecordCount()+20; seq++ {
		name := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", seq))
		if os.Mkdir(name, 0o700) == nil {
			taken = append(taken, name)
		}
	}
	var failed int
	for range 10 {
		if log.Append(audit.Record{Op: "x"}, false) != nil {
			failed++
		}
	}
	if failed == 0 {
		t.Fatal("no append failed although no file could be created")
	}
	if log.Err() == nil {
		t.Fatal("the log does not say that it cannot be written")
	}
	for _, name := range taken {
		os.Remove(name)
	}
	if err := log.Append(audit.Record{Op: "x"}, true); err != nil {
		t.Fatal("the log did not heal:", err)
	}
	if err := log.Err(); err != nil {
		t.Fatal("healed, the log still says:", err)
	}
	anchor := takeAnchor(t, log)
	if report := verify(t, dir, &anchor); len(report.Findings) != 0 {
		t.Fatalf("%+v", report)
	}
}

func TestConcurrentAppends(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 20_000)
	var wg sync.WaitGroup
	for range 16 {
		wg.Go(func() { appendRecords(t, log, 100) })
	}
	wg.Wait()
	select {
	case <-log.AnchorDue():
	case <-time.After(10 * time.Second):
		t.Fatal("no anchor came due")
	}
	anchor := takeAnchor(t, log)
	if report := verify(t, dir, &anchor); len(report.Findings) != 0 || report.VerifiedRecordCount < 1600 {
		t.Fatalf("%+v", report)
	}
}

func FuzzVerify(f *testing.F) {
	f.Add([]byte("{\"seq\":1}\n"))
	f.Fuzz(func(t *testing.T, b []byte) {
		dir := t.TempDir()
		os.WriteFile(filepath.Join(dir, "audit-00000000000000000001.jsonl"), b, 0o600)
		if report, err := audit.Verify(dir, nil); err == nil && len(report.Findings) == 0 &&
			report.VerifiedRecordCount == 0 {
			t.Fatal("a log without records was found good")
		}
	})
}

func BenchmarkAppend(b *testing.B) {
	for _, durable := range []bool{false, true} {
		b.Run(fmt.Sprintf("durable=%v", durable), func(b *testing.B) {
			log, err := audit.Open(audit.Config{Dir: b.TempDir(), PeerID: "nexus-1"})
			if err != nil {
				b.Fatal(err)
			}
			defer log.Close()
			b.SetParallelism(32)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					if err := log.Append(audit.Record{
						Op:       "secret.get",
						Caller:   "spiffe://example.org/workload/web",
						Path:     "hmac:0123456789abcdef",
						Decision: audit.DecisionAllow,
					}, durable); err != nil {
						b.Error(err)
					}
				}
			})
		})
	}
}

// If a directory belongs to another peer or is in use, Open says so instead of reporting damage,
// and changes nothing in it.
func TestOpenRejectsLogOfAnotherOwner(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	begin := func(peer string) (*audit.Log, error) { return audit.Open(audit.Config{Dir: dir, PeerID: peer}) }
	a, err := begin("a")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := begin("a"); !errors.Is(err, audit.ErrInUse) {
		t.Error("a peer that is started twice:", err)
	}
	if err := errors.Join(a.Append(audit.Record{Op: "x"}, true), a.Close()); err != nil {
		t.Fatal(err)
	}
	if _, err := begin("b"); !errors.Is(err, audit.ErrWrongPeer) || errors.Is(err, audit.ErrDamaged) ||
		!strings.Contains(err.Error(), `belongs to peer "a", not to "b"`) {
		t.Error("another peer's directory:", err)
	}
	if a, err = begin("a"); err != nil {
		t.Fatal(err)
	}
	if err := a.Close(); err != nil {
		t.Error(err)
	}
}
