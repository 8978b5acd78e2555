//go:build goexperiment.runtimesecret && linux && (amd64 || arm64)

package keeper_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/testutil/memscan"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

const childVariable = "SPIKE_KEEPER_MEMORY_CHILD"

// TestMain runs this program as a Keeper if the environment says so. The test then searches its
// memory.
func TestMain(m *testing.M) {
	if os.Getenv(childVariable) != "" {
		fmt.Fprintln(os.Stderr,
			keeper.App(os.Stderr).RunContext(context.Background(), []string{
				"keeper", "--id", "keeper-1", "--listen", "127.0.0.1:0",
			}))
		return
	}
	os.Exit(m.Run())
}

// After a share is replaced, a Keeper's memory no longer contains it. The only exception is its
// encoded form in the buffers of a bounded number of connections.
func TestNoShareStaysInMemoryAfterItIsReplaced(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	socket, err := a.AddIdentity("/spike/keeper/keeper-1")
	if err != nil {
		t.Fatal(err)
	}
	program := exec.Command(os.Args[0])
	program.Env = append(os.Environ(), childVariable+"=1", "SPIFFE_ENDPOINT_SOCKET="+socket)
	log, err := program.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := program.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { program.Process.Kill(); program.Wait() })
	c := client(t, &running{url: keeperURL(t, bufio.NewScanner(log))},
		"keeper-1", issued(t, a, "/spike/nexus/n", time.Hour))
	must := func(err error) {
		if err != nil {
			t.Helper()
			t.Fatal(err)
		}
	}

	var raw, wire memscan.Needles
	const old, kept = 3, 1 // number of replaced shares, and of remaining ones
	for set := byte(1); set <= old+kept; set++ {
		share := make([]byte, 32)
		rand.Read(share)
		must(c.PlaceShare(t.Context(), slot(1, 1, set, 1), share))
		got, err := c.FetchShare(t.Context(), slot(1, 1, set, 1))
		if err != nil || !bytes.Equal(got, share) {
			t.Fatal(err)
		}
		must(c.ActivateShare(t.Context(), slot(1, 1, set, 1).Cluster, slot(1, 1, set, 1).Set, uint64(set)))
		name := "the present share"
		if set <= old {
			name = "an old share"
		}
		raw.Add(name, share)
		if set <= old {
			wire.AddExactly(name+" in base64", []byte(base64.StdEncoding.EncodeToString(share)))
		}
	}
	deadline := time.Now().Add(time.Minute)
	for {
		hits, _, err := memscan.Find(program.Process.Pid, &raw)
		must(err)
		var oldOnes []memscan.Hit
		for _, h := range hits {
			if strings.HasPrefix(h.Needle, "an old share") {
				oldOnes = append(oldOnes, h)
			}
		}
		if len(hits) == len(oldOnes) {
			t.Fatal("the search does not find the share that is there: it would find no other either")
		}
		if len(oldOnes) == 0 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal(oldOnes)
		}
	}
	// These copies are known, so the test only counts them. TLS and net/http keep them in buffers
	// until the buffers are used again.
	hits, _, err := memscan.Find(program.Process.Pid, &wire)
	must(err)
	t.Logf("%d parts of %d old shares in buffers of connections", len(hits), old)
	// Each share is sent in two parts. On their way in both directions there are at most six
	// buffers between the socket and the handler.
	if most := old * 2 * 6; len(hits) > most {
		t.Errorf("%d parts of old shares in the form of the wire; at most %d are explained: %v", len(hits), most, hits)
	}
}

// keeperURL waits until the program logs its address.
func keeperURL(t *testing.T, log *bufio.Scanner) string {
	t.Helper()
	for log.Scan() {
		if m := ready.FindStringSubmatch(log.Text()); m != nil {
			go func() {
				for log.Scan() { // keep reading, so that the program does not block
				}
			}()
			return "https://" + m[1]
		}
	}
	t.Fatal("the Keeper ended: ", log.Err())
	return ""
}
