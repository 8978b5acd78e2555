package s3server

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
)

// Fault is a way in which a Proxy disturbs a request.
type Fault string

// The faults.
const (
	SlowDown       Fault = "503 SlowDown"
	Internal       Fault = "500 InternalError"
	Conflict       Fault = "409 ConditionalRequestConflict"
	NotImplemented Fault = "501 NotImplemented"
	Denied         Fault = "403 AccessDenied"
	Locked         Fault = "403 AccessDenied, and why"
	ClockSkewed    Fault = "403 RequestTimeTooSkewed"
	Full           Fault = "507 InsufficientStorage"
	ResetBefore    Fault = "the connection is reset and nothing was done"
	ResetAfter     Fault = "it was done and the connection is reset"
	FailedAfter    Fault = "it was done and the answer is 500" // "failed but persisted"
	// This also happens after a retry that the caller does not know of.
	PreconditionFailedAfter Fault = "it was done and the answer is 412"
	Hang                    Fault = "no answer, and nothing was done"
	HangAfter               Fault = "it was done and there is no answer"
	HangInBody              Fault = "the answer stops half way"
	TruncatedBody           Fault = "the answer breaks off half way"
	ShortBody               Fault = "the answer is half of it, and says that this is all"
	FlippedBit              Fault = "one bit of the answer is another"
	DelayedResponse         Fault = "it was done and the answer comes seconds later"
	StaleList               Fault = "a list is answered as it was when first asked for"
)

// Rule selects requests, and the fault that they get.
type Rule struct {
	Fault  Fault
	Method string  // GET, PUT, HEAD, DELETE, or LIST; empty for any method
	Name   string  // part of the object's name, or of the prefix of a list
	Header string  // header that the request must have
	Skip   int     // number of matching requests that pass first
	Times  int     // number of requests that then get the fault; 0 for all
	Chance float64 // probability for each request; 0 for certain
	Before func()  // if set, runs while the request waits
}

// Proxy is an S3 server behind a fault injector. A request reaches the server as it was signed,
// with the proxy's name as its host.
type Proxy struct {
	*Server
	backendAddress string // address of the server
	next           *http.Transport
	front          *httptest.Server
	ended          chan struct{} // closed when the proxy ends

	mu    sync.Mutex // guards the fields below
	rng   *rand.Rand
	rules []*rule
	lists map[string]*cannedResponse // first answer to each list request
	// Removes objects that would make a conditional PUT fail. Nil when conditions are respected.
	overwriteClient *s3.Client
}

type rule struct {
	Rule
	seen, hit int
}

type cannedResponse struct {
	status int
	header http.Header
	body   []byte
}

// Proxy starts a proxy in front of the server. seed initializes its random choices. The proxy ends
// with the test.
func (s *Server) Proxy(t testing.TB, seed uint64, rules ...Rule) *Proxy {
	t.Helper()
	p, err := s.StartProxy("127.0.0.1:0", seed)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	p.SetRules(rules...)
	return p
}

// StartProxy starts a proxy at the given address, for programs. The server's certificate must be valid
// for that address.
func (s *Server) StartProxy(address string, seed uint64) (*Proxy, error) {
	transport, err := s.transport()
	if err != nil {
		return nil, err
	}
	dir := filepath.Dir(s.CA)
	cert, err := tls.LoadX509KeyPair(filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem"))
	if err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return nil, err
	}
	server := *s
	server.Address = listener.Addr().String()
	p := &Proxy{
		Server:         &server,
		backendAddress: s.Address,
		next:           transport,
		ended:          make(chan struct{}),
		rng:            rand.New(rand.NewPCG(seed, seed)),
		lists:          map[string]*cannedResponse{},
	}
	p.front = &httptest.Server{
		Listener: listener,
		TLS:      &tls.Config{Certificates: []tls.Certificate{cert}},
		// The error log would only have errors that clients cause.
		Config: &http.Server{Handler: p, ErrorLog: log.New(io.Discard, "", 0)},
	}
	p.front.StartTLS()
	return p, nil
}

// Close ends the proxy, but not the server.
func (p *Proxy) Close() {
	close(p.ended)
	p.front.CloseClientConnections()
	p.front.Close()
	p.next.CloseIdleConnections()
}

// SetRules replaces the rules.
func (p *Proxy) SetRules(rules ...Rule) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rules = nil
	for _, r := range rules {
		p.rules = append(p.rules, &rule{Rule: r})
	}
}

// AddRules appends rules, and initializes the random choices again from seed. end removes these rules.
// hit returns the number of requests that got one of their faults so far.
func (p *Proxy) AddRules(seed uint64, rules ...Rule) (end func(), hit func() int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rng = rand.New(rand.NewPCG(seed, seed))
	var added []*rule
	for _, r := range rules {
		added = append(added, &rule{Rule: r})
	}
	p.rules = append(p.rules, added...)
	end = func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.rules = slices.DeleteFunc(p.rules, func(r *rule) bool { return slices.Contains(added, r) })
	}
	return end, func() (n int) {
		p.mu.Lock()
		defer p.mu.Unlock()
		for _, r := range added {
			n += r.hit
		}
		return n
	}
}

// IgnoreConditions makes the proxy behave like a store that ignores the conditions of a PUT. The
// conditions are signed, so the proxy cannot remove them. Instead, it deletes the object before the
// PUT.
func (p *Proxy) IgnoreConditions(t testing.TB) {
	client := p.Client(t)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.overwriteClient = client
}

// Hits returns the number of requests that got a fault, and the number of requests that the rules'
// method and name matched.
func (p *Proxy) Hits() (hit, seen int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.rules {
		hit, seen = hit+r.hit, seen+r.seen
	}
	return hit, seen
}

// match returns the first rule that applies to the request, or an empty one.
func (p *Proxy) match(r *http.Request) Rule {
	method, name := r.Method, r.URL.Path
	if r.URL.Query().Get("list-type") != "" {
		method, name = "LIST", r.URL.Query().Get("prefix")
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, rule := range p.rules {
		if rule.Method != "" && rule.Method != method || !strings.Contains(name, rule.Name) ||
			rule.Header != "" && r.Header.Get(rule.Header) == "" {
			continue
		}
		rule.seen++
		if rule.seen <= rule.Skip || rule.Times > 0 && rule.hit >= rule.Times ||
			rule.Chance > 0 && p.rng.Float64() >= rule.Chance {
			continue
		}
		rule.hit++
		return rule.Rule
	}
	return Rule{}
}

// maxResponseDelay is the longest delay of the fault DelayedResponse.
const maxResponseDelay = 4 * time.Second

// ServeHTTP forwards a request to the server, unless a fault prevents it.
func (p *Proxy) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	rule := p.match(req)
	if rule.Before != nil {
		rule.Before()
	}
	fault := rule.Fault
	if r, is := errorResponses[fault]; is && !r.isAfterForward {
		r.write(w, req)
		return
	}
	switch fault {
	case ResetBefore:
		resetConn(w)
	case Hang:
		p.hang(req)
	}
	a, err := p.forward(req)
	if err != nil { // the client or the server has closed the connection
		panic(http.ErrAbortHandler)
	}
	if r, is := errorResponses[fault]; is {
		r.write(w, req)
		return
	}
	body := a.body
	switch fault {
	case ResetAfter:
		resetConn(w)
	case HangAfter:
		p.hang(req)
	case ShortBody, TruncatedBody, HangInBody:
		body = body[:len(body)/2]
	case FlippedBit:
		if len(body) > 0 {
			p.mu.Lock()
			at := p.rng.IntN(8 * len(body))
			p.mu.Unlock()
			body[at/8] ^= 1 << (at % 8)
		}
	case DelayedResponse:
		p.mu.Lock()
		late := time.Duration(p.rng.Int64N(int64(maxResponseDelay)))
		p.mu.Unlock()
		select {
		case <-time.After(late):
		case <-p.ended:
			panic(http.ErrAbortHandler)
		}
	case StaleList:
		body = p.firstListResponse(req, a).body
	}
	for name, values := range a.header {
		w.Header()[name] = values
	}
	if req.Method != http.MethodHead && a.status != http.StatusNoContent {
		size := len(body)
		if fault == TruncatedBody || fault == HangInBody {
			size = len(a.body)
		}
		w.Header().Set("Content-Length", strconv.Itoa(size))
	}
	w.WriteHeader(a.status)
	w.Write(body)
	switch fault {
	case TruncatedBody:
		w.(http.Flusher).Flush()
		panic(http.ErrAbortHandler)
	case HangInBody:
		w.(http.Flusher).Flush()
		p.hang(req)
	}
}

// forward forwards a request to the server and returns its answer.
func (p *Proxy) forward(r *http.Request) (*cannedResponse, error) {
	p.mu.Lock()
	deaf := p.overwriteClient
	p.mu.Unlock()
	if deaf != nil && r.Header.Get("If-None-Match") != "" {
		bucket, name, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
		if _, err := deaf.DeleteObject(r.Context(), &s3.DeleteObjectInput{Bucket: &bucket, Key: &name}); err != nil {
			return nil, err
		}
	}
	out := r.Clone(r.Context())
	out.RequestURI, out.URL.Scheme, out.URL.Host = "", "https", p.backendAddress
	if r.ContentLength == 0 {
		out.Body = nil
	}
	response, err := p.next.RoundTrip(out)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}
	a := &cannedResponse{response.StatusCode, response.Header, body}
	if r.URL.Query().Get("list-type") != "" && a.status == http.StatusOK {
		p.firstListResponse(r, a)
	}
	return a, nil
}

// firstListResponse returns the first answer to a list request.
func (p *Proxy) firstListResponse(r *http.Request, a *cannedResponse) *cannedResponse {
	p.mu.Lock()
	defer p.mu.Unlock()
	key := r.URL.String()
	if p.lists[key] == nil {
		p.lists[key] = &cannedResponse{a.status, a.header, bytes.Clone(a.body)}
	}
	return p.lists[key]
}

// hang waits until the client closes the connection or the proxy ends.
func (p *Proxy) hang(r *http.Request) {
	// The server notices a closed connection only after reading the body.
	io.Copy(io.Discard, r.Body)
	select {
	case <-r.Context().Done():
	case <-p.ended:
	}
	panic(http.ErrAbortHandler)
}

// errorResponse is an error answer of a store.
type errorResponse struct {
	status         int
	code, message  string
	isAfterForward bool // the request was carried out first
}

var errorResponses = map[Fault]errorResponse{
	SlowDown:       {status: http.StatusServiceUnavailable, code: "SlowDown"},
	Internal:       {status: http.StatusInternalServerError, code: "InternalError"},
	Conflict:       {status: http.StatusConflict, code: "ConditionalRequestConflict"},
	NotImplemented: {status: http.StatusNotImplemented, code: "NotImplemented"},
	Denied:         {status: http.StatusForbidden, code: "AccessDenied"},
	Locked: {
		status:  http.StatusForbidden,
		code:    "AccessDenied",
		message: "Access Denied because object protected by object lock.",
	},
	Full:                    {status: http.StatusInsufficientStorage, code: "InsufficientStorage"},
	ClockSkewed:             {status: http.StatusForbidden, code: "RequestTimeTooSkewed"},
	FailedAfter:             {status: http.StatusInternalServerError, code: "InternalError", isAfterForward: true},
	PreconditionFailedAfter: {status: http.StatusPreconditionFailed, code: "PreconditionFailed", isAfterForward: true},
}

func (e errorResponse) write(w http.ResponseWriter, r *http.Request) {
	io.Copy(io.Discard, r.Body)
	body := fmt.Sprintf("<?xml version=\"1.0\"?><Error><Code>%s</Code><Message>%s</Message></Error>", e.code, e.message)
	w.Header().Set("Content-Type", "application/xml")
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(e.status)
	if r.Method != http.MethodHead {
		io.WriteString(w, body)
	}
}

// resetConn resets a connection without closing it in order.
func resetConn(w http.ResponseWriter) {
	c, _, err := w.(http.Hijacker).Hijack()
	if err == nil {
		raw := c.(*tls.Conn).NetConn()
		raw.(*net.TCPConn).SetLinger(0)
		raw.Close()
	}
	panic(http.ErrAbortHandler)
}
