package httpd_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/internal/httpd"
)

const timeout = time.Minute

var (
	requests = []string{"POST /echo", "POST /echo?action=get", "GET /state"}
	headers  = []string{"Do"}
)

// script is a connection whose client sends given pieces, and then nothing more.
type script struct {
	pieces [][]byte
	read   [][]byte // the buffers of the server
	wrote  [][]byte // buffers of the server, too
	answer bytes.Buffer
	idle   func() // if set, called when the server waits for more
	ended  chan struct{}
	end    func()
	mu     sync.Mutex // net/http reads in the background
}

func newScript(pieces ...[]byte) *script {
	s := &script{pieces: pieces, ended: make(chan struct{})}
	s.end = sync.OnceFunc(func() { close(s.ended) })
	return s
}

func (s *script) Read(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.pieces) > 0 && len(s.pieces[0]) == 0 {
		s.pieces = s.pieces[1:]
	}
	if len(s.pieces) == 0 {
		if s.idle != nil {
			s.idle()
		}
		return 0, io.EOF
	}
	s.read = append(s.read, p)
	n := copy(p, s.pieces[0])
	s.pieces[0] = s.pieces[0][n:]
	return n, nil
}

func (s *script) Write(p []byte) (int, error) {
	s.wrote = append(s.wrote, p)
	return s.answer.Write(p)
}

func (s *script) Close() error                     { s.end(); return nil }
func (s *script) LocalAddr() net.Addr              { return address{} }
func (s *script) RemoteAddr() net.Addr             { return address{} }
func (s *script) SetDeadline(time.Time) error      { return nil }
func (s *script) SetReadDeadline(time.Time) error  { return nil }
func (s *script) SetWriteDeadline(time.Time) error { return nil }

type address struct{}

func (address) Network() string { return "script" }
func (address) String() string  { return "client" }

// scripts is a listener for them.
type scripts chan net.Conn

func (l scripts) Accept() (net.Conn, error) {
	s, ok := <-l
	if !ok {
		return nil, net.ErrClosed
	}
	return s, nil
}
func (l scripts) Close() error   { return nil }
func (l scripts) Addr() net.Addr { return address{} }

// play returns what the server behind l answers.
func (l scripts) play(t testing.TB, s *script) string {
	t.Helper()
	l <- s
	select {
	case <-s.ended:
	case <-time.After(timeout):
		t.Fatal("the server does not end the connection")
	}
	return s.answer.String()
}

func quiet(h http.HandlerFunc) *http.Server {
	return &http.Server{Handler: h, ErrorLog: log.New(io.Discard, "", 0), DisableGeneralOptionsHandler: true}
}

// serve returns listeners of a server with plain requests, and of net/http alone.
func serve(t testing.TB, h http.HandlerFunc) (plain, general scripts) {
	plain, general = make(scripts), make(scripts)
	go httpd.New(quiet(h), requests, headers).Serve(plain)
	go quiet(h).Serve(general)
	t.Cleanup(func() { close(plain); close(general) })
	return plain, general
}

// echo answers with everything that it sees of a request. The header "Do" asks for something special.
func echo(w http.ResponseWriter, r *http.Request) {
	do := strings.Fields(r.Header.Get("Do"))
	has := func(what string) bool { return slices.Contains(do, what) }
	var b bytes.Buffer
	if has("early") {
		fmt.Fprintln(w, "before the body is read")
	}
	if !has("unread") {
		body, err := io.ReadAll(r.Body)
		fmt.Fprintf(&b, "%q %v\n", body, err)
	}
	if has("closed") {
		r.Body.Close()
		_, err := r.Body.Read(make([]byte, 1))
		fmt.Fprintln(&b, err)
	}
	fmt.Fprintf(&b, "%s %#v %s %s %d %d\n%q\n%q %d %v %q %q %s %v %v %v\n", r.Method, *r.URL, r.RequestURI, r.Proto, r.ProtoMajor, r.ProtoMinor,
		r.Header, r.Host, r.ContentLength, r.Close, r.TransferEncoding, r.Trailer, r.RemoteAddr, r.TLS, r.Form, r.Context().Value(http.LocalAddrContextKey))
	for _, word := range do {
		name, value, ok := strings.Cut(word, "=")
		status, err := strconv.Atoi(value)
		switch {
		case word == "panic":
			panic("on request")
		case word == "abort":
			panic(http.ErrAbortHandler)
		case word == "empty":
			return
		case word == "large":
			b.WriteString(strings.Repeat("0123456789", 1000))
		case name == "status" && err == nil && status >= 200 && status <= 999 && status != http.StatusNotModified:
			w.WriteHeader(status)
			w.Header().Set("Late", "and so not sent")
		case name == "Content-Length" && strings.ContainsAny(value, "+-"): // net/http sends the sign, which Go's client refuses
		case ok && (name == "Content-Length" || name == "Content-Type" || name == "Content-Encoding" || name == "Connection" && value == "close" || name == "X"):
			w.Header().Set(name, value+"\r\nX: injected")
			w.Header().Set(name, value)
		}
	}
	if has("exact") {
		w.Header().Set("Content-Length", strconv.Itoa(b.Len()))
	}
	if has("bytewise") {
		for _, c := range b.Bytes() {
			w.Write([]byte{c})
		}
		return
	}
	n, err := w.Write(b.Bytes())
	if err != nil {
		w.Write([]byte(err.Error()))
	} else if n != b.Len() {
		panic("a short write")
	}
}

// answers returns the answers that a client finds in sent, one by one. Only their framing may differ
// between servers.
func answers(sent string) (list []string) {
	for r := bufio.NewReader(strings.NewReader(sent)); ; {
		response, err := http.ReadResponse(r, nil)
		if err != nil {
			return append(list, err.Error())
		}
		body, err := io.ReadAll(response.Body)
		dated := response.Header.Get("Date") != ""
		response.Header.Del("Date")
		response.Header.Del("Content-Length")
		list = append(list, fmt.Sprintf("%s %q %v %v\n%s\n%v", response.Status, response.Header, dated, response.Close, body, err))
	}
}

const ordinary = "POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}"

func with(lines string) string {
	return "POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n" + lines + "\r\n{}"
}

// plain are requests that the package handles itself, and unusual are those that it must leave to
// net/http.
var plain = []string{
	ordinary,
	"GET /state HTTP/1.1\r\nHost: x\r\n\r\n", "GET /state HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\r\n\r\n",
	"POST /echo?action=get HTTP/1.1\r\nhost: x.y:8443\r\ncontent-length: 0\r\n\r\n",
	with("User-Agent: Go-http-client/1.1\r\nContent-Type: application/json\r\nAccept-Encoding: gzip, deflate\r\nAccept: */*\r\nConnection: keep-alive\r\n"),
	with("Do: unread\r\n"), with("Do: unread closed\r\n"), with("Do: early\r\n"), with("Do: empty\r\n"), with("Do: large\r\n"), with("Do: large exact\r\n"), with("Do: large early\r\n"),
	with("Do: bytewise large\r\n"), with("Do: bytewise exact large\r\n"), with("Do: status=204\r\n"), with("Do: status=599\r\n"), with("Do: status=404 status=500\r\n"),
	with("Do: Content-Length=1\r\n"), with("Do: Content-Length=99999\r\n"), with("Do: Content-Length=x\r\n"), with("Do: Content-Length=+9999\r\n"),
	with("Do: Content-Type=a/b X=y\r\n"),
	with("Do: Connection=close\r\n"), with("Do: Connection=close unread\r\n"), with("Do: panic\r\n"), with("Do: abort\r\n"),
}

var unusual = []string{
	"GET /echo HTTP/1.1\r\nHost: x\r\n\r\n", "POST /state HTTP/1.1\r\nHost: x\r\n\r\n", "HEAD /state HTTP/1.1\r\nHost: x\r\n\r\n",
	"PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST /other HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST /ech%6f HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST /echo?action=%67et HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST //echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST http://y/echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST /echo HTTP/1.0\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"POST  /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
	"\r\n" + ordinary, ordinary[:len(ordinary)-1], ordinary[:30],
	"POST /echo HTTP/1.1\nHost: x\nContent-Length: 2\n\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\nContent-Length: 2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x/y\r\nContent-Length: 2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: +2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2, 2\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{}",
	"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 9000\r\n\r\n" + strings.Repeat("long ", 1800),
	with("Content-Length: 2\r\n"), with("content-length: 3\r\n"), with("Content-Length : 3\r\n"), with("Host: y\r\n"),
	with("Transfer-Encoding: chunked\r\n"), with("Transfer-Encoding : chunked\r\n"), with("Transfer-Encoding: identity\r\n"),
	with("Accept: a\r\n Transfer-Encoding: chunked\r\n"), with("Accept:a\r\n"), with("Accept:  a\r\n"), with("Accept: a \r\n"), with("Accept: a\x00\r\n"), with("Accept: a\rb\r\n"),
	with("Accept: é\r\n"), with("Accept\r\n"), with("Accept: \r\n"), with(": a\r\n"), with("Expect: 100-continue\r\n"), with("Expect: more\r\n"),
	with("Connection: close\r\n"), with("Connection: Upgrade\r\nUpgrade: h2c\r\n"), with("Trailer: X\r\n"), with("Pragma: no-cache\r\n"), with("X: y\r\n"),
	"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
}

// Each request has the answer that net/http gives, and the right part of the server handles it.
func TestPlainAndUnusual(t *testing.T) {
	t.Parallel()
	handled := make(chan bool, 9)
	ours, general := serve(t, func(w http.ResponseWriter, r *http.Request) {
		_, byNetHTTP := w.(http.Flusher)
		handled <- !byNetHTTP
		echo(w, r)
	})
	for _, list := range [][]string{plain, unusual} {
		for _, request := range list {
			want := answers(general.play(t, newScript([]byte(request))))
			for len(handled) > 0 {
				<-handled
			}
			if got := answers(ours.play(t, newScript([]byte(request)))); !slices.Equal(got, want) {
				t.Errorf("%q:\n%q\nnet/http:\n%q", request, got, want)
			}
			for len(handled) > 0 {
				if isPlain := <-handled; isPlain != (&list[0] == &plain[0]) {
					t.Errorf("%q: handled as a plain request: %t", request, isPlain)
				}
			}
		}
	}
}

// FuzzRequests compares the answers with those of net/http. The bytes arrive in two pieces.
func FuzzRequests(f *testing.F) {
	for _, request := range slices.Concat(plain, unusual) {
		f.Add([]byte(request), uint16(0))
		f.Add([]byte(request), uint16(len(request)-1))
		f.Add([]byte(ordinary+request+ordinary), uint16(len(ordinary)))
		f.Add([]byte(ordinary+request+ordinary), uint16(len(ordinary)+20))
	}
	f.Add([]byte(ordinary+"\r\n\r\n\r\n"+ordinary), uint16(len(ordinary)+1))
	f.Add([]byte("GET /state HTTP/1.1\r\nHost: x\r\n\r\n\r\n"+ordinary), uint16(0))
	ours, general := serve(f, echo)
	f.Fuzz(func(t *testing.T, sent []byte, cut uint16) { compare(t, ours, general, sent, int(cut)) })
}

// compare sends the same bytes in two pieces to both servers.
func compare(t *testing.T, ours, general scripts, sent []byte, cut int) {
	t.Helper()
	at := min(cut, len(sent))
	want := general.play(t, newScript(bytes.Clone(sent[:at]), bytes.Clone(sent[at:])))
	got := ours.play(t, newScript(bytes.Clone(sent[:at]), bytes.Clone(sent[at:])))
	if a, b := answers(got), answers(want); !slices.Equal(a, b) {
		t.Errorf("%q, cut at %d\n%q\nnet/http:\n%q", sent, at, a, b)
	}
}

// words are the parts of requests, and what attackers put between them to make two servers see
// different requests.
var words = []string{"POST ", "GET ", "/echo", "/echo?action=get", " HTTP/1.1", " HTTP/1.0", "\r\n", "\n", "\r", " ", "\t", "\x00", "\x0b", ",", ":", ": ", "0", "2", "5", "+2", "0x2", "{}",
	"Host: x\r\n", "Host", "Content-Length", "Content-Length: 0\r\n", "Content-Length: 2\r\n", "content-length: 2\r\n", "Content-Length: 42\r\n", "CONTENT-LENGTH: 5\r\n", "Content-Length : 5\r\n",
	"Transfer-Encoding", "chunked", "Transfer-Encoding: chunked\r\n", "transfer-encoding:\tchunked\r\n", "0\r\n\r\n", "2\r\n{}\r\n0\r\n\r\n", "Connection: keep-alive\r\n", "Connection: close\r\n",
	"Expect: 100-continue\r\n", "Do: unread\r\n", "Do: Connection=close\r\n", "Do: large\r\n", "\r\n\r\n", "GET /state HTTP/1.1\r\nHost: x\r\n\r\n", ordinary, ordinary, with("Do: unread\r\n")}

// FuzzWords is FuzzRequests for requests that consist of words. One byte stands for each word.
func FuzzWords(f *testing.F) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 300 {
		var chosen []byte
		for _, part := range []string{"POST ", "/echo", " HTTP/1.1", "\r\n", "Host: x\r\n", "Content-Length: 2\r\n", "\r\n", "{}", ordinary} {
			if random.IntN(8) == 0 {
				chosen = append(chosen, byte(random.IntN(len(words))))
			}
			if random.IntN(12) > 0 {
				chosen = append(chosen, byte(slices.Index(words, part)))
			}
		}
		f.Add(chosen, uint16(random.IntN(200)))
	}
	ours, general := serve(f, echo)
	f.Fuzz(func(t *testing.T, chosen []byte, cut uint16) {
		var sent []byte
		for _, b := range chosen[:min(len(chosen), 100)] {
			sent = append(sent, words[int(b)%len(words)]...)
		}
		compare(t, ours, general, sent, int(cut))
	})
}

// No buffer keeps a request or its answer. This test is not parallel, because it looks into buffers
// that other connections may use next.
func TestBuffersAreCleared(t *testing.T) {
	ours, _ := serve(t, func(w http.ResponseWriter, r *http.Request) {
		body := make([]byte, r.ContentLength)
		defer clear(body)
		if r.Header.Get("Do") == "unread" {
			io.WriteString(w, "hunter2")
			return
		}
		io.ReadFull(r.Body, body)
		if r.Header.Get("Do") == "exact" {
			w.Header().Set("Content-Length", strconv.Itoa(len(body)))
		}
		w.Write(body[:len(body)/2])
		w.Write(body[len(body)/2:])
		if r.Header.Get("Do") == "abort" {
			panic(http.ErrAbortHandler)
		}
	})
	for _, do := range []string{"nothing", "exact", "unread", "abort"} {
		for _, size := range []int{100, 3000, 5000, 8000} {
			body := strings.Repeat("hunter2 ", size/8)
			request := fmt.Sprintf("POST /echo HTTP/1.1\r\nHost: x\r\nDo: %s\r\nContent-Length: %d\r\n\r\n%s", do, len(body), body)
			s := newScript([]byte(request[:len(request)/2]), []byte(request[len(request)/2:]))
			search := func() {
				for _, buffer := range slices.Concat(s.read, s.wrote) {
					if bytes.Contains(buffer[:cap(buffer)], []byte("hunter2")) {
						t.Errorf("%s, %d bytes: a buffer of %d bytes still has the secret", do, size, cap(buffer))
					}
				}
			}
			s.idle = search
			if answer := ours.play(t, s); do != "abort" && !strings.Contains(answer, "hunter2") {
				t.Errorf("%s, %d bytes: answered with %.100q", do, size, answer)
			}
			search()
		}
	}
}

// port serves h over TCP.
func port(t *testing.T, h http.HandlerFunc) (*httpd.Server, string, <-chan error) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := httpd.New(quiet(h), requests, headers)
	served := make(chan error, 1)
	go func() { served <- s.Serve(l) }()
	t.Cleanup(func() { s.Close() })
	return s, l.Addr().String(), served
}

func dial(t *testing.T, address string) (net.Conn, *bufio.Reader) {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.SetDeadline(time.Now().Add(timeout))
	return c, bufio.NewReader(c)
}

// Shutdown ends idle connections, and lets requests in progress finish. Close ends their contexts.
func TestShutdown(t *testing.T) {
	t.Parallel()
	begun, release := make(chan context.Context), make(chan struct{})
	s, address, served := port(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Do") == "wait" {
			begun <- r.Context()
			<-release
		}
		io.WriteString(w, "done")
	})
	idle, answers := dial(t, address)
	for range 2 {
		io.WriteString(idle, ordinary)
		response, err := http.ReadResponse(answers, nil)
		if err != nil || response.Close {
			t.Fatal(response, err)
		}
		io.Copy(io.Discard, response.Body)
	}
	var waiting []*bufio.Reader
	var contexts []context.Context
	for range 2 {
		c, answers := dial(t, address)
		io.WriteString(c, with("Do: wait\r\n"))
		waiting, contexts = append(waiting, answers), append(contexts, <-begun)
	}
	short, cancel := context.WithCancel(t.Context())
	stopped := make(chan error)
	go func() { stopped <- s.Shutdown(short) }()
	if _, err := answers.ReadByte(); err != io.EOF {
		t.Errorf("an idle connection: %v", err)
	}
	if err := <-served; err != http.ErrServerClosed {
		t.Error(err)
	}
	if c, err := net.Dial("tcp", address); err == nil {
		c.Close()
		t.Error("the port is still open")
	}
	release <- struct{}{}
	release <- struct{}{}
	for _, answers := range waiting {
		response, err := http.ReadResponse(answers, nil)
		if err != nil || !response.Close {
			t.Errorf("a request in progress: %v, %v", response, err)
		}
	}
	if err := <-stopped; err != nil {
		t.Error(err)
	}
	cancel()
	for _, ctx := range contexts {
		if ctx.Err() == nil {
			t.Error("the context of a request outlives it")
		}
	}
}

// A client cannot hold a connection by silence: not before its first request, not between two, and not
// by reading no answer.
func TestTimeouts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testTimeouts)
}

func testTimeouts(t *testing.T) {
	const short = 100 * time.Millisecond
	states := make(chan http.ConnState, 9) // of all connections
	wrote := make(chan error, 1)
	general := quiet(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Do") == "large" {
			_, err := w.Write(make([]byte, 64<<20))
			wrote <- err
		}
	})
	general.ConnState = func(_ net.Conn, s http.ConnState) { states <- s }
	general.ReadHeaderTimeout, general.IdleTimeout, general.WriteTimeout = short, short, short
	l := make(scripts)
	s := httpd.New(general, requests, headers)
	go s.Serve(l)
	t.Cleanup(func() { close(l); s.Close() })
	connect := func() (net.Conn, *bufio.Reader) {
		client, server := net.Pipe()
		l <- server
		return client, bufio.NewReader(client)
	}
	_, answers := connect()
	if _, err := answers.ReadByte(); err != io.EOF {
		t.Errorf("before the first request: %v", err)
	}
	c, answers := connect()
	for range 2 {
		io.WriteString(c, ordinary)
		if response, err := http.ReadResponse(answers, nil); err != nil || response.Close {
			t.Fatal(response, err)
		}
	}
	if _, err := answers.ReadByte(); err != io.EOF {
		t.Errorf("after a request: %v", err)
	}
	for _, want := range []http.ConnState{http.StateActive, http.StateIdle, http.StateActive, http.StateIdle} {
		if got := <-states; got != want {
			t.Errorf("the connection is %s, want %s", got, want)
		}
	}
	c, _ = connect()
	io.WriteString(c, with("Do: large\r\n"))
	if err := <-wrote; !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("an answer that is not read: %v", err)
	}
}

// The context of a long request ends when its client leaves. A client that sends its next request does
// not leave.
func TestClientLeaves(t *testing.T) {
	t.Parallel()
	begun, ended := make(chan context.Context), make(chan error)
	_, address, _ := port(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Do") == "wait" {
			begun <- r.Context()
			io.Copy(io.Discard, r.Body)
			<-r.Context().Done()
			ended <- r.Context().Err()
		}
		if r.Header.Get("Do") == "last" {
			time.Sleep(time.Second) // the request must be long, and it must not end
		}
		fmt.Fprint(w, r.Context().Err())
	})
	c, answers := dial(t, address)
	for _, request := range []string{with("Do: last\r\n"), ordinary, with("Do: last\r\n") + ordinary + ordinary} {
		io.WriteString(c, request)
		for range strings.Count(request, "POST") {
			response, err := http.ReadResponse(answers, nil)
			if err != nil {
				t.Fatal(err)
			}
			if body, err := io.ReadAll(response.Body); err != nil || string(body) != "<nil>" {
				t.Errorf("%q, %v", body, err)
			}
		}
	}
	waiting := with("Do: wait\r\n")
	for _, late := range []int{0, 1} { // bytes of the body that arrive after the head
		c, _ := dial(t, address)
		io.WriteString(c, waiting[:len(waiting)-late])
		ctx := <-begun
		io.WriteString(c, waiting[len(waiting)-late:])
		if ctx.Err() != nil {
			t.Error("the context ended while the client waited")
		}
		c.Close()
		if err := <-ended; err == nil {
			t.Error("no error")
		}
	}
}

// A handler that does not return in time holds up Shutdown only until its context ends. Close ends the
// context of the request.
func TestClose(t *testing.T) {
	t.Parallel()
	begun := make(chan struct{})
	s, address, _ := port(t, func(_ http.ResponseWriter, r *http.Request) {
		close(begun)
		<-r.Context().Done()
	})
	c, answers := dial(t, address)
	io.WriteString(c, ordinary)
	<-begun
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := s.Shutdown(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("Shutdown: %v", err)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	if _, err := answers.ReadByte(); err == nil {
		t.Error("an answer after Close")
	}
	if err := s.Shutdown(t.Context()); err != nil {
		t.Errorf("after the handler has returned: %v", err)
	}
}
