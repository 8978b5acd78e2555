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
	// AtIndex: the data and the policies are at least as new as Request.Token. The read asks no
	// other peer. It is refused unless the setting index_reads is on. A negative answer (denied,
	// not found) is linearizable nevertheless.
	AtIndex
)

// A token is the base64url of: format (1 byte), cluster id (16), incarnation (8), Raft index
// (8), and a MAC over these fields (32). It needs no term: within one incarnation, a committed
// index always means the same entry.
const (
	tokenFormat = 1
	tokenBody   = 1 + 16 + 8 + 8
	tokenSize   = tokenBody + 32
)

// indexWait is the longest wait for this peer to reach the index of a token.
const indexWait = 2 * time.Second

// Token returns a token for an answer at this index, or for the newest publication if index is
// 0. It returns "" while this peer has no keys.
func (s *Store) Token(index uint64) string {
	p := s.public.Load()
	if p == nil {
		return ""
	}
	if index == 0 {
		index = p.view.Index()
	}
	id, incarnation := s.cluster(p)
	b := make([]byte, 0, tokenSize)
	b = append(append(b, tokenFormat), id...)
	b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, incarnation), index)
	if len(b) != tokenBody {
		return ""
	}
	mac, err := s.tokenMAC(b)
	if err != nil {
		return ""
	}
	return base64.RawURLEncoding.EncodeToString(append(b, mac...))
}

// cluster returns the id and the incarnation that valid tokens carry. The loss of a majority
// may lose entries that tokens refer to, so the recovered cluster has a new incarnation. The
// replicated state does not know it; Config.Incarnation does.
func (s *Store) cluster(p *published) (id []byte, incarnation uint64) {
	id, incarnation = p.view.Cluster()
	if s.cfg.Incarnation != nil {
		incarnation = s.cfg.Incarnation()
	}
	return id, incarnation
}

func (s *Store) tokenMAC(body []byte) ([]byte, error) {
	return s.cfg.Keys.Fingerprint([]byte("index token"), body)
}

// openToken returns the index of a token that this cluster made in its current incarnation.
func (s *Store) openToken(p *published, token string) (index uint64, err error) {
	if len(token) != base64.RawURLEncoding.EncodedLen(tokenSize) {
		return 0, errToken()
	}
	b, err := base64.RawURLEncoding.Strict().DecodeString(token)
	if err != nil || len(b) != tokenSize { // the decoder skips line breaks
		return 0, errToken()
	}
	mac, err := s.tokenMAC(b[:tokenBody])
	if err != nil {
		return 0, err
	}
	id, incarnation := s.cluster(p)
	if !hmac.Equal(mac, b[tokenBody:]) || b[0] != tokenFormat || string(b[1:17]) != string(id) ||
		binary.BigEndian.Uint64(b[17:]) != incarnation {
		return 0, errToken()
	}
	return binary.BigEndian.Uint64(b[25:]), nil
}

func errToken() error {
	return secret.Errorf(secret.CodeForeignToken, "the index token is not one of this cluster as it is now; drop it and read without")
}

// view returns the publication from which to answer r. fresh reports whether it follows a
// read-index round, so that negative answers may rest on it.
func (s *Store) view(ctx context.Context, r Request) (p *published, fresh bool, err error) {
	if r.Consistency != AtIndex {
		p, err = s.fresh(ctx)
		return p, true, err
	}
	if p, err = s.current(); err != nil {
		return nil, false, err
	}
	index, err := s.openToken(p, r.Token)
	if err != nil {
		return nil, false, err
	}
	if p, err = s.reach(ctx, index); err != nil {
		return nil, false, err
	}
	if p.view.Settings().IndexReads {
		return p, false, nil
	}
	// The setting may have changed: this peer may be behind.
	if p, err = s.fresh(ctx); err != nil {
		return nil, false, err
	}
	if !p.view.Settings().IndexReads {
		e := secret.Invalid("Spike-Consistency", "this cluster does not allow reads of level index; its setting index_reads is off")
		e.Reason = "index_reads_off"
		return nil, false, e
	}
	return p, true, nil
}

// reach waits until this peer has published the index.
func (s *Store) reach(ctx context.Context, index uint64) (*published, error) {
	ctx, cancel := context.WithTimeout(ctx, indexWait)
	defer cancel()
	for {
		if p, err := s.current(); err != nil || p.view.Index() >= index {
			return p, err
		}
		moved := s.moved.next()
		if p, err := s.current(); err != nil || p.view.Index() >= index {
			return p, err
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return nil, secret.Errorf(secret.CodeUnavailable, "this peer has not caught up with the index token; ask another one, or again")
		}
	}
}

// signal wakes any number of waiters at once.
type signal struct {
	mu sync.Mutex
	ch chan struct{} // closed by the next fire; nil without waiters
}

func (g *signal) next() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ch == nil {
		g.ch = make(chan struct{})
	}
	return g.ch
}

func (g *signal) fire() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ch != nil {
		close(g.ch)
		g.ch = nil
	}
}
