package forward_test

import (
	"bufio"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/forward"
)

// startForwarder forwards a log with small files to output, and appends records to it.
func startForwarder(t *testing.T, output forward.OpenOutputFunc, records int) (*audit.Log, *forward.Forwarder) {
	log, err := audit.Open(audit.Config{Dir: t.TempDir(), PeerID: "nexus-1", MaxFileBytes: 2000})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { log.Close() })
	tail, err := log.NewTailReader()
	if err != nil {
		t.Fatal(err)
	}
	f := forward.Start(tail, output, slog.New(slog.DiscardHandler))
	t.Cleanup(f.Close)
	for range records {
		if err := log.Append(audit.Record{Op: "secret.get"}, false); err != nil {
			t.Fatal(err)
		}
	}
	return log, f
}

// A collector that is down, and then hangs, delays no record of the log. Later it gets each one in order.
func TestStalledCollector(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		collector, pipe := io.Pipe()
		attempts := 0
		log, f := startForwarder(t, func() (io.WriteCloser, error) {
			if attempts++; attempts < 3 {
				return nil, errors.New("connection refused")
			}
			return pipe, nil
		}, 100)
		lines := json.NewDecoder(collector)
		for seq := uint64(2); seq <= log.RecordCount(); seq++ {
			var r audit.Record
			if err := lines.Decode(&r); err != nil || r.Seq != seq {
				t.Fatalf("record %d instead of %d: %v", r.Seq, seq, err)
			}
			if synctest.Wait(); seq < 20 { // the forwarder waits for the collector
				if err := log.Append(audit.Record{Op: "secret.put"}, true); err != nil {
					t.Fatal(err)
				}
			}
			if f.UnforwardedRecordCount() != log.RecordCount()-seq {
				t.Fatalf("a lag of %d after record %d of %d", f.UnforwardedRecordCount(), seq, log.RecordCount())
			}
		}
	})
}

func TestSyslog(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	output, err := forward.ParseOutput("syslog+tcp://" + listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	startForwarder(t, output, 1)
	conn, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	line, err := bufio.NewReader(conn).ReadString('\n')
	if _, text, _ := strings.Cut(line, "]: "); err != nil || !json.Valid([]byte(text)) {
		t.Errorf("%q, %v", line, err)
	}
}

func TestParse(t *testing.T) {
	t.Parallel()
	for name, valid := range map[string]bool{
		"stdout":                 true,
		"syslog":                 true,
		"syslog+udp://[::1]:514": true,
		"":                       false,
		"stderr":                 false,
		"syslog://a:1":           false,
		"syslog+tcp://a":         false,
		"syslog+tcp":             false,
		"stdout://a:1":           false,
	} {
		if _, err := forward.ParseOutput(name); (err == nil) != valid {
			t.Errorf("%q: %v", name, err)
		}
	}
}
