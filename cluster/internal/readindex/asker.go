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
	// maxIdle is the largest number of connections to a peer that wait for questions.
	maxIdle = 4
	// maxDials is how many connections to a peer are made at once.
	maxDials = 2
	// redialPause is the pause after a failed dial. Questions in it fail at once.
	redialPause = 50 * time.Millisecond
	// grace is how long after the end of its question an answer may still arrive. Then the connection
	// is used again. On a link with long round trips, a new one would take longer than a question has.
	grace = 5 * time.Second
)

// Asker asks other peers. It dials in the background, so that a question with little time left does
// not end the dial. Safe for concurrent use.
type Asker struct {
	dial func(ctx context.Context, id string) (net.Conn, error)
	life context.Context
	end  context.CancelFunc
	wg   sync.WaitGroup

	mu    sync.Mutex // guards the fields below, and the calls of wg.Add
	lines map[string]*line
}

// line has the connections to one peer.
type line struct {
	idle chan net.Conn

	mu    sync.Mutex // guards the fields below
	dials int
	next  *failure  // of the next dial that fails
	err   error     // of the last dial
	until time.Time // no dial before that time
}

// failure is a dial that failed. Its error is set before the channel is closed.
type failure struct {
	done chan struct{}
	err  error
}

func newFailure() *failure { return &failure{done: make(chan struct{})} }

// NewAsker returns an Asker. Its dials must end soon after their context.
func NewAsker(dial func(ctx context.Context, id string) (net.Conn, error)) *Asker {
	a := &Asker{dial: dial, lines: make(map[string]*line)}
	a.life, a.end = context.WithCancel(context.Background())
	return a
}

// Ask asks the peer id. An answer that is a refusal is returned as an error, too. The question ends
// at the deadline of ctx. A cancelled ctx ends it only while it waits for a connection.
func (a *Asker) Ask(ctx context.Context, id string, q Question) (Answer, error) {
	deadline, _ := ctx.Deadline()
	var err error
	// Kept connections may have ended in the meantime. Asking twice does no harm.
	for range maxIdle + 1 {
		var c net.Conn
		l := a.line(id)
		if c, err = a.connection(ctx, id, l); err != nil {
			return Answer{}, err
		}
		var answer Answer
		if answer, err = exchange(c, deadline, q); err == nil {
			l.keep(c)
			if answer.Refusal != None {
				err = answer.Refusal
			}
			return answer, err
		}
		var late *lateError
		if errors.As(err, &late) {
			a.drainAnswer(c, l, late.missing)
			break
		}
		_ = c.Close()
		if errors.Is(err, os.ErrDeadlineExceeded) || a.life.Err() != nil {
			break
		}
	}
	return Answer{}, err
}

// drainAnswer reads the rest of an answer after its caller has left, and keeps the connection.
func (a *Asker) drainAnswer(c net.Conn, l *line, missing int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.life.Err() != nil {
		_ = c.Close()
		return
	}
	a.wg.Go(func() {
		_ = c.SetDeadline(time.Now().Add(grace))
		stop := context.AfterFunc(a.life, func() { _ = c.Close() })
		_, err := io.CopyN(io.Discard, c, int64(missing))
		if stop() && err == nil {
			l.keep(c)
			return
		}
		_ = c.Close()
	})
}

func (a *Asker) line(id string) *line {
	a.mu.Lock()
	defer a.mu.Unlock()
	l := a.lines[id]
	if l == nil {
		l = &line{idle: make(chan net.Conn, maxIdle), next: newFailure()}
		a.lines[id] = l
	}
	return l
}

// connection returns a connection that carries no question.
func (a *Asker) connection(ctx context.Context, id string, l *line) (net.Conn, error) {
	select {
	case c := <-l.idle:
		return c, nil
	default:
	}
	failed, err := a.startDial(id, l)
	if err != nil {
		return nil, err
	}
	select {
	case c := <-l.idle:
		return c, nil
	case <-failed.done:
		return nil, failed.err
	case <-ctx.Done():
		return nil, fmt.Errorf("no connection to peer %s yet: %w", id, context.Cause(ctx))
	}
}

// startDial begins to dial, unless enough dials are under way. It returns the next failure of one of
// them.
func (a *Asker) startDial(id string, l *line) (next *failure, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err != nil && time.Now().Before(l.until) {
		return nil, l.err
	}
	if l.dials == maxDials {
		return l.next, nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.life.Err() != nil {
		return nil, net.ErrClosed
	}
	l.dials++
	a.wg.Go(func() {
		c, err := a.dial(a.life, id)
		l.mu.Lock()
		defer l.mu.Unlock()
		l.dials--
		l.err = err
		if err == nil {
			l.keep(c)
			return
		}
		l.until = time.Now().Add(redialPause)
		l.next.err = err
		close(l.next.done)
		l.next = newFailure()
	})
	return l.next, nil
}

// keep puts a connection aside for the next question.
func (l *line) keep(c net.Conn) {
	select {
	case l.idle <- c:
	default:
		_ = c.Close()
	}
}

// Close ends all dials, and closes the connections that carry no question. Questions under way end with their
// deadline, or when their connections close.
func (a *Asker) Close() {
	a.mu.Lock()
	a.end()
	a.mu.Unlock()
	a.wg.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, l := range a.lines {
		for len(l.idle) > 0 {
			_ = (<-l.idle).Close()
		}
	}
}
