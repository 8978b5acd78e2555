package backend

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

// Health is what this gateway has lately seen of a store. Greater is worse. Health only decides the
// order in which stores are asked: a store in trouble is still asked if no other will do.
type Health int

// The kinds of health.
const (
	Good      Health = iota
	Slow             // answers late, or asks for fewer requests
	Lying            // has returned wrong bytes, or lost a copy
	Full             // has no room
	Skewed           // its clock and the gateway's differ
	Forbidden        // refuses the credentials
	Down             // does not answer, or fails
)

func (h Health) String() string {
	return [...]string{"good", "slow", "lying", "full", "skewed", "forbidden", "down"}[h]
}

// distrust is how long a lie counts. A check cannot end it, because a store may lie about some blobs.
const distrust = 10 * time.Minute

type health struct {
	mu      sync.Mutex    // guards the next fields
	trouble Health        // last finding other than a lie; only Check makes it Good again
	lied    time.Time     // time of the last lie
	delay   time.Duration // moving average of the time to the first byte
}

// Health returns the health of the store.
func (s *Store) Health() Health {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	if s.health.trouble == Good && time.Since(s.health.lied) < distrust {
		return Lying
	}
	return s.health.trouble
}

// Report records a finding.
func (s *Store) Report(h Health) {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	if h == Lying {
		s.health.trouble, s.health.lied = Good, time.Now() // at least it answers
		return
	}
	s.health.trouble = h
}

// Delay returns the usual time from a request to the first byte of its answer.
func (s *Store) Delay() time.Duration {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	return s.health.delay
}

func (s *Store) observe(begin time.Time) {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	s.health.delay += (time.Since(begin) - s.health.delay) / 4
}

// judge records a failure and returns it. A request that the caller has cancelled says nothing.
func (s *Store) judge(ctx context.Context, err error) error {
	if err != nil && !errors.Is(ctx.Err(), context.Canceled) {
		s.Report(diagnose(err))
	}
	return err
}

func diagnose(err error) Health {
	switch code, status := codeOf(err), statusOf(err); {
	case errors.Is(err, ErrDamaged):
		return Lying
	case code == "RequestTimeTooSkewed":
		return Skewed
	case status == http.StatusInsufficientStorage || strings.Contains(code, "Quota"):
		return Full
	case status == http.StatusForbidden || status == http.StatusUnauthorized:
		return Forbidden
	case code == "SlowDown" || status == http.StatusTooManyRequests:
		return Slow
	}
	return Down
}

func codeOf(err error) string {
	if refusal, ok := errors.AsType[smithy.APIError](err); ok {
		return refusal.ErrorCode()
	}
	return ""
}

func statusOf(err error) int {
	if answer, ok := errors.AsType[*smithyhttp.ResponseError](err); ok {
		return answer.HTTPStatusCode()
	}
	return 0
}
