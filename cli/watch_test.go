package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Changes are printed at once, in each format, until the command is interrupted. If the watch
// cannot continue from its index, the command reports that with a separate exit status.
func TestWatch(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 3})
	su := c.Client(nodetest.RolePath("superuser"))
	common := []string{
		"--address", strings.Join(c.Addresses(), ","), "--socket", c.WorkloadSocket(nodetest.RolePath("superuser")),
		"--trust-root", nodetest.TrustDomain,
	}
	put := func(path string) types.ChangeResponse {
		t.Helper()
		response, err := su.Put(context.Background(), path, map[string]string{"k": "canary"}, nil)
		if err != nil {
			t.Fatal(err)
		}
		return response
	}
	run := func(ctx context.Context, out io.Writer, args ...string) (int, string) {
		var errOut strings.Builder
		status := Main(ctx, append(common[:len(common):len(common)], args...), strings.NewReader(""), out, &errOut)
		return status, errOut.String()
	}
	for format, want := range map[string]func(types.ChangeResponse) []string{
		"table": func(a types.ChangeResponse) []string {
			return []string{fmt.Sprintf("%d  ", a.Index), "  put        w/a  version 1"}
		},
		"json": func(a types.ChangeResponse) []string {
			return []string{fmt.Sprintf(`{"index":%d,"time":"`, a.Index), `"kind":"put","path":"w/a","versions":[1]}`}
		},
		"yaml": func(types.ChangeResponse) []string { return []string{"---"} },
	} {
		from := put("other")
		response := put("w/a")
		ctx, interrupt := context.WithCancel(context.Background())
		r, w := io.Pipe()
		done := make(chan int, 1)
		go func() {
			status, said := run(ctx, w, "secret", "watch", "w/", "--after", fmt.Sprint(from.Index), "--format", format)
			if !strings.HasPrefix(said, fmt.Sprintf("watching from index %d on\n", from.Index)) {
				t.Errorf("it said %q", said)
			}
			w.Close()
			done <- status
		}()
		lines := bufio.NewReader(r)
		line, err := lines.ReadString('\n')
		for _, part := range want(response) {
			if err != nil || !strings.Contains(line, part) || strings.Contains(line, "canary") {
				t.Errorf("%s: %q, %v, want %q", format, line, err, part)
			}
		}
		if format == "json" { // one line per change, also for later ones
			last := put("w/b")
			line, err = lines.ReadString('\n')
			var e types.WatchEvent
			if err != nil || json.Unmarshal([]byte(line), &e) != nil || e.Path != "w/b" || e.Index != last.Index {
				t.Errorf("%q, %v", line, err)
			}
		}
		go io.Copy(io.Discard, lines)
		interrupt()
		if status := <-done; status != ExitOK {
			t.Errorf("interrupted: exit status %d", status)
		}
		if _, err := su.Purge(context.Background(), "w/a"); err != nil {
			t.Fatal(err)
		}
	}
	for _, x := range []struct {
		status int
		said   string
		args   []string
	}{
		{ExitWatchExpired, "start over", []string{"w/", "--after", "1"}},
		{ExitWatchExpired, "start over", []string{"w/", "--after", "0"}},
		{ExitRemoteError, "use an index from one of its responses", []string{"w/", "--after", "1000000"}},
		{ExitLocalError, "too many arguments", []string{"a", "b"}},
	} {
		if status, said := run(context.Background(), io.Discard,
			append([]string{"secret", "watch"}, x.args...)...); status != x.status || !strings.Contains(said, x.said) ||
			strings.Contains(said, "watching") {
			t.Errorf("%q: exit status %d, %q", x.args, status, said)
		}
	}
}
