package keeper_test

import (
	"bytes"
	"context"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal/keeper"
)

// output collects what a program writes while a test reads it.
type output struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (o *output) Write(b []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.Write(b)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.String()
}

var ready = regexp.MustCompile(`"msg":"keeper ready","address":"([^"]+)"`)

// Run the program as main does: it reads its flags, serves, and stops cleanly. Its log contains no
// share.
func TestProgram(t *testing.T) {
	a := authority(t, "spike.ist")
	socket, err := a.AddIdentity("/spike/keeper/keeper-1")
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", socket)
	t.Setenv("SPIKE_TRUST_ROOT_NEXUS", "other.ist, spike.ist")
	t.Setenv("SPIKE_TRUST_ROOT", "ignored.ist")
	t.Setenv("SPIKE_KEEPER_TLS_PORT", "256.0.0.1:1") // the flag overrides this
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out output
	done := make(chan error, 1)
	go func() {
		done <- keeper.App(&out).RunContext(ctx, []string{
			"keeper", "--id", "keeper-1", "--listen", "127.0.0.1:0", "--log-level", "debug",
		})
	}()
	var url string
	for deadline := time.Now().Add(20 * time.Second); url == ""; {
		if m := ready.FindStringSubmatch(out.String()); m != nil {
			url = "https://" + m[1]
			break
		}
		select {
		case err := <-done:
			t.Fatal(err, out.String())
		case <-time.After(10 * time.Millisecond):
		}
		if time.Now().After(deadline) {
			t.Fatal("not ready: ", out.String())
		}
	}
	c := client(t, &running{url: url}, "keeper-1", issued(t, a, "/spike/nexus/n", time.Hour))
	secret := []byte("CANARY-CANARY-CANARY-CANARY-CANA")
	if err := c.PlaceShare(t.Context(), slot(1, 1, 1, 1), secret); err != nil {
		t.Fatal(err)
	}
	if got, err := c.FetchShare(t.Context(), slot(1, 1, 1, 1)); err != nil || !bytes.Equal(got, secret) {
		t.Fatal(err)
	}
	cancel()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(out.String(),
		"ALARM: this Keeper has its identity from the authority of a development cluster") {
		t.Errorf("no alarm about the authority:\n%s", out.String())
	}
	for _, leak := range []string{"CANARY", "Q0FOQVJZ", "434f", "67 65 78"} {
		if strings.Contains(out.String(), leak) {
			t.Errorf("the log holds a share:\n%s", out.String())
		}
	}
}

func TestProgramReportsInvalidSettings(t *testing.T) {
	a := authority(t, "spike.ist")
	socket := func(path string) string {
		s, err := a.AddIdentity(path)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	good := socket("/spike/keeper/keeper-1")
	for name, c := range map[string]struct {
		args []string
		want string
	}{
		"no Keeper's SVID": {[]string{"--endpoint-socket", socket("/workload/web")}, "ID path /spike/keeper/<name>"},
		"another Keeper": {
			[]string{"--endpoint-socket", good, "--id", "keeper-2"},
			"ID path /spike/keeper/keeper-2",
		},
		"no agent": {
			[]string{"--endpoint-socket", "unix:///no/such.sock", "--svid-timeout", "100ms"},
			"start the SPIRE agent",
		},
		"bad trust domain":   {[]string{"--endpoint-socket", good, "--trust-root", "No Domain"}, "trust domain"},
		"empty trust domain": {[]string{"--endpoint-socket", good, "--trust-root", ","}, "no value"},
		"bad cluster id":     {[]string{"--endpoint-socket", good, "--cluster-id", "abc"}, "32 hexadecimal digits"},
		"bad level":          {[]string{"--endpoint-socket", good, "--log-level", "loud"}, "debug, info"},
		"bad address":        {[]string{"--endpoint-socket", good, "--listen", "nowhere"}, "cannot listen"},
		"bad metrics port": {
			[]string{"--endpoint-socket", good, "--listen", "127.0.0.1:0", "--metrics-listen", "nowhere"},
			"listen on the metrics address",
		},
		"argument":     {[]string{"--endpoint-socket", good, "start"}, "unexpected argument"},
		"unknown flag": {[]string{"--sockets", good}, "not defined"},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		err := keeper.App(new(output)).RunContext(ctx, append([]string{"keeper"}, c.args...))
		cancel()
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A stop during the wait for an identity is no failure.
func TestProgramStopsBeforeItHasAnIdentity(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := keeper.App(new(output)).RunContext(ctx,
		[]string{"keeper", "--endpoint-socket", "unix:///no/such.sock"}); err != nil {
		t.Error(err)
	}
}
