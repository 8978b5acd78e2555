package readindex

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

const (
	// maxIdleConnsPerPeer is the largest number of connections to a peer that wait for queries.
	maxIdleConnsPerPeer = 4
	// maxConcurrentDialsPerPeer is how many connections to a peer are made at once.
	maxConcurrentDialsPerPeer = 2
	// redialDelay is the pause after a failed dial. Queries in it fail at once.
	redialDelay = 50 * time.Millisecond
	// lateResponseGrace is how long after the end of its query an answer may still arrive. Then the connection
	// is used again. On a link with long round trips, a new one would take longer than a query has.
	lateResponseGrace = 5 * time.Second
)

// Client asks other peers. It dials in the background, so that a query with little time left does
// not end the dial. Safe for concurrent use.
type Client struct {
	dial   func(ctx context.Context, id string) (net.Conn, error)
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu           sync.Mutex // guards the fields below, and the calls of wg.Add
	poolByPeerID map[string]*connPool
}

// connPool has the connections to one peer.
type connPool struct {
	idleConns chan net.Conn

	mu              sync.Mutex // guards the fields below
	dialsInFlight   int
	nextDialFailure *dialFailure // of the next dial that fails
	lastDialErr     error        // of the last dial
	redialAt        time.Time    // no dial before that time
}

// dialFailure is a dial that failed. Its error is set before the channel is closed.
type dialFailure struct {
	done chan struct{}
	err  error
}

func newDialFailure() *dialFailure { return &dialFailure{done: make(chan struct{})} }

// NewClient returns an Client. Its dials must end soon after their context.
func NewClient(dial func(ctx context.Context, id string) (net.Conn, error)) *Client {
	a := &Client{dial: dial, poolByPeerID: make(map[string]*connPool)}
	a.ctx, a.cancel = context.WithCancel(context.Background())
	return a
}

// Query asks the peer id. An answer that is a refusal is returned as an error, too. The query ends
// at the deadline of ctx. A canceled ctx ends it only while it waits for a connection.
func (a *Client) Query(ctx context.Context, id string, q Query) (Response, error) {
	deadline, _ := ctx.Deadline()
	var err error
	// Kept connections may have ended in the meantime. Asking twice does no harm.
	for range maxIdleConnsPerPeer + 1 {
		var c net.Conn
		l := a.poolFor(id)
		if c, err = a.getConn(ctx, id, l); err != nil {
			return Response{}, err
		}
		var answer Response
		if answer, err = roundTrip(c, deadline, q); err == nil {
			l.put(c)
			if answer.Rejection != NotRejected {
				err = answer.Rejection
			}
			return answer, err
		}
		var late *lateResponseError
		if errors.As(err, &late) {
			a.drainResponse(c, l, late.missingBytes)
			break
		}
		_ = c.Close()
		if errors.Is(err, os.ErrDeadlineExceeded) || a.ctx.Err() != nil {
			break
		}
	}
	return Response{}, err
}

// drainResponse reads the rest of an answer after its caller has left, and keeps the connection.
func (a *Client) drainResponse(c net.Conn, pool *connPool, missingBytes int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ctx.Err() != nil {
		_ = c.Close()
		return
	}
	a.wg.Go(func() {
		_ = c.SetDeadline(time.Now().Add(lateResponseGrace))
		stop := context.AfterFunc(a.ctx, func() { _ = c.Close() })
		_, err := io.CopyN(io.Discard, c, int64(missingBytes))
		if stop() && err == nil {
			pool.put(c)
			return
		}
		_ = c.Close()
	})
}

func (a *Client) poolFor(peerID string) *connPool {
	a.mu.Lock()
	defer a.mu.Unlock()
	l := a.poolByPeerID[peerID]
	if l == nil {
		l = &connPool{idleConns: make(chan net.Conn, maxIdleConnsPerPeer), nextDialFailure: newDialFailure()}
		a.poolByPeerID[peerID] = l
	}
	return l
}

// getConn returns a connection that carries no query.
func (a *Client) getConn(ctx context.Context, id string, pool *connPool) (net.Conn, error) {
	select {
	case c := <-pool.idleConns:
		return c, nil
	default:
	}
	failed, err := a.startDial(id, pool)
	if err != nil {
		return nil, err
	}
	select {
	case c := <-pool.idleConns:
		return c, nil
	case <-failed.done:
		return nil, failed.err
	case <-ctx.Done():
		return nil, fmt.Errorf("no connection to peer %s yet for read-index queries: %w", id, context.Cause(ctx))
	}
}

// startDial begins to dial, unless enough dials are under way. It returns the next failure of one of
// them.
func (a *Client) startDial(id string, pool *connPool) (nextFailure *dialFailure, err error) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	if pool.lastDialErr != nil && time.Now().Before(pool.redialAt) {
		return nil, pool.lastDialErr
	}
	if pool.dialsInFlight == maxConcurrentDialsPerPeer {
		return pool.nextDialFailure, nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ctx.Err() != nil {
		return nil, net.ErrClosed
	}
	pool.dialsInFlight++
	a.wg.Go(func() {
		c, err := a.dial(a.ctx, id)
		pool.mu.Lock()
		defer pool.mu.Unlock()
		pool.dialsInFlight--
		pool.lastDialErr = err
		if err == nil {
			pool.put(c)
			return
		}
		pool.redialAt = time.Now().Add(redialDelay)
		pool.nextDialFailure.err = err
		close(pool.nextDialFailure.done)
		pool.nextDialFailure = newDialFailure()
	})
	return pool.nextDialFailure, nil
}

// put puts a connection aside for the next query.
func (l *connPool) put(c net.Conn) {
	select {
	case l.idleConns <- c:
	default:
		_ = c.Close()
	}
}

// Close ends all dials, and closes the connections that carry no query. Queries under way end with their
// deadline, or when their connections close.
func (a *Client) Close() {
	a.mu.Lock()
	a.cancel()
	a.mu.Unlock()
	a.wg.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, l := range a.poolByPeerID {
		for len(l.idleConns) > 0 {
			_ = (<-l.idleConns).Close()
		}
	}
}
