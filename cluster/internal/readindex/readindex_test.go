package readindex

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var someQuestion = Query{
	Kind:         QueryReadIndex,
	ClusterID:    [16]byte([]byte("0123456789abcdef")),
	Incarnation:  3,
	AppliedIndex: 1 << 40,
}

func TestWireFormatMatchesGolden(t *testing.T) {
	q, a := someQuestion.encode(), Response{ForeignCluster, 1, 2, 3, 1 << 63}.encode()
	testkit.CheckGolden(t, "question", q[:])
	testkit.CheckGolden(t, "answer", a[:])
}

func FuzzFrames(f *testing.F) {
	q, a := someQuestion.encode(), Response{NoMajority, 1, 2, 3, 4}.encode()
	f.Add(q[:], a[:])
	f.Fuzz(func(t *testing.T, question, answer []byte) {
		if len(question) == querySize {
			if b := [querySize]byte(question); decodeQuery(b).encode() != b {
				t.Errorf("question %x changed", question)
			}
		}
		if len(answer) == responseSize {
			if b := [responseSize]byte(answer); decodeResponse(b).encode() != b {
				t.Errorf("answer %x changed", answer)
			}
		}
	})
}

// peer answers queries over pipes.
type peer struct {
	answer func(Query) Response
	down   atomic.Bool
	dials  atomic.Int64
	wg     sync.WaitGroup

	mu    sync.Mutex
	conns []net.Conn
}

func (p *peer) dial(context.Context, string) (net.Conn, error) {
	p.dials.Add(1)
	if p.down.Load() {
		return nil, errors.New("it is down")
	}
	c, s := net.Pipe()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns = append(p.conns, s)
	p.wg.Go(func() { Serve(s, p.answer) })
	return c, nil
}

// restart closes all connections at the side of the peer.
func (p *peer) restart() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.conns {
		_ = c.Close()
	}
	p.conns = nil
}

// caller returns an Client of one peer, and a query to it.
func asker(t *testing.T, p *peer) func(time.Duration, Query) (Response, error) {
	a := NewClient(p.dial)
	t.Cleanup(func() { a.Close(); p.restart(); p.wg.Wait() })
	return func(within time.Duration, q Query) (Response, error) {
		ctx, cancel := context.WithTimeout(context.Background(), within)
		defer cancel()
		return a.Query(ctx, "n1", q)
	}
}

// Each answer belongs to its query, although queries run at the same time, some end before
// their answer, and the peer restarts.
func TestResponsesMatchTheirQueries(t *testing.T) {
	t.Parallel()
	p := &peer{answer: func(q Query) Response {
		if q.AppliedIndex%7 == 0 {
			time.Sleep(2 * time.Millisecond) // longer than some wait
		}
		return Response{ReadIndex: q.AppliedIndex + 1}
	}}
	question := asker(t, p)
	var wait sync.WaitGroup
	var good atomic.Int64
	for worker := range 8 {
		wait.Go(func() {
			for i := range 200 {
				applied := uint64(worker*1000 + i)
				within := time.Minute
				if i%3 == 0 {
					within = time.Millisecond
				}
				if a, err := question(within, Query{Kind: QueryReadIndex, AppliedIndex: applied}); err == nil {
					good.Add(1)
					if a.ReadIndex != applied+1 {
						t.Errorf("the answer to %d is %d", applied, a.ReadIndex)
					}
				}
				if worker == 0 && i%50 == 0 {
					p.restart()
				}
			}
		})
	}
	wait.Wait()
	if good.Load() < 800 {
		t.Errorf("only %d of 1600 questions were answered", good.Load())
	}
}

func TestRejectionsAreErrors(t *testing.T) {
	t.Parallel()
	question := asker(t, &peer{answer: func(Query) Response { return Response{Rejection: NotLeader} }})
	if _, err := question(time.Minute, someQuestion); !errors.Is(err, NotLeader) {
		t.Error(err)
	}
}

// A peer that restarts is asked again at once. One that is down costs its askers no time, and few
// dials. When it is back, it is asked again.
func TestClientReconnectsAfterPeerRestart(t *testing.T) {
	t.Parallel()
	p := &peer{answer: func(Query) Response { return Response{ReadIndex: 1} }}
	question := asker(t, p)
	for range 3 {
		if _, err := question(time.Minute, someQuestion); err != nil {
			t.Fatal(err)
		}
		p.restart()
	}
	p.down.Store(true)
	before := p.dials.Load()
	for range 100 {
		if _, err := question(time.Minute, someQuestion); err == nil {
			t.Fatal("a peer that is down has answered")
		}
	}
	if n := p.dials.Load() - before; n == 100 {
		t.Errorf("%d dials for 100 questions", n)
	}
	p.down.Store(false)
	testkit.Eventually(t, "it answers again", func() bool {
		_, err := question(time.Minute, someQuestion)
		return err == nil
	})
}

// A dial that fails, while another one succeeds, ends a query with an answer or with an error.
func TestOneOfTwoDialsFails(t *testing.T) {
	t.Parallel()
	for range 300 {
		p := &peer{answer: func(q Query) Response { return Response{ReadIndex: 1} }}
		both := make(chan struct{})
		var dials atomic.Int64
		a := NewClient(func(ctx context.Context, id string) (net.Conn, error) {
			if dials.Add(1) == 2 {
				close(both)
				return nil, errors.New("it is down")
			}
			<-both
			return p.dial(ctx, id)
		})
		var wait sync.WaitGroup
		for range 4 {
			wait.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				defer cancel()
				if answer, err := a.Query(ctx, "n1", someQuestion); err == nil && answer.ReadIndex != 1 {
					t.Errorf("the answer is %+v", answer)
				}
			})
		}
		wait.Wait()
		a.Close()
		p.restart()
		p.wg.Wait()
	}
}

// A query that ends before its answer does not cost the connection. On a link with long round trips, each
// query would otherwise need a new one, and none would get an answer.
func TestLateResponsesKeepTheConnection(t *testing.T) {
	t.Parallel()
	const late, times = 1, 20
	ended := make(chan struct{})
	defer close(ended)
	p := &peer{answer: func(q Query) Response {
		if q.AppliedIndex == late {
			<-ended
		}
		return Response{ReadIndex: q.AppliedIndex}
	}}
	question := asker(t, p)
	for i := range uint64(times) {
		if a, err := question(5*time.Millisecond, Query{Kind: QueryReadIndex, AppliedIndex: late}); err == nil {
			t.Fatalf("the late answer is %+v", a)
		}
		select {
		case ended <- struct{}{}:
		case <-time.After(10 * time.Millisecond): // the query ended before it had a connection
		}
		if a, err := question(time.Minute, Query{Kind: QueryReadIndex, AppliedIndex: 10 + i}); err != nil ||
			a.ReadIndex != 10+i {
			t.Fatal(a, err)
		}
	}
	if n := p.dials.Load(); n > times/2 {
		t.Errorf("%d connections for %d late answers", n, times)
	}
}
