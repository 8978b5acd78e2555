package cli

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// The status is printed repeatedly, even while the cluster is down. An interruption ends the
// command successfully.
func TestWatchStatus(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 3})
	common := []string{
		"--address", c.Address(0), "--socket", c.WorkloadSocket(nodetest.RolePath("superuser")),
		"--trust-root", nodetest.TrustDomain, "--timeout", "1s",
	}
	run := func(args ...string) (lines, said *bufio.Reader, drain, end func()) {
		ctx, interrupt := context.WithCancel(context.Background())
		r, w := io.Pipe()
		re, we, err := os.Pipe() // has a buffer: a slow status is reported here while the test reads r
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { re.Close() })
		done := make(chan int, 1)
		go func() {
			done <- Main(ctx, append(common[:len(common):len(common)], args...), strings.NewReader(""), w, we)
			w.Close()
			we.Close()
		}()
		lines, said = bufio.NewReader(r), bufio.NewReader(re)
		drain = sync.OnceFunc(func() { go io.Copy(io.Discard, lines) })
		return lines, said, drain, func() {
			drain()
			go io.Copy(io.Discard, said)
			interrupt()
			if status := <-done; status != ExitOK {
				t.Errorf("%v: interrupted: exit status %d", args, status)
			}
		}
	}

	lines, _, _, end := run("status", "--watch", "--interval", "10ms")
	for looks := 0; looks < 2; { // one below the other, each with its time
		line, err := lines.ReadString('\n')
		if err != nil || strings.Contains(line, "\x1b") {
			t.Fatalf("%q, %v", line, err)
		}
		if strings.HasPrefix(line, "Cluster ") {
			looks++
		}
	}
	end()

	lines, said, drain, end := run("--format", "json", "status", "--watch", "--interval", "10ms")
	for range 2 {
		line, err := lines.ReadBytes('\n')
		var s types.Status
		if err != nil || json.Unmarshal(line, &s) != nil || s.Leader != "nexus-1" || len(s.Peers) != 1 {
			t.Fatalf("%q, %v", line, err)
		}
	}
	drain()
	c.Stop(0)
	for {
		line, err := said.ReadString('\n')
		if err != nil {
			t.Fatal(err)
		}
		if strings.HasPrefix(line, "no peer responds: ") {
			break
		}
	}
	end()

	for _, args := range [][]string{
		{"status", "--watch", "--interval", "0s"}, {"status", "--interval", "1s"}, {"status", "--watch", "more"},
	} {
		if status := Main(context.Background(), append(common[:len(common):len(common)], args...),
			strings.NewReader(""), io.Discard, io.Discard); status != ExitLocalError {
			t.Errorf("%v: exit status %d", args, status)
		}
	}
}

// On a terminal, each status replaces the previous one completely.
func TestDrawScreen(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	if err := drawScreen(&out, true, "a\nb\n"); err != nil || out.String() != "\x1b[Ha\x1b[K\nb\x1b[K\n\x1b[J" {
		t.Errorf("%q, %v", out.String(), err)
	}
	out.Reset()
	long := "Cluster 1: serving " + strings.Repeat("ä", 100) + "\n" + strings.Repeat("x\n", 40)
	if err := drawScreen(&out, true, long); err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(regexp.MustCompile(`\x1b\[[0-9]*[A-Za-z]`).ReplaceAllString(out.String(), ""), "\n")
	if len(lines) != 24 || utf8.RuneCountInString(lines[0]) != 80 ||
		lines[22] != "19 lines more: 'spikectl status' shows all" ||
		!strings.Contains(out.String(), "\x1b[32mCluster") {
		t.Errorf("%d lines, %q", len(lines), out.String())
	}
	out.Reset()
	if err := drawScreen(&out, false, "a\n"); err != nil || out.String() != "a\n\n" {
		t.Errorf("%q, %v", out.String(), err)
	}
}
