package metrics_test

import (
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/metrics"
)

// Requests that never end do not keep a supervisor from the probes, from whichever address they come.
func TestProbesAnswerDuringAFlood(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("this system has only one loopback address")
	}
	well := func() error { return nil }
	s, err := metrics.Listen("127.0.0.1:0", metrics.Config{
		CheckLiveness:  well,
		CheckReadiness: well,
		Collect:        func(metrics.Sink) {},
		Logger:         slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	go s.Serve()
	for i := range 400 {
		from := &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(1+i%6))}
		c, err := (&net.Dialer{LocalAddr: from}).Dial("tcp", s.Address())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		fmt.Fprint(c, "GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n")
	}
	client := http.Client{Timeout: time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}
	for range 5 {
		answer, err := client.Get("http://" + s.Address() + "/livez")
		if err != nil {
			t.Fatal(err)
		}
		io.Copy(io.Discard, answer.Body)
		answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			t.Errorf("status %d", answer.StatusCode)
		}
	}
}
