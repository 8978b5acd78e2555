// Package transcript plays files of HTTP requests and responses against a cluster. README.md describes their format.
// A bare HTTP client plays them, so that no retry of the Go client can hide a mistake.
package transcript

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"regexp"
	"sort"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Heartbeat is a heartbeat that avoids elections on a busy machine, because each request of a
// transcript is sent only once.
const Heartbeat = 3 * time.Second

// PlayAtEachPeer plays a transcript at the leader of a new cluster, at a follower, and at all peers in turn. With
// update, it rewrites the responses in the file.
func PlayAtEachPeer(t *testing.T, file string, update bool) {
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) {
			cfg.InitialSettings.MaxVersionsPerSecret, cfg.Cluster.HeartbeatTimeout = 3, Heartbeat
		},
	})
	leader := c.WaitLeader()
	for _, run := range []struct {
		name   string
		peers  []int
		http2  bool
		update bool
	}{
		{"leader", []int{leader}, false, true},
		{"follower", []int{(leader + 1) % 3}, false, false},
		// Each request goes to a different peer than the previous one. The next peer knows
		// everything that one has acknowledged.
		{"every peer in turn over HTTP2", []int{0, 1, 2}, true, false},
	} {
		t.Run(run.name, func(t *testing.T) {
			removeAll(t, c)
			p := NewPlayer(t, c, run.peers, run.http2)
			p.Play(file, update && run.update)
		})
	}
}

// removeAll removes every secret and every policy.
func removeAll(t *testing.T, c *nodetest.Cluster) {
	t.Helper()
	su, ctx := c.Client(nodetest.RolePath("superuser")), context.Background()
	list, err := su.List(ctx, types.ListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range list.Keys {
		if _, err := su.Purge(ctx, path); err != nil {
			t.Fatal(err)
		}
	}
	policies, err := su.ListPolicies(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for _, policy := range policies {
		if _, err := su.DeletePolicy(ctx, policy.Name); err != nil {
			t.Fatal(err)
		}
	}
}

// Callers maps the names in transcripts to SPIFFE paths.
var Callers = map[string]string{
	"superuser": nodetest.RolePath("superuser"),
	"admin":     nodetest.RolePath("admin"),
	"operator":  nodetest.RolePath("operator"),
	"recover":   nodetest.RolePath("recover"),
	"restore":   nodetest.RolePath("restore"),
	"bootstrap": "/spike/bootstrap",
	"lite":      "/spike/workload/role/lite",
	"web":       "/workload/web",
	"other":     "/workload/other",
	"nexus":     "/spike/nexus/nexus-9",
	"keeper":    "/spike/keeper/keeper-9",
}

// Player plays transcripts against some peers of a cluster, in turn.
type Player struct {
	t       *testing.T
	c       *nodetest.Cluster
	peers   []int
	http2   bool
	sent    int
	clients map[string]*http.Client
	kept    map[string]string // values from responses, by name
	header  http.Header       // header of the last response
}

// NewPlayer returns a Player for the peers with these numbers.
func NewPlayer(t *testing.T, c *nodetest.Cluster, peers []int, http2 bool) *Player {
	p := &Player{t: t, c: c, peers: peers, http2: http2, clients: map[string]*http.Client{}, kept: map[string]string{}}
	for i := range 6 { // write ids: ${id1}, and in capitals ${ID1}
		id := fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
		p.kept[fmt.Sprint("id", i+1)], p.kept[fmt.Sprint("ID", i+1)] = id, strings.ToUpper(id)
	}
	return p
}

// HTTPClient returns an HTTP client that adds only mTLS.
func HTTPClient(t testing.TB, c *nodetest.Cluster, path string, http2 bool) *http.Client {
	var alpn []string
	if http2 {
		alpn = []string{"h2"}
	}
	transport := &http.Transport{
		TLSClientConfig:    c.IdentitySource(path).ClientTLSConfig(nodetest.AllowAnyID, alpn...),
		ForceAttemptHTTP2:  http2,
		DisableCompression: true,
	}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{
		Transport:     transport,
		Timeout:       nodetest.Timeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// Client returns the HTTP client of a caller that transcripts name.
func (p *Player) Client(caller string) *http.Client {
	if p.clients[caller] == nil {
		path, ok := Callers[caller]
		if !ok {
			p.t.Fatalf("no caller %q", caller)
		}
		p.clients[caller] = HTTPClient(p.t, p.c, path, p.http2)
	}
	return p.clients[caller]
}

// Play sends the requests after ">" and compares the responses with those after "<".
func (p *Player) Play(file string, rewrite bool) {
	p.t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		p.t.Fatal(err)
	}
	var out []string
	got, raw, rows := "", []byte(nil), 0
	for n, line := range strings.Split(strings.TrimSuffix(string(text), "\n"), "\n") {
		switch {
		case strings.HasPrefix(line, "> "):
			rows++
			out = append(out, line)
			got, raw = p.Send(line[2:])
			if rewrite {
				out = append(out, "< "+got)
			}
			continue
		case strings.HasPrefix(line, "< "):
			if rewrite {
				continue
			}
			if line[2:] != got {
				p.t.Errorf("%s:%d: answered\n  %s\nwant\n  %s", file, n+1, got, line[2:])
			}
		case strings.HasPrefix(line, "= "):
			p.keep(line[2:], raw)
		}
		out = append(out, line)
	}
	p.t.Logf("%s: %d requests", file, rows)
	if rewrite {
		if err := os.WriteFile(file, []byte(strings.Join(out, "\n")+"\n"), 0o644); err != nil {
			p.t.Fatal(err)
		}
	}
}

// Send sends one request, written as "caller METHOD target [ct=type] [body]".
func (p *Player) Send(line string) (got string, raw []byte) {
	p.t.Helper()
	words := strings.SplitN(line, " ", 4)
	if len(words) < 3 {
		p.t.Fatalf("not a request: %s", line)
	}
	body, contentType := "", "application/json"
	if len(words) == 4 {
		body = words[3]
	}
	header := http.Header{}
	for strings.HasPrefix(body, "ct=") || strings.HasPrefix(body, "h:") {
		var word string
		word, body, _ = strings.Cut(body, " ")
		name, value, _ := strings.Cut(strings.TrimPrefix(word, "h:"), "=")
		value = p.expand(strings.ReplaceAll(value, "+", " "))
		if name == "ct" {
			contentType = value
			continue
		}
		header.Add(name, value)
	}
	var sent io.Reader = strings.NewReader(p.expand(body))
	if rest, ok := strings.CutPrefix(body, "chunked "); ok { // without Content-Length
		sent = io.MultiReader(strings.NewReader(p.expand(rest)))
	}
	peer := p.peers[p.sent%len(p.peers)]
	p.sent++
	request, err := http.NewRequest(words[1], p.c.Address(peer)+words[2], sent)
	if err != nil {
		p.t.Fatalf("%s: %v", line, err)
	}
	request.Header = header
	request.Header.Set("Content-Type", contentType)
	response, err := p.Client(words[0]).Do(request)
	if err != nil {
		p.t.Fatalf("%s: %v", line, err)
	}
	defer response.Body.Close()
	if raw, err = io.ReadAll(response.Body); err != nil {
		p.t.Fatalf("%s: %v", line, err)
	}
	if want := map[bool]int{true: 2, false: 1}[p.http2]; response.ProtoMajor != want {
		p.t.Fatalf("%s: answered in HTTP/%d", line, response.ProtoMajor)
	}
	p.header = response.Header
	p.checkHeaders(line, response)
	got = strconv.Itoa(response.StatusCode)
	if ct := response.Header.Get("Content-Type"); ct != "application/json" {
		got += " " + ct
	}
	return got + " " + p.normalize(raw), raw
}

// checkHeaders checks the headers that all responses share.
func (p *Player) checkHeaders(line string, r *http.Response) {
	p.t.Helper()
	want := map[string]string{}
	if r.Header.Get("Content-Type") == "application/json" {
		want = map[string]string{
			"Cache-Control": "no-store, no-cache, must-revalidate, private",
			"Pragma":        "no-cache",
			"Expires":       "0",
		}
	}
	if r.StatusCode == http.StatusServiceUnavailable {
		want["Retry-After"] = "1"
	}
	for name, value := range want {
		if r.Header.Get(name) != value {
			p.t.Errorf("%s: header %s is %q", line, name, r.Header.Get(name))
		}
	}
	if len(r.Header.Get("Spike-Request-Id")) != 24 || r.Header.Get("Spike-Index") == "" {
		p.t.Errorf("%s: headers %v", line, r.Header)
	}
}

var (
	placeholder = regexp.MustCompile(`\$\{([^}]*)\}`)
	timestamp   = regexp.MustCompile(`"(20\d\d-[^"]*Z)"`)
	index       = regexp.MustCompile(`"index":[0-9]+`)
	requestID   = regexp.MustCompile(`"requestId":"[0-9a-f]{24}"`)
)

// expand replaces ${name} by the kept value, ${x*100} by 100 times x, and ${base64*100} by the
// base64 of 100 bytes.
func (p *Player) expand(s string) string {
	return placeholder.ReplaceAllStringFunc(s, func(found string) string {
		name := found[2 : len(found)-1]
		if text, count, ok := strings.Cut(name, "*"); ok {
			n, err := strconv.Atoi(count)
			if err != nil {
				p.t.Fatalf("%s: %v", found, err)
			}
			if text == "base64" {
				return base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{'a'}, n))
			}
			unquoted, err := strconv.Unquote(`"` + text + `"`)
			if err != nil {
				p.t.Fatalf("%s: %v", found, err)
			}
			return strings.Repeat(unquoted, n)
		}
		value, ok := p.kept[name]
		if !ok {
			p.t.Fatalf("%s was not kept", found)
		}
		return value
	})
}

// keep stores fields of the last response under names: "name=field …". The field "*" is the whole
// response.
func (p *Player) keep(line string, raw []byte) {
	for _, item := range strings.Fields(line) {
		name, field, _ := strings.Cut(item, "=")
		if header, ok := strings.CutPrefix(field, "header:"); ok {
			p.kept[name] = p.header.Get(header)
			continue
		}
		if field == "*" {
			p.kept[name] = string(raw)
			continue
		}
		var at any
		if err := json.Unmarshal(raw, &at); err != nil {
			p.t.Fatalf("%s: %v", item, err)
		}
		for _, key := range strings.Split(field, ".") {
			object, _ := at.(map[string]any)
			at = object[key]
		}
		if text, ok := at.(string); ok {
			p.kept[name] = text
			continue
		}
		encoded, err := json.Marshal(at)
		if err != nil || at == nil {
			p.t.Fatalf("%s: no such field: %v", item, err)
		}
		p.kept[name] = string(encoded)
	}
}

// abbreviateRuns writes a byte that occurs more than 40 times in a row as ${x*41}.
func abbreviateRuns(s string) string {
	var b strings.Builder
	for i := 0; i < len(s); {
		n := 1
		for i+n < len(s) && s[i+n] == s[i] {
			n++
		}
		if n > 40 {
			fmt.Fprintf(&b, "${%c*%d}", s[i], n)
		} else {
			b.WriteString(s[i : i+n])
		}
		i += n
	}
	return b.String()
}

// normalize writes a response in a form that is the same in each run and fits on a line.
func (p *Player) normalize(raw []byte) string {
	if len(raw) == 0 {
		return "(empty)"
	}
	if !utf8.Valid(raw) || bytes.IndexByte(raw, 0) >= 0 {
		return fmt.Sprintf("(%d bytes)", len(raw))
	}
	s := timestamp.ReplaceAllString(string(raw), `"TIME"`)
	s = abbreviateRuns(requestID.ReplaceAllString(index.ReplaceAllString(s, `"index":N`), `"requestId":"ID"`))
	var fields map[string]json.RawMessage
	if json.Unmarshal(raw, &fields) == nil {
		names := make([]string, 0, len(fields))
		for name := range fields {
			names = append(names, name)
		}
		sort.Strings(names)
		for _, name := range names { // replace random and long values
			value := abbreviateRuns(string(fields[name]))
			switch {
			case value == "null":
			case name == "shards":
				s = strings.Replace(s, value,
					regexp.MustCompile(`\[[0-9,]*\]`).ReplaceAllStringFunc(value, func(list string) string {
						return fmt.Sprintf("[%d numbers]", strings.Count(list, ",")+1)
					}), 1)
			case name == "nonce", name == "ciphertext", len(value) > 2000:
				var text string
				if json.Unmarshal(fields[name], &text) == nil {
					if decoded, err := base64.StdEncoding.DecodeString(text); err == nil {
						s = strings.Replace(s, value, fmt.Sprintf("(base64 of %d bytes)", len(decoded)), 1)
					}
				}
			}
		}
	}
	if strings.HasSuffix(s, "\n") {
		return strings.TrimSuffix(s, "\n") + `\n`
	}
	return s
}
