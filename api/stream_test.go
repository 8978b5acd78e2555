package api_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/transcript"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	streamChunk = 64 << 10
	streamHead  = 57
	octets      = "application/octet-stream"
)

func random(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

// readAndClose reads a stream from the client to its end.
func readAndClose(answer io.ReadCloser, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	defer answer.Close()
	return io.ReadAll(answer)
}

func encrypted(t *testing.T, c *client.Client, plain []byte) []byte {
	t.Helper()
	sealed, err := readAndClose(c.EncryptStream(context.Background(), bytes.NewReader(plain)))
	if err != nil {
		t.Fatal(err)
	}
	return sealed
}

// Streams of any length are restored correctly, through any peers, both protocols and both
// roles that may use the cipher. An error that is found at once is reported like any other. A
// later one aborts the answer.
func TestStreamsRoundTrip(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx := context.Background()
	one, other := c.Client(transcript.Callers["lite"], 0), c.Client(nodetest.RolePath("superuser"), 1, 2)
	for _, n := range []int{0, 1, streamChunk, 5*streamChunk + 17, 4 << 20} {
		plain := random(n)
		got, err := readAndClose(other.DecryptStream(ctx, iotest.HalfReader(bytes.NewReader(encrypted(t, one, plain)))))
		if err != nil || !bytes.Equal(got, plain) {
			t.Errorf("%d bytes became %d, %v", n, len(got), err)
		}
	}

	plain := random(40 * streamChunk)
	sealed := encrypted(t, one, plain)
	altered := func(at int) []byte {
		b := bytes.Clone(sealed)
		b[at] ^= 1
		return b
	}
	// These errors are found with the first chunk.
	for about, body := range map[string][]byte{
		"nothing":  nil,
		"text":     []byte("not a stream at all"),
		"damaged":  altered(streamHead + 100),
		"a header": sealed[:streamHead],
	} {
		if _, err := readAndClose(one.DecryptStream(ctx,
			bytes.NewReader(body))); secret.CodeOf(err) != secret.CodeDecryptFailed {
			t.Errorf("%s: %v", about, err)
		}
	}
	// These errors are found later. The data received so far is only the first part, and the client
	// knows that.
	for about, body := range map[string][]byte{
		"damaged":            altered(len(sealed) - 1),
		"cut":                sealed[:len(sealed)-1],
		"cut between chunks": sealed[:streamHead+30*(streamChunk+16)],
		"more":               append(bytes.Clone(sealed), 0),
	} {
		got, err := readAndClose(one.DecryptStream(ctx, bytes.NewReader(body)))
		if secret.CodeOf(err) != secret.CodeUnavailable || !bytes.HasPrefix(plain, got) || len(got) == len(plain) {
			t.Errorf("%s: %d bytes, %v", about, len(got), err)
		}
		for _, http2 := range []bool{false, true} {
			response, err := transcript.HTTPClient(t, c, transcript.Callers["lite"], http2).Post(c.Address(0)+
				types.RouteCipherDecrypt, octets, bytes.NewReader(body))
			if err != nil {
				continue // aborted before the client read the headers
			}
			got, err := io.ReadAll(response.Body)
			response.Body.Close()
			if err == nil || response.ProtoMajor == 2 != http2 || !bytes.HasPrefix(plain, got) {
				t.Errorf("%s, %s: %s, %d bytes, %v", about, response.Proto, response.Status, len(got), err)
			}
		}
	}
	// Over HTTP/1.1 and HTTP/2, the answer to a chunk arrives before the end of the body.
	for _, http2 := range []bool{false, true} {
		body, feed := io.Pipe()
		request, err := http.NewRequest(http.MethodPost, c.Address(2)+types.RouteCipherEncrypt, body)
		if err != nil {
			t.Fatal(err)
		}
		request.Header.Set("Content-Type", octets)
		go feed.Write(plain[:streamChunk+1])
		response, err := transcript.HTTPClient(t, c, transcript.Callers["lite"], http2).Do(request)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(response.Body, make([]byte, streamHead+streamChunk+16)); err != nil {
			t.Fatal(err)
		}
		feed.Close()
		if rest, err := io.ReadAll(response.Body); err != nil || len(rest) != 1+16 {
			t.Errorf("%d bytes, %v", len(rest), err)
		}
		response.Body.Close()
	}
	for about, q := range map[string]struct {
		caller, method, route, kind string
		status                      int
	}{
		"a stranger":    {"web", http.MethodPost, types.RouteCipherEncrypt, octets, http.StatusForbidden},
		"a stranger's":  {"web", http.MethodPost, types.RouteCipherDecrypt, octets, http.StatusForbidden},
		"another kind":  {"lite", http.MethodPost, types.RouteCipherEncrypt, "application/json", http.StatusBadRequest},
		"a query":       {"lite", http.MethodPost, types.RouteCipherEncrypt + "?a=b", octets, http.StatusBadRequest},
		"a method":      {"lite", http.MethodPut, types.RouteCipherEncrypt, octets, http.StatusMethodNotAllowed},
		"another route": {"lite", http.MethodPost, types.RouteCipherEncrypt + "/", octets, http.StatusBadRequest},
	} {
		request, err := http.NewRequest(q.method, c.Address(0)+q.route, bytes.NewReader(plain))
		if err != nil {
			t.Fatal(err)
		}
		request.Header.Set("Content-Type", q.kind)
		response, err := transcript.HTTPClient(t, c, transcript.Callers[q.caller], false).Do(request)
		if err != nil {
			t.Errorf("%s: %v", about, err)
			continue
		}
		response.Body.Close()
		if response.StatusCode != q.status {
			t.Errorf("%s: %s", about, response.Status)
		}
	}
	if answer := http10(t, c.Address(0),
		c.IdentitySource(transcript.Callers["lite"]).ClientTLSConfig(nodetest.AllowAnyID)); !strings.Contains(answer,
		" 400 ") {
		t.Errorf("HTTP/1.0: %s", answer)
	}
	// Each stream is recorded once, before its answer. Refusals are recorded too.
	if n := records(t, c, `"op":"cipher.encrypt"`, `"decision":"deny"`); n != 1 {
		t.Errorf("%d refusals on record", n)
	}
}

func http10(t *testing.T, address string, config *tls.Config) string {
	t.Helper()
	conn, err := tls.Dial("tcp", strings.TrimPrefix(address, "https://"), config)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintf(conn, "POST %s HTTP/1.0\r\nContent-Type: %s\r\nContent-Length: 1\r\n\r\nx",
		types.RouteCipherEncrypt, octets)
	answer, _ := io.ReadAll(conn)
	return string(answer)
}

// records returns the number of lines in all audit logs that contain all of the words.
func records(t *testing.T, c *nodetest.Cluster, words ...string) (n int) {
	t.Helper()
	for i := range 3 {
		files, _ := filepath.Glob(filepath.Join(c.DataDir(i), "audit", "*.jsonl"))
		for _, f := range files {
			text, err := os.ReadFile(f)
			if err != nil {
				t.Fatal(err)
			}
		lines:
			for line := range strings.Lines(string(text)) {
				for _, w := range words {
					if !strings.Contains(line, w) {
						continue lines
					}
				}
				n++
			}
		}
	}
	return n
}

func exactly(text string) secret.Pattern { return secret.Pattern{Kind: secret.Exact, Text: text} }

// openStream is a stream that has processed one chunk and waits for more.
type openStream struct {
	feed   *io.PipeWriter
	answer io.ReadCloser
	done   chan struct{}
	err    error // result, once done is closed
}

func begin(t *testing.T, c *client.Client) *openStream {
	t.Helper()
	body, feed := io.Pipe()
	go feed.Write(make([]byte, streamChunk+1))
	answer, err := c.EncryptStream(context.Background(), body)
	if err == nil {
		_, err = io.ReadFull(answer, make([]byte, streamHead+streamChunk+16))
	}
	if err != nil {
		t.Fatal(err)
	}
	u := &openStream{feed: feed, answer: answer, done: make(chan struct{})}
	t.Cleanup(func() { feed.Close(); answer.Close() })
	go func() {
		_, u.err = io.Copy(io.Discard, answer)
		close(u.done)
	}()
	return u
}

// wantAborted feeds the stream until it breaks.
func (u *openStream) wantAborted(t *testing.T) {
	t.Helper()
	go func() {
		for {
			if _, err := u.feed.Write(make([]byte, streamChunk)); err != nil {
				return
			}
		}
	}()
	select {
	case <-u.done:
		if secret.CodeOf(u.err) != secret.CodeUnavailable {
			t.Errorf("it ended with %v", u.err)
		}
	case <-time.After(nodetest.Timeout):
		t.Fatal("it goes on")
	}
}

// A revocation or a seal ends streams that were allowed before.
func TestStreamsEndWithTheirRight(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx := context.Background()
	su := c.Client(nodetest.RolePath("superuser"))
	if _, err := su.PutPolicy(ctx, types.Policy{
		Name:        "cipher",
		SPIFFEID:    exactly("spiffe://" + nodetest.TrustDomain + transcript.Callers["web"]),
		Path:        exactly(string(secret.SystemCipherPath)),
		Permissions: []string{"execute"},
	}); err != nil {
		t.Fatal(err)
	}
	var streams []*openStream
	for i := range 3 {
		streams = append(streams, begin(t, c.Client(transcript.Callers["web"], i)))
	}
	kept := begin(t, c.Client(transcript.Callers["lite"], 0))
	if _, err := su.DeletePolicy(ctx, "cipher"); err != nil {
		t.Fatal(err)
	}
	for _, s := range streams {
		s.wantAborted(t)
	}
	if n := records(t, c, `"op":"cipher.encrypt"`, `"decision":"deny"`); n != 3 {
		t.Errorf("%d of 3 ends on record", n)
	}
	if _, err := kept.feed.Write(make([]byte, 10*streamChunk)); err != nil { // the others' end does not affect it
		t.Fatal(err)
	}
	if err := su.Seal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	kept.wantAborted(t)
}

// Streams have separate slots. A client that stops moving loses its slot. A client that moves
// a little in time keeps it, even for longer than the server's timeouts for other requests.
func TestSlowStreamsAreBounded(t *testing.T) {
	const timeout, others = 3 * time.Second, 300 * time.Millisecond
	t.Cleanup(api.SetStreamDefaults(3, 2, timeout, others)) // not parallel: it changes shared defaults
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	quick := func(caller string) *client.Client {
		cl, err := client.New(client.Config{
			Addresses: []string{c.Address(0)},
			TLS:       c.IdentitySource(transcript.Callers[caller]).ClientTLSConfig(nodetest.AllowAnyID),
			Timeout:   time.Second,
		})
		if err != nil {
			t.Fatal(err)
		}
		return cl
	}
	lite, su := quick("lite"), quick("superuser")

	// The stream stays open for several times the server's timeouts.
	body, feed := io.Pipe()
	go feed.Write(make([]byte, streamChunk+1))
	answer, err := lite.EncryptStream(context.Background(), body)
	if err != nil {
		t.Fatal(err)
	}
	n := streamChunk + 1
	read := func() {
		if _, err := io.ReadFull(answer, make([]byte, streamChunk+16)); err != nil {
			t.Fatal(err)
		}
	}
	io.ReadFull(answer, make([]byte, streamHead))
	read()
	for begun := time.Now(); time.Since(begun) < 4*others; n += streamChunk {
		go feed.Write(make([]byte, streamChunk))
		read()
	}
	feed.Close()
	if rest, err := io.ReadAll(answer); err != nil || len(rest) != 1+16 {
		t.Fatalf("%d bytes at the end, %v", len(rest), err)
	}
	answer.Close()

	first, second := begin(t, lite), begin(t, lite)
	if _, err := readAndClose(lite.EncryptStream(context.Background(),
		strings.NewReader("x"))); secret.CodeOf(err) != secret.CodeOverloaded {
		// The running streams may already have been ended for inactivity.
		select {
		case <-first.done:
		case <-second.done:
		default:
			t.Errorf("a third of one identity: %v", err)
		}
	}
	if _, err := readAndClose(su.EncryptStream(context.Background(), strings.NewReader("x"))); err != nil {
		t.Errorf("another identity: %v", err)
	}
	for _, s := range []*openStream{first, second} { // both are inactive now
		select {
		case <-s.done:
			if s.err == nil {
				t.Error("one that stood pauses ended well")
			}
		case <-time.After(nodetest.Timeout):
			t.Fatal("one that stands pauses keeps its slot")
		}
	}
	if _, err := readAndClose(lite.EncryptStream(context.Background(), strings.NewReader("x"))); err != nil {
		t.Errorf("afterwards: %v", err)
	}
}

// The client goes from a peer that cannot serve to one that can, as long as none of the input
// was read.
func TestStreamsGoToAnotherPeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	if err := c.Client(nodetest.RolePath("superuser"), 1).Seal(context.Background(), "nexus-1"); err != nil {
		t.Fatal(err)
	}
	c.Stop(1)
	plain := random(3 * streamChunk)
	cl := c.Client(transcript.Callers["lite"], 0, 1, 2)
	got, err := readAndClose(cl.DecryptStream(context.Background(), bytes.NewReader(encrypted(t, cl, plain))))
	if err != nil || !bytes.Equal(got, plain) {
		t.Errorf("%d bytes, %v", len(got), err)
	}
	lost := errors.New("the disk is gone")
	if _, err := readAndClose(cl.EncryptStream(context.Background(),
		io.MultiReader(bytes.NewReader(plain), iotest.ErrReader(lost)))); err == nil {
		t.Error("an input that failed gave a whole stream")
	}
}

// A drained peer refuses new streams, and completes the running ones.
func TestSlowStreamsOutlastDraining(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx := context.Background()
	drained := (c.WaitLeader() + 1) % 3
	s := begin(t, c.Client(transcript.Callers["lite"], drained))
	c.Node(drained).SetDraining(true)
	impatient, err := client.New(client.Config{
		Addresses: []string{c.Address(drained)},
		TLS:       c.IdentitySource(transcript.Callers["lite"]).ClientTLSConfig(nodetest.AllowAnyID),
		Timeout:   time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "the drained peer refuses new streams", func() error {
		var refused *secret.Error
		_, err := readAndClose(impatient.EncryptStream(ctx, strings.NewReader("x")))
		if !errors.As(err, &refused) || refused.Reason != types.ReasonDraining {
			return fmt.Errorf("it answered: %w", err)
		}
		return nil
	})
	if _, err := s.feed.Write(make([]byte, 10*streamChunk)); err != nil {
		t.Fatal(err)
	}
	s.feed.Close()
	if <-s.done; s.err != nil {
		t.Errorf("the stream under way: %v", s.err)
	}
}

// The client also leaves a peer that accepts connections but does not answer. It sends that
// peer no data.
func TestStreamsLeaveAPeerThatHangs(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	l := tls.NewListener(nodetest.Listen(t, "127.0.0.1:0"),
		c.IdentitySource("/spike/nexus/nexus-9").ServerTLSConfig(nodetest.AllowAnyID, "http/1.1"))
	got := make(chan string, 1)
	go func() {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		all, _ := io.ReadAll(conn)
		got <- string(all)
	}()
	t.Cleanup(func() { l.Close() })
	cl, err := client.New(client.Config{
		Addresses:      []string{"https://" + l.Addr().String(), c.Address(0)},
		TLS:            c.IdentitySource(transcript.Callers["lite"]).ClientTLSConfig(nodetest.AllowAnyID),
		AttemptTimeout: 3 * time.Second,
		Timeout:        nodetest.Timeout,
	})
	if err != nil {
		t.Fatal(err)
	}
	sealed, err := readAndClose(cl.EncryptStream(context.Background(), strings.NewReader("CANARY")))
	if err != nil || len(sealed) != streamHead+6+16 {
		t.Fatalf("%d bytes, %v", len(sealed), err)
	}
	select {
	case head := <-got:
		if !strings.HasPrefix(head, "POST "+types.RouteCipherEncrypt) || strings.Contains(head, "CANARY") {
			t.Errorf("the peer that hangs was sent %q", head)
		}
	case <-time.After(nodetest.Timeout):
		t.Fatal("the connection is kept")
	}
}
