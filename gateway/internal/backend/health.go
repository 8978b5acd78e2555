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
	HealthGood        Health = iota
	HealthSlow               // answers late, or asks for fewer requests
	HealthCorrupting         // has returned wrong bytes, or lost a copy
	HealthFull               // has no room
	HealthClockSkewed        // its clock and the gateway's differ
	HealthForbidden          // refuses the credentials
	HealthDown               // does not answer, or fails
)

func (h Health) String() string {
	return [...]string{"good", "slow", "lying", "full", "skewed", "forbidden", "down"}[h]
}

// corruptionPenaltyDuration is how long a corrupt copy counts. A check cannot end it, because a store may corrupt only
// some blobs.
const corruptionPenaltyDuration = 10 * time.Minute

type healthTracker struct {
	mu               sync.Mutex    // guards the next fields
	lastProblem      Health        // last finding other than corruption; only CheckHealth makes it HealthGood again
	lastCorruption   time.Time     // time of the last corrupt copy
	firstByteLatency time.Duration // moving average of the time to the first byte
}

// Health returns the health of the store.
func (s *Client) Health() Health {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	if s.health.lastProblem == HealthGood && time.Since(s.health.lastCorruption) < corruptionPenaltyDuration {
		return HealthCorrupting
	}
	return s.health.lastProblem
}

// ReportHealth records a finding.
func (s *Client) ReportHealth(h Health) {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	if h == HealthCorrupting {
		s.health.lastProblem, s.health.lastCorruption = HealthGood, time.Now() // at least it answers
		return
	}
	s.health.lastProblem = h
}

// FirstByteLatency returns the usual time from a request to the first byte of its response.
func (s *Client) FirstByteLatency() time.Duration {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	return s.health.firstByteLatency
}

func (s *Client) observeLatency(begin time.Time) {
	s.health.mu.Lock()
	defer s.health.mu.Unlock()
	s.health.firstByteLatency += (time.Since(begin) - s.health.firstByteLatency) / 4
}

// recordFailure records a failure and returns it. A request that the caller has canceled says nothing.
func (s *Client) recordFailure(ctx context.Context, err error) error {
	if err != nil && !errors.Is(ctx.Err(), context.Canceled) {
		s.ReportHealth(healthFromError(err))
	}
	return err
}

func healthFromError(err error) Health {
	switch code, status := s3ErrorCode(err), httpStatusOf(err); {
	case errors.Is(err, ErrCorruptCopy):
		return HealthCorrupting
	case code == "RequestTimeTooSkewed":
		return HealthClockSkewed
	case status == http.StatusInsufficientStorage || strings.Contains(code, "Quota"):
		return HealthFull
	case status == http.StatusForbidden || status == http.StatusUnauthorized:
		return HealthForbidden
	case code == "SlowDown" || status == http.StatusTooManyRequests:
		return HealthSlow
	}
	return HealthDown
}

func s3ErrorCode(err error) string {
	if refusal, ok := errors.AsType[smithy.APIError](err); ok {
		return refusal.ErrorCode()
	}
	return ""
}

func httpStatusOf(err error) int {
	if response, ok := errors.AsType[*smithyhttp.ResponseError](err); ok {
		return response.HTTPStatusCode()
	}
	return 0
}
