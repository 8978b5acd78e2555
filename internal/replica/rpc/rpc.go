// Package rpc sends calls from a service of one peer to the same service at another peer.
//
// It assumes a link that identifies the other peer by its certificate. It guarantees that a refusal
// arrives as the original *secret.Error. So the caller of the first peer gets the message of the
// second one.
package rpc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/spike-ha/spike-ha/secret"
)

// Transport sends and receives calls between peers.
type Transport interface {
	// Call sends one call to a peer, without retries. An error means that no answer came. Its code
	// is secret.CodeNotFound if there is no such member.
	Call(ctx context.Context, peerID, kind string, payload []byte) ([]byte, error)
	// Handle makes h answer the calls of a kind.
	Handle(kind string, h func(ctx context.Context, payload []byte) ([]byte, error))
}

// ToLeader is the address of the current leader.
const ToLeader = "@leader"

// ErrNoResponse means that no answer came. The peer may or may not have carried out the call.
var ErrNoResponse = errors.New("the peer does not respond")

// responseEnvelope is the answer to a call: an error, or a value.
type responseEnvelope[A any] struct {
	Code    secret.Code `json:"code,omitempty"`
	Subject string      `json:"subject,omitempty"`
	Message string      `json:"message,omitempty"`
	Reason  string      `json:"reason,omitempty"`
	Result  A           `json:"answer"`
}

// Call sends q to a peer, and returns the answer of the function that Handle registered there for
// kind.
func Call[Q, A any](ctx context.Context, transport Transport, peerID, kind string, request Q) (A, error) {
	var a responseEnvelope[A]
	payload, err := json.Marshal(request)
	if err != nil {
		return a.Result, err
	}
	defer clear(payload) // it may hold a share
	raw, err := transport.Call(ctx, peerID, kind, payload)
	if err != nil {
		return a.Result, fmt.Errorf("%w: %w", ErrNoResponse, err)
	}
	if err := json.Unmarshal(raw, &a); err != nil {
		return a.Result, fmt.Errorf("failed to decode the peer's response: %w", err)
	}
	if a.Code != "" {
		return a.Result, &secret.Error{Code: a.Code, Subject: a.Subject, Message: a.Message, Reason: a.Reason}
	}
	return a.Result, nil
}

// Handle makes do answer the calls of a kind.
func Handle[Q, A any](transport Transport, kind string, handler func(context.Context, Q) (A, error)) {
	transport.Handle(kind, func(ctx context.Context, payload []byte) ([]byte, error) {
		var q Q
		if err := json.Unmarshal(payload, &q); err != nil {
			return nil, errors.New("failed to decode the peer's request")
		}
		var a responseEnvelope[A]
		var err error
		if a.Result, err = handler(ctx, q); err != nil {
			var refused *secret.Error
			if !errors.As(err, &refused) {
				refused = &secret.Error{Code: secret.CodeUnavailable, Message: err.Error()}
			}
			a.Code, a.Subject, a.Message, a.Reason = refused.Code, refused.Subject, refused.Message, refused.Reason
		}
		return json.Marshal(a)
	})
}

// CallNoResult asks the peer id to carry out q. If the peer does not answer, the error is a conflict,
// which clients do not retry automatically. Its message ends with otherwise, which says what to do
// instead.
func CallNoResult[Q any](
	ctx context.Context, transport Transport, peerID, kind string, request Q, noResponseHint string,
) error {
	_, err := Call[Q, struct{}](ctx, transport, peerID, kind, request)
	if refused := (*secret.Error)(nil); errors.As(err, &refused) && refused.Subject == "" &&
		!errors.Is(err, ErrNoResponse) {
		refused.Subject = peerID
	}
	if errors.Is(err, ErrNoResponse) && secret.CodeOf(err) != secret.CodeNotFound {
		return &secret.Error{
			Code:    secret.CodeConflict,
			Subject: peerID,
			Reason:  "does_not_answer",
			Message: "the peer does not respond; " + noResponseHint,
			Cause:   err,
		}
	}
	return err
}
