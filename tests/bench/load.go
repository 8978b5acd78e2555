package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http/httputil"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// server is what the load goes to. All servers get it from the same lean client: it writes prepared bytes
// and looks only at the status and the length of an answer. So it costs little beside the server.
type server struct {
	address string // host:port
	config  *tls.Config
	header  string // further lines of each request
}

// request returns the bytes of a request.
func (s *server) request(method, path, body string) []byte {
	return fmt.Appendf(nil,
		"%s %s HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\n%sContent-Length: %d\r\n\r\n%s",
		method, path, s.address, s.header, len(body), body)
}

type conn struct {
	tls    *tls.Conn
	reader *bufio.Reader
}

func (s *server) dial(ctx context.Context) (*conn, error) {
	nc, err := (&tls.Dialer{Config: s.config}).DialContext(ctx, "tcp", s.address)
	if err != nil {
		return nil, err
	}
	return &conn{nc.(*tls.Conn), bufio.NewReader(nc)}, nil
}

// do sends a request and reads its answer.
func (c *conn) do(request []byte) error {
	if _, err := c.tls.Write(request); err != nil {
		return err
	}
	status, length := "", int64(0)
	for {
		line, err := c.reader.ReadSlice('\n')
		if err != nil {
			return err
		}
		if len(line) == 2 {
			break
		}
		if status == "" {
			status = string(line[len("HTTP/1.1 "):][:3])
			continue
		}
		name, value, _ := strings.Cut(string(line), ":")
		switch value = strings.TrimSpace(value); {
		case strings.EqualFold(name, "Content-Length"):
			if length, err = strconv.ParseInt(value, 10, 64); err != nil {
				return err
			}
		case strings.EqualFold(name, "Transfer-Encoding"):
			length = -1
		}
	}
	if length < 0 {
		if _, err := io.Copy(io.Discard, httputil.NewChunkedReader(c.reader)); err != nil {
			return err
		}
		length = 2 // the empty line at the end
	}
	if _, err := io.CopyN(io.Discard, c.reader, length); err != nil {
		return err
	}
	if status[0] != '2' {
		return fmt.Errorf("the server answers with status %s", status)
	}
	return nil
}

// measurement is what one round of load brought.
type measurement struct {
	rate     float64 // requests per second
	p50, p99 time.Duration
	cpu      time.Duration // of the given processes, for each request
}

// runLoad lets clients send requests for some time. of returns the n-th request. cpu tells what the
// processes of interest have used until now.
func (s *server) runLoad(
	ctx context.Context, clients int, length time.Duration, of func(n int) []byte, cpu func() time.Duration,
) (measurement, error) {
	conns := make([]*conn, clients)
	for i := range conns {
		c, err := s.dial(ctx)
		if err != nil {
			return measurement{}, err
		}
		defer c.tls.Close()
		if err := c.do(of(i)); err != nil {
			return measurement{}, err
		}
		conns[i] = c
	}
	var (
		next   atomic.Int64
		wait   sync.WaitGroup
		mu     sync.Mutex // guards the next two
		times  []time.Duration
		failed error
	)
	used, begin := cpu(), time.Now()
	for _, c := range conns {
		wait.Go(func() {
			var own []time.Duration
			var err error
			for now := time.Now(); err == nil && now.Sub(begin) < length && ctx.Err() == nil; {
				err = c.do(of(int(next.Add(1))))
				after := time.Now()
				own, now = append(own, after.Sub(now)), after
			}
			mu.Lock()
			defer mu.Unlock()
			if times = append(times, own...); err != nil {
				failed = err
			}
		})
	}
	wait.Wait()
	took, used := time.Since(begin), cpu()-used
	if failed != nil || ctx.Err() != nil {
		return measurement{}, fmt.Errorf("a request failed: %w", errors.Join(failed, ctx.Err()))
	}
	slices.Sort(times)
	return measurement{
		float64(len(times)) / took.Seconds(), times[len(times)/2], times[len(times)*99/100],
		used / time.Duration(len(times)),
	}, nil
}

// runLoadAcross divides the clients among the servers. They send the requests that of returns, until it
// returns nil. It counts the requests that fail, and retries none.
func runLoadAcross(
	ctx context.Context, servers []*server, clients int, of func(n int) []byte,
) (failed int64, err error) {
	var next, failures atomic.Int64
	var wait sync.WaitGroup
	errs := make([]error, clients)
	for i := range clients {
		wait.Go(func() {
			s := servers[i%len(servers)]
			c, err := s.dial(ctx)
			for err == nil {
				request := of(int(next.Add(1) - 1))
				if request == nil || ctx.Err() != nil {
					c.tls.Close()
					break
				}
				if c.do(request) != nil {
					failures.Add(1)
					c.tls.Close()
					c, err = s.dial(ctx)
				}
			}
			errs[i] = err
		})
	}
	wait.Wait()
	return failures.Load(), errors.Join(ctx.Err(), errors.Join(errs...))
}

// limitRequests ends the requests of spread after count of them.
func limitRequests(count int, of func(n int) []byte) func(int) []byte {
	return func(n int) []byte {
		if n >= count {
			return nil
		}
		return of(n)
	}
}

// rateDuring returns the requests per second that clients make while work runs. Requests that fail do
// not count.
func (s *server) rateDuring(
	ctx context.Context, clients int, of func(n int) []byte, work func() error,
) (float64, error) {
	var sent atomic.Int64
	var took time.Duration
	done := make(chan error, 1)
	go func() {
		time.Sleep(time.Second / 2) // the clients connect
		sent.Store(0)
		began := time.Now()
		err := work()
		took = time.Since(began)
		done <- err
	}()
	failed, err := runLoadAcross(ctx, []*server{s}, clients, func(n int) []byte {
		if len(done) > 0 {
			return nil
		}
		sent.Add(1)
		return of(n)
	})
	err = errors.Join(err, <-done)
	return float64(sent.Load()-failed) / took.Seconds(), err
}
