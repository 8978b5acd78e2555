package nemesis

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// maxMemoryGrowth is how many bytes of memory a peer may need in addition during an attack. One identity may
// have 64 concurrent requests, each with a body of 1 MiB and the data that results from it. The
// connections need memory too.
const maxMemoryGrowth = 256 << 20

// reconnectDelay is how long an attacker waits before it connects again. The attackers and the peers share
// the processors of this machine, and the attack is not about processor time.
const reconnectDelay = 500 * time.Millisecond

// attack is one hostile behavior, on a connection of its own.
type attack struct {
	name          string
	copies        int  // parallel copies for each peer
	alsoAnonymous bool // also made without an identity
	noHandshake   bool // made only without an identity, because it needs no handshake
	alpn          string
	// do returns nil when the peer has refused the attack, or when time is up. errServed means that
	// the peer carried out the request.
	do func(ctx context.Context, c net.Conn) error
}

var errServed = errors.New("the peer did as it was told")

const putRequestHead = "POST " + types.RouteSecretPut + " HTTP/1.1\r\nHost: nexus\r\nContent-Type: application/json\r\n"

// attacks continue until the connection ends, or until the peer refuses them.
var attacks = []attack{
	{
		name:          "1 GiB declared",
		copies:        1,
		alsoAnonymous: true,
		do: sendEndlessBody(putRequestHead+"Content-Length: 1073741824\r\n\r\n",
			`{"path":"hostile","values":{"v":"`, "x"),
	},
	{
		name:          "JSON without end",
		copies:        1,
		alsoAnonymous: true,
		do: sendEndlessBody(putRequestHead+"Transfer-Encoding: chunked\r\n\r\n",
			"10\r\n{\"path\":\"hostile\r\n", "1000\r\n"+strings.Repeat("x", 4096)+"\r\n"),
	},
	{
		name:          "JSON that is deep",
		copies:        1,
		alsoAnonymous: true,
		do:            sendEndlessBody(putRequestHead+"Content-Length: 1048576\r\n\r\n", "", "["),
	},
	{name: "streams that are reset", copies: 1, alsoAnonymous: true, alpn: "h2", do: rapidReset},
	{name: "slow headers", copies: 20, do: sendSlowly(putRequestHead + "X: ")},
	{name: "idle connections", copies: 50, do: sendSlowly("")},
	{
		name:        "slow handshakes",
		copies:      20,
		noHandshake: true,
		do:          sendSlowly("\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"),
	},
	{name: "connections without a handshake", copies: 50, noHandshake: true, do: sendSlowly("")},
}

// sendEndlessBody sends a request whose body repeats more until the peer answers.
func sendEndlessBody(head, body, more string) func(context.Context, net.Conn) error {
	return func(_ context.Context, c net.Conn) error {
		// The answer may come before everything is sent. This goroutine ends with the connection.
		go func() {
			_, err := io.WriteString(c, head+body)
			for sent := len(body); err == nil && sent < 1<<30; sent += len(more) * (1 + 4096/len(more)) {
				_, err = io.WriteString(c, strings.Repeat(more, 1+4096/len(more)))
			}
		}()
		resp, err := http.ReadResponse(bufio.NewReader(c), nil)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if resp.StatusCode < http.StatusBadRequest {
			return fmt.Errorf("%w: %s", errServed, resp.Status)
		}
		return nil
	}
}

// sendSlowly sends begin at once, and then one byte per second.
func sendSlowly(begin string) func(context.Context, net.Conn) error {
	return func(ctx context.Context, c net.Conn) error {
		if _, err := io.WriteString(c, begin); err != nil {
			return err
		}
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return nil
			case <-tick.C:
			}
			if begin == "" {
				continue
			}
			if _, err := io.WriteString(c, "x"); err != nil {
				return nil // the peer has closed the connection
			}
		}
	}
}

// rapidReset opens streams and resets them at once, as fast as possible. The peer must end the
// connection.
func rapidReset(_ context.Context, c net.Conn) error {
	out := bufio.NewWriter(c)
	if _, err := out.WriteString(http2.ClientPreface); err != nil {
		return err
	}
	framer := http2.NewFramer(out, c)
	var block strings.Builder
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "https"}, {":authority", "nexus"}, {":path", types.RouteSecretList},
	} {
		// The encoding must not depend on earlier requests.
		if err := encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}); err != nil {
			return err
		}
	}
	if err := framer.WriteSettings(); err != nil {
		return err
	}
	go io.Copy(io.Discard, c) // this ends with the connection
	for id := uint32(1); id < 4000; id += 2 {
		err := errors.Join(framer.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      id,
			BlockFragment: []byte(block.String()),
			EndHeaders:    true,
		}),
			framer.WriteRSTStream(id, http2.ErrCodeCancel), out.Flush())
		if err != nil {
			return nil // the peer has closed the connection
		}
	}
	return nil
}

// attackResults holds the results of all attacks.
type attackResults struct {
	mu         sync.Mutex // guards the fields below
	done       map[string]int
	last       map[string]error
	violation  error
	peakMemory map[int]int // largest memory of each peer, in bytes
}

// repeatAttack repeats one attack on one peer until ctx ends.
func (o *attackResults) repeatAttack(ctx context.Context, a attack, who string, config *tls.Config, address string) {
	try := func() error {
		var dialer net.Dialer
		c, err := dialer.DialContext(ctx, "tcp", address)
		if err != nil {
			return err
		}
		defer c.Close()
		defer context.AfterFunc(ctx, func() { c.Close() })()
		if !a.noHandshake {
			config := config.Clone()
			if a.alpn != "" {
				config.NextProtos = []string{a.alpn}
			}
			shaken := tls.Client(c, config)
			if err := shaken.HandshakeContext(ctx); err != nil {
				return err
			}
			c = shaken
		}
		return a.do(ctx, c)
	}
	name := who + ": " + a.name
	for ctx.Err() == nil {
		err := try()
		var alert *net.OpError // the peer's answer to a handshake without an SVID
		o.mu.Lock()
		switch {
		case errors.Is(err, errServed):
			o.violation = fmt.Errorf("%s, at %s: %w", name, address, err)
		case err == nil, who == anonymousCaller && errors.As(err, &alert) && alert.Op == "remote error":
			o.done[name]++
		default:
			o.last[name] = err
		}
		o.mu.Unlock()
		wait.Sleep(ctx, reconnectDelay)
	}
}

const anonymousCaller, unprivilegedCaller = "without an identity", "with an identity that may do nothing"

// runHostileClients makes all attacks on every peer at the same time.
func runHostileClients(ctx context.Context, t *Target) (Fault, error) {
	source, err := t.Source(ctx, "/workload/hostile")
	if err != nil {
		return Fault{}, err
	}
	configs := map[string]*tls.Config{
		unprivilegedCaller: source.ClientTLSConfig(func(spiffeid.ID) error { return nil }),
		anonymousCaller:    {InsecureSkipVerify: true},
	}
	before := map[int]int{}
	for i := range t.Peers() {
		if before[i], err = t.memory(i); err != nil {
			return Fault{}, errors.Join(err, source.Close())
		}
	}
	o := &attackResults{done: map[string]int{}, last: map[string]error{}, peakMemory: map[int]int{}}
	run, end := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	var want []string
	for _, a := range attacks {
		for who, config := range configs {
			if who == anonymousCaller && !a.alsoAnonymous && !a.noHandshake ||
				who == unprivilegedCaller && a.noHandshake {
				continue
			}
			want = append(want, who+": "+a.name)
			for _, api := range t.APIs() {
				for range a.copies {
					wg.Go(func() { o.repeatAttack(run, a, who, config, strings.TrimPrefix(api, "https://")) })
				}
			}
		}
	}
	wg.Go(func() { o.runMemorySampler(run, t) })
	return Fault{
		Description: fmt.Sprintf("%d kinds of attack on every peer", len(want)),
		Running:     t.peers(),
		Check: func(context.Context) error {
			return o.check(before)
		},
		Undo: func(context.Context) error {
			end()
			wg.Wait()
			return source.Close()
		},
		VerifyEffect: func(context.Context) error {
			var failed error
			for _, name := range want {
				if o.done[name] < t.Peers() {
					failed = errors.Join(failed, fmt.Errorf("%s: only %d times: %v", name, o.done[name], o.last[name]))
				}
			}
			if len(o.peakMemory) != t.Peers() {
				failed = errors.Join(failed,
					fmt.Errorf("the memory of %v alone was seen", slices.Collect(maps.Keys(o.peakMemory))))
			}
			return failed
		},
	}, nil
}

// check returns the violations so far. before has the memory of each peer before the attacks.
func (o *attackResults) check(before map[int]int) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	failed := o.violation
	for i, peak := range o.peakMemory {
		if peak > before[i]+maxMemoryGrowth {
			failed = errors.Join(failed,
				fmt.Errorf("%s took %d MiB, and %d MiB before", harness.PeerName(i), peak>>20, before[i]>>20))
		}
	}
	return failed
}

// runMemorySampler notes the peak memory of each peer until ctx ends.
func (o *attackResults) runMemorySampler(ctx context.Context, t *Target) {
	for tick := time.NewTicker(200 * time.Millisecond); ctx.Err() == nil; {
		for i := range t.Peers() {
			if now, err := t.memory(i); err == nil {
				o.mu.Lock()
				o.peakMemory[i] = max(o.peakMemory[i], now)
				o.mu.Unlock()
			}
		}
		select {
		case <-ctx.Done():
			tick.Stop()
		case <-tick.C:
		}
	}
}

// memory returns the memory of a peer in bytes. It works only on Linux.
func (t *Target) memory(peer int) (bytes int, err error) {
	pid, _, runs := t.Peer(peer).PID()
	if !runs {
		return 0, fmt.Errorf("%s does not run", harness.PeerName(peer))
	}
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(raw), "VmRSS:")
	_, err = fmt.Sscan(rest, &bytes)
	return bytes << 10, err
}

func hostileClientNemeses() []Nemesis {
	return []Nemesis{
		{
			Name: "hostile",
			About: "huge, endless and deep bodies, streams reset at once, slow and idle connections, at " +
				"every peer",
			MinDuration: 12 * time.Second,
			Exclusive:   true,
			Inject:      runHostileClients,
		},
	}
}
