package store

import (
	"context"
	"crypto/hmac"
	"encoding/base64"
	"encoding/binary"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// Consistency says how recent the state must be for a read.
type Consistency uint8

// The values of Consistency.
const (
	// Linearizable: the state includes everything acknowledged by any peer before the request.
	Linearizable Consistency = iota
	// AtLeastIndexToken: the data and the policies are at least as new as Request.IndexToken. The read asks no
	// other peer. It is refused unless the setting index_reads is on. A negative answer (denied,
	// not found) is linearizable nevertheless.
	AtLeastIndexToken
)

// A token is the base64url of: format (1 byte), cluster id (16), incarnation (8), Raft index
// (8), and a MAC over these fields (32). It needs no term: within one incarnation, a committed
// index always means the same entry.
const (
	indexTokenFormat   = 1
	indexTokenBodySize = 1 + 16 + 8 + 8
	indexTokenSize     = indexTokenBodySize + 32
)

// indexWaitTimeout is the longest wait for this peer to reach the index of a token.
const indexWaitTimeout = 2 * time.Second

// IndexToken returns a token for an answer at this index, or for the newest read state if index is
// 0. It returns "" while this peer has no keys.
func (s *Store) IndexToken(index uint64) string {
	p := s.currentReadState.Load()
	if p == nil {
		return ""
	}
	if index == 0 {
		index = p.view.Index()
	}
	id, incarnation := s.clusterIdentity(p)
	b := make([]byte, 0, indexTokenSize)
	b = append(append(b, indexTokenFormat), id...)
	b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, incarnation), index)
	if len(b) != indexTokenBodySize {
		return ""
	}
	mac, err := s.indexTokenMAC(b)
	if err != nil {
		return ""
	}
	return base64.RawURLEncoding.EncodeToString(append(b, mac...))
}

// clusterIdentity returns the id and the incarnation that valid tokens carry. The loss of a majority
// may lose entries that tokens refer to, so the recovered cluster has a new incarnation. The
// replicated state does not know it; Config.Incarnation does.
func (s *Store) clusterIdentity(p *readState) (id []byte, incarnation uint64) {
	id, incarnation = p.view.ClusterIdentity()
	if s.cfg.Incarnation != nil {
		incarnation = s.cfg.Incarnation()
	}
	return id, incarnation
}

func (s *Store) indexTokenMAC(body []byte) ([]byte, error) {
	return s.cfg.Crypter.Fingerprint([]byte("index token"), body)
}

// parseIndexToken returns the index of a token that this cluster made in its current incarnation.
func (s *Store) parseIndexToken(p *readState, token string) (index uint64, err error) {
	if len(token) != base64.RawURLEncoding.EncodedLen(indexTokenSize) {
		return 0, foreignIndexTokenError()
	}
	b, err := base64.RawURLEncoding.Strict().DecodeString(token)
	if err != nil || len(b) != indexTokenSize { // the decoder skips line breaks
		return 0, foreignIndexTokenError()
	}
	mac, err := s.indexTokenMAC(b[:indexTokenBodySize])
	if err != nil {
		return 0, err
	}
	id, incarnation := s.clusterIdentity(p)
	if !hmac.Equal(mac, b[indexTokenBodySize:]) || b[0] != indexTokenFormat || string(b[1:17]) != string(id) ||
		binary.BigEndian.Uint64(b[17:]) != incarnation {
		return 0, foreignIndexTokenError()
	}
	return binary.BigEndian.Uint64(b[25:]), nil
}

func foreignIndexTokenError() error {
	return secret.Errorf(secret.CodeForeignIndexToken,
		"the index token is from another cluster, or from before a recovery; read again without it")
}

// stateForRead returns the read state from which to answer r. fresh reports whether it follows a
// read-index round, so that negative answers may rest on it.
func (s *Store) stateForRead(ctx context.Context, r Request) (p *readState, fresh bool, err error) {
	// The caller chooses the level, so an old view must not decide whether its session has ended.
	if r.Consistency != AtLeastIndexToken || r.Caller.Session != nil {
		p, err = s.linearizableState(ctx)
		return p, true, err
	}
	if p, err = s.localState(); err != nil {
		return nil, false, err
	}
	index, err := s.parseIndexToken(p, r.IndexToken)
	if err != nil {
		return nil, false, err
	}
	if p, err = s.waitForIndex(ctx, index); err != nil {
		return nil, false, err
	}
	if p.view.Settings().IndexReads {
		return p, false, nil
	}
	// The setting may have changed: this peer may be behind.
	if p, err = s.linearizableState(ctx); err != nil {
		return nil, false, err
	}
	if !p.view.Settings().IndexReads {
		e := secret.Invalid("Spike-Consistency",
			"this cluster does not allow reads at the consistency level index; its setting index_reads is off")
		e.Reason = "index_reads_off"
		return nil, false, e
	}
	return p, true, nil
}

// waitForIndex waits until this peer has published the index.
func (s *Store) waitForIndex(ctx context.Context, index uint64) (*readState, error) {
	ctx, cancel := context.WithTimeout(ctx, indexWaitTimeout)
	defer cancel()
	for {
		if p, err := s.localState(); err != nil || p.view.Index() >= index {
			return p, err
		}
		moved := s.stateChanged.channel()
		if p, err := s.localState(); err != nil || p.view.Index() >= index {
			return p, err
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return nil, secret.Errorf(secret.CodeUnavailable,
				"this peer has not caught up with the index token; retry, or use another peer")
		}
	}
}

// broadcaster wakes any number of waiters at once.
type broadcaster struct {
	mu sync.Mutex
	ch chan struct{} // closed by the next fire; nil without waiters
}

func (g *broadcaster) channel() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ch == nil {
		g.ch = make(chan struct{})
	}
	return g.ch
}

func (g *broadcaster) broadcast() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ch != nil {
		close(g.ch)
		g.ch = nil
	}
}
