// Package testkit has helpers for the tests of several packages of a peer: identities and golden
// files.
package testkit

import (
	"encoding/hex"
	"flag"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// Must ends the test when err is not nil.
func Must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Eventually waits until ok returns true. The test fails after 20 seconds.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	EventuallyEvery(t, 5*time.Millisecond, what, ok)
}

// EventuallyEvery does the same as Eventually, but calls ok at the given interval.
func EventuallyEvery(t testing.TB, every time.Duration, what string, ok func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute) // a busy machine with the race detector is slow
	for !ok() {
		if time.Now().After(deadline) {
			t.Fatalf("waited too long for %s", what)
		}
		time.Sleep(every)
	}
}

var update = flag.Bool("update", false, "rewrite the golden files")

// CheckGolden compares b with testdata/NAME.hex. Such a file pins bytes that outlive a process: files on
// disks, and messages that peers of another version read.
func CheckGolden(t *testing.T, name string, b []byte) {
	t.Helper()
	path := filepath.Join("testdata", name+".hex")
	now := "# " + name + "\n" + hex.Dump(b)
	if *update {
		Must(t, os.WriteFile(path, []byte(now), 0o644))
		return
	}
	file, err := os.ReadFile(path)
	Must(t, err)
	if string(file) != now {
		t.Errorf("%s changed: data on disks and peers of the released version would not be understood.\nnow:\n%s",
			path, now)
	}
}

// Logger returns the logger of the peer id. It is silent unless CLUSTER_LOG is set.
func Logger(id string) *slog.Logger {
	if os.Getenv("CLUSTER_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelInfo})).With("at", id)
}
