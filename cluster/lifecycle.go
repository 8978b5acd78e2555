package cluster

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// lifecycle controls a peer from its start to its end. It has the peer's goroutines, and the reason why
// it ended. Safe for concurrent use.
type lifecycle struct {
	log  *slog.Logger
	stop func() // stops the peer; only the first call has an effect

	ctx    context.Context // ends when the peer begins to stop
	cancel context.CancelFunc
	wg     sync.WaitGroup // goroutines that must end before the peer has stopped
	done   chan struct{}  // closed when everything has stopped

	isRunning   atomic.Bool   // all parts have started
	raftHung    chan struct{} // closed by the watchdog when Raft may never end
	raftStopped chan struct{} // closed when Raft answers no requests any more

	failOnce, stopOnce sync.Once

	mu        sync.Mutex // guards the fields below
	isClosing bool       // no new goroutine may begin
	err       error      // reason why the peer stopped by itself
}

func newLifecycle(log *slog.Logger) *lifecycle {
	l := &lifecycle{
		log:         log,
		done:        make(chan struct{}),
		raftHung:    make(chan struct{}),
		raftStopped: make(chan struct{}),
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l
}

// tryAddGoroutine reports whether a new goroutine may start, and counts it in wg. The goroutine must call
// wg.Done when it ends. tryAddGoroutine returns false once the peer stops.
func (l *lifecycle) tryAddGoroutine() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isClosing {
		return false
	}
	l.wg.Add(1)
	return true
}

func (l *lifecycle) spawn(f func()) {
	l.wg.Add(1)
	go func() {
		defer l.wg.Done()
		f()
	}()
}

// fail stops the peer at once, because of an error after which it must not continue.
func (l *lifecycle) fail(err error) {
	l.failOnce.Do(func() {
		if l.ctx.Err() != nil {
			return // the peer is stopping already
		}
		l.mu.Lock()
		l.err = err
		l.mu.Unlock()
		l.log.Error("this peer is stopping because of a fatal error", "reason", err)
		if l.isRunning.Load() {
			go l.stop()
		} // otherwise run stops the peer, or Start fails
	})
}

// Done returns a channel that is closed when the peer has stopped, by Shutdown or by itself.
func (l *lifecycle) Done() <-chan struct{} { return l.done }

// Err returns the reason why the peer stopped by itself. It returns nil while the peer runs and
// after Shutdown.
func (l *lifecycle) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err
}

// Shutdown hands leadership over, if this peer leads, and then stops the peer. ctx bounds both the
// transfer and the wait for the end. The peer continues to stop after ctx has ended. Shutdown may
// be called more than once.
func (n *Node) Shutdown(ctx context.Context) error {
	if n.ctx.Err() == nil {
		if r := n.raft.Load(); r != nil && r.State() == raft.Leader {
			tctx, cancel := context.WithTimeout(ctx, 2*n.cfg.Timing.ElectionTimeout)
			if err := n.TransferLeadership(tctx, ""); err != nil && n.ctx.Err() == nil {
				n.log.Info("failed to transfer leadership before shutdown", "reason", err)
			}
			cancel()
		}
	}
	go n.stop()
	select {
	case <-n.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// stopComponents stops the parts of the peer in this order:
//
//  1. It refuses new work.
//  2. It waits for the requests in flight, because the Raft library forgets them when it shuts
//     down.
//  3. It stops Raft.
//  4. It closes the connections that Raft was using.
//  5. It closes the files.
func (n *Node) stopComponents() {
	n.stopOnce.Do(func() {
		n.cancel()
		n.mu.Lock()
		n.isClosing = true
		n.mu.Unlock()
		n.proposalQueue.close()
		n.pendingFutures.drain(2 * n.cfg.Timing.LeaderLeaseTimeout)
		ended := make(chan struct{})     // closed when Raft's goroutines have ended
		n.members.WaitForFormationStep() // the membership may be about to start Raft
		r := n.raft.Load()
		if r != nil {
			go func() {
				defer close(ended)
				n.leaderNotifier.deregister(r)
				_ = r.Shutdown().Error() // this also closes the transport
			}()
			select {
			case <-ended:
			case <-n.raftHung:
			}
		} else {
			close(ended)
		}
		close(n.raftStopped)
		_ = n.transport.Close()
		n.mux.Close()
		// No other peer hears this peer any more. Work that waits for a hung disk must not keep the
		// process from ending. The files stay locked until the process ends.
		finish := func() {
			<-ended
			n.wg.Wait()
			n.pendingFutures.wg.Wait()
			n.proposalQueue.failQueued()
			if n.Err() == nil {
				n.persistCommitIndex()
			}
			n.closeResources()
		}
		select {
		case <-n.raftHung:
			go finish()
		default:
			finish()
		}
		close(n.done)
	})
}

// closeResources closes everything that Start has opened so far.
func (n *Node) closeResources() {
	n.cancel()
	if n.transport != nil {
		_ = n.transport.Close()
	}
	if n.mux != nil {
		n.mux.Close()
	}
	if n.raftStores != nil {
		if err := n.raftStores.Close(); err != nil {
			n.log.Error("failed to close the Raft log", "error", err)
		}
	}
	if n.dataDirLock != nil {
		_ = n.dataDirLock.Close()
	}
}
