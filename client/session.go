package client

import (
	"encoding/base64"
	"encoding/binary"
	"sync"
)

// session keeps the token that a Client needs for reads of level index. The token must be as
// new as all responses to the Client. All methods are safe for concurrent use.
//
// A peer that has lost its keys answers without a token. No token held so far covers that
// answer. So the session drops its token, and ignores the tokens of attempts that began before.
// Until a new token arrives, reads are linearizable.
type session struct {
	mu         sync.Mutex // guards the fields below
	indexToken string     // token with the highest index; "": none
	index      uint64
	resetCount int // number of responses without a token
}

// token returns the token for a read, or "". since must be given to update after the attempt.
func (s *session) token() (text string, resetCount int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.indexToken, s.resetCount
}

// update takes the token of a response. since is the value that token returned before the
// attempt.
func (s *session) update(text string, resetCount int) {
	b, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || len(b) < 33 {
		s.reset()
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if index := binary.BigEndian.Uint64(b[25:]); resetCount == s.resetCount && (s.indexToken == "" || index > s.index) {
		s.indexToken, s.index = text, index
	}
}

// reset drops the token.
func (s *session) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.indexToken, s.resetCount = "", s.resetCount+1
}
