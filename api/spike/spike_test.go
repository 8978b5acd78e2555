package spike_test

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/transcript"
)

var update = flag.Bool("update", false, "rewrite the transcripts in testdata; read the difference before committing it")

// The transcript shows the protocol, request by request.
func TestSlowTranscript(t *testing.T) {
	t.Parallel()
	transcript.PlayAtEachPeer(t, "testdata/protocol.txt", *update)
}

// All routes without keys, and the return of the keys by recovery shares.
func TestSlowTranscriptWhileSealed(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Cluster.HeartbeatTimeout, cfg.InitialSettings.AllowPlaintextSpikeRecovery = transcript.Heartbeat, true
	}})
	c.WaitLeader()
	p := transcript.NewPlayer(t, c, []int{0, 1, 2}, false)
	p.Play("testdata/uninitialized.txt", *update)
	wantHealth(t, c, p, http.StatusNotImplemented)
	c.Bootstrap()
	c.WaitReady()
	p.Play("testdata/recover.txt", *update)
	wantHealth(t, c, p, http.StatusOK)
	for i := range 3 {
		c.StopKeeper(i)
	}
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 3 {
		c.Start(i)
	}
	for i := range 3 {
		c.StartKeeper(i) // empty, so that only the shares help
	}
	c.WaitLeader()
	// The leader collects the shares, whichever peer receives them.
	nodetest.Eventually(t, "a leader that every peer knows", func() error {
		for i := range 3 {
			if s := c.Node(i).Status(context.Background()); s.Leader == "" {
				return fmt.Errorf("peer %d knows none", i+1)
			}
		}
		return nil
	})
	wantHealth(t, c, p, http.StatusServiceUnavailable)
	p.Play("testdata/restore.txt", *update)
	c.WaitReady()
	p.Play("testdata/restored.txt", *update)
	t.Run("no quorum", func(t *testing.T) { checkWithoutQuorum(t, c) })
}

// checkWithoutQuorum checks that a peer without a quorum reports that within a bounded time. It never
// answers from its own state.
func checkWithoutQuorum(t *testing.T, c *nodetest.Cluster) {
	c.Stop(1)
	c.Stop(2)
	for line, want := range map[string]string{
		`superuser POST /v1/store/secrets?action=get {"path":"kept"}`: `503 {"data":null,` +
			`"err":"state_not_ready"}`,
		`superuser POST /v1/store/secrets {"path":"kept","values":{}}`: `503 {"err":"state_not_ready"}`,
		`other POST /v1/store/secrets?action=get {"path":"kept"}`: `503 {"data":null,` +
			`"err":"state_not_ready"}`,
		`recover POST /v1/operator/recover {}`: `503 {"shards":null,` +
			`"err":"state_not_ready"}`,
		`restore POST /v1/operator/restore {"id":1,"shard":[${1,*31}1]}`: `503 {"collected":0,"remaining":0,` +
			`"restored":false,"err":"state_not_ready"}`,
		`lite POST /v1/cipher/encrypt ct=application/octet-stream text`: `503 {"err":"state_not_ready"}`,
		`bootstrap POST /v1/bootstrap/verify {"nonce":"AA","ciphertext":"A"}`: `400 {"hash":"",` +
			`"err":"api_bad_request"}`,
	} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			p, begun := transcript.NewPlayer(t, c, []int{0}, false), time.Now()
			if answer, _ := p.Send(line); answer != want {
				t.Errorf("%s, want %s", answer, want)
			}
			if took := time.Since(begun); took > 9*time.Second { // SPIKE's SDK waits 10 s
				t.Errorf("it took %s", took)
			}
		})
	}
}

// wantHealth asks every peer for its health. Every trusted identity may ask, and learns nothing
// about the data.
func wantHealth(t *testing.T, c *nodetest.Cluster, p *transcript.Player, status int) {
	t.Helper()
	for i := range 3 {
		nodetest.Eventually(t, fmt.Sprintf("health %d of peer %d", status, i+1), func() error {
			status := status
			response, err := p.Client("other").Get(c.Address(i) + types.RouteHealth)
			if err != nil {
				return err
			}
			defer response.Body.Close()
			var h types.Health
			if err := json.NewDecoder(response.Body).Decode(&h); err != nil {
				return err
			}
			want := types.Health{
				Peer:        fmt.Sprint("nexus-", i+1),
				Formed:      true,
				Synced:      true,
				Initialized: status != http.StatusNotImplemented,
				Sealed:      status != http.StatusOK,
				Leader:      h.Leader,
				LeaderKnown: true,
				Version:     version.Release,
			}
			if status == http.StatusOK && !h.Leader {
				status = 473
			}
			if response.StatusCode != status || h != want ||
				(response.Header.Get("Retry-After") == "1") != (status == http.StatusServiceUnavailable) {
				return fmt.Errorf("%s %+v", response.Status, h)
			}
			return nil
		})
	}
}

// If the setting forbids it, a cluster returns no shares on the SPIKE protocol.
func TestPlaintextRecoveryIsOffByDefault(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	p := transcript.NewPlayer(t, c, []int{0}, false)
	if answer, _ := p.Send("recover POST /v1/operator/recover {}"); answer !=
		`401 {"shards":null,"err":"access_unauthorized"}` {
		t.Error(answer)
	}
}
