package systemd_test

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/daemon/systemd"
)

// listen stands for systemd. The result waits for a message, and returns those that came before it.
func listen(t *testing.T) (wait func(want string) []string) {
	dir, err := os.MkdirTemp("", "sd") // short, because the paths of sockets are limited
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	socket := filepath.Join(dir, "notify")
	l, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	t.Setenv("NOTIFY_SOCKET", socket)
	return func(want string) (before []string) {
		t.Helper()
		_ = l.SetReadDeadline(time.Now().Add(10 * time.Second))
		for buffer := make([]byte, 4096); ; {
			n, err := l.Read(buffer)
			if err != nil {
				t.Fatalf("no %q, only %q: %v", want, before, err)
			}
			if string(buffer[:n]) == want {
				return before
			}
			before = append(before, string(buffer[:n]))
		}
	}
}

func TestNotifierReportsStatusAndWatchdog(t *testing.T) {
	wait := listen(t)
	t.Setenv("WATCHDOG_USEC", "60000")
	stuck := errors.New("stuck")
	ctx, cancel := context.WithCancel(t.Context())
	looks, ended := make(chan error), make(chan struct{})
	alive := func() error {
		select {
		case err := <-looks:
			return err
		case <-ctx.Done():
			return stuck
		}
	}
	var state atomic.Value
	state.Store("sealed")
	go func() {
		systemd.RunNotifier(ctx, alive, func() string { return state.Load().(string) })
		close(ended)
	}()
	wait("READY=1")
	wait("STATUS=sealed")
	state.Store("serves")
	looks <- nil
	wait("WATCHDOG=1")
	wait("STATUS=serves")

	// The watchdog hears nothing of a process that stands still.
	for range 3 {
		looks <- stuck
	}
	cancel()
	<-ended
	if before := wait("STOPPING=1"); len(before) > 0 {
		t.Errorf("before it stopped, it said %q", before)
	}
}

func TestNotifierDoesNothingWithoutSystemd(t *testing.T) {
	t.Setenv("NOTIFY_SOCKET", "")
	systemd.RunNotifier(t.Context(), func() error { return nil }, func() string { return "" })
}
