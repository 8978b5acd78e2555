// Package forward copies the records of an audit log to a log collector, as JSON lines.
//
// It follows the files of the log, so no request waits for the collector. A collector that is slow or
// down gets the records later, in order. Records that are not forwarded when the process ends are only
// in the log: the collector sees a gap in their numbers.
package forward

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"log/syslog"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	logPollInterval = 200 * time.Millisecond
	closeTimeout    = time.Second
)

// OpenOutputFunc connects to a collector. Each Write to the result is one record.
type OpenOutputFunc func() (io.WriteCloser, error)

// ParseOutput returns the OpenOutputFunc with this name: stdout, syslog (of this machine), syslog+tcp://HOST:PORT or
// syslog+udp://HOST:PORT.
func ParseOutput(name string) (OpenOutputFunc, error) {
	scheme, address, _ := strings.Cut(name, "://")
	host, port, _ := net.SplitHostPort(address)
	switch {
	case name == "stdout":
		return openStdout, nil
	case name == "syslog", (scheme == "syslog+tcp" || scheme == "syslog+udp") && host != "" && port != "":
		_, network, _ := strings.Cut(scheme, "+")
		return func() (io.WriteCloser, error) {
			return syslog.Dial(network, address, syslog.LOG_INFO|syslog.LOG_AUTHPRIV, "spike-audit")
		}, nil
	}
	return nil, errors.New("must be stdout, syslog, syslog+tcp://HOST:PORT or syslog+udp://HOST:PORT")
}

func openStdout() (io.WriteCloser, error) {
	signal.Ignore(syscall.SIGPIPE) // otherwise a collector that closes the pipe would end the process
	return stdoutWriter{os.Stdout}, nil
}

type stdoutWriter struct{ io.Writer }

func (stdoutWriter) Close() error { return nil }

// Forwarder copies the records of one log. It is safe for concurrent use.
type Forwarder struct {
	tail *audit.TailReader
	stop context.CancelFunc
	done chan struct{}
}

// Start copies the records of tail to output until Close. It retries after errors, and logs the first.
func Start(tail *audit.TailReader, output OpenOutputFunc, logger *slog.Logger) *Forwarder {
	ctx, stop := context.WithCancel(context.Background())
	f := &Forwarder{tail: tail, stop: stop, done: make(chan struct{})}
	go f.run(ctx, output, logger)
	return f
}

func (f *Forwarder) run(ctx context.Context, output OpenOutputFunc, logger *slog.Logger) {
	defer close(f.done)
	var collector io.WriteCloser // reconnects by itself, once it is open
	send := func(line []byte) error {
		if collector == nil {
			opened, err := output()
			if err != nil {
				return err
			}
			collector = opened
		}
		_, err := collector.Write(line)
		return err
	}
	for more, failing := true, false; more; {
		more = wait.Sleep(ctx, logPollInterval)
		err := f.tail.Read(send)
		if err != nil && !failing {
			logger.Warn("failed to send audit records to the log collector; retrying", "error", err)
		}
		failing = err != nil
	}
	if collector != nil {
		collector.Close()
	}
}

// UnforwardedRecordCount returns the number of records that the collector has not accepted yet. It is 0 for a nil
// Forwarder.
func (f *Forwarder) UnforwardedRecordCount() uint64 {
	if f == nil {
		return 0
	}
	return f.tail.UnreadRecords()
}

// Close forwards the remaining records. It waits a second at most, because the collector may hang.
func (f *Forwarder) Close() {
	f.stop()
	select {
	case <-f.done:
	case <-time.After(closeTimeout):
	}
}
