package rpc_test

import (
	"context"
	"errors"
	"reflect"
	"testing"

	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/secret"
)

// fakeTransport connects one peer to itself. While err is set, it answers no call.
type fakeTransport struct {
	handlers map[string]func(context.Context, []byte) ([]byte, error)
	err      error
}

func (l *fakeTransport) Call(ctx context.Context, _, kind string, payload []byte) ([]byte, error) {
	if l.err != nil {
		return nil, l.err
	}
	return l.handlers[kind](ctx, payload)
}

func (l *fakeTransport) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) {
	l.handlers[kind] = h
}

func TestCall(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	l := &fakeTransport{handlers: map[string]func(context.Context, []byte) ([]byte, error){}}
	refusal := &secret.Error{
		Code:    secret.CodeConflict,
		Subject: "keys",
		Message: "they are the last",
		Reason:  "last_keys",
	}
	rpc.Handle(l, "double", func(_ context.Context, n int) (int, error) {
		switch n {
		case 0:
			return 0, refusal
		case 1:
			return 0, errors.New("a disk that is full")
		}
		return 2 * n, nil
	})
	if got, err := rpc.Call[int, int](ctx, l, "n2", "double", 21); got != 42 || err != nil {
		t.Error(got, err)
	}
	var e *secret.Error
	if _, err := rpc.Call[int, int](ctx, l, "n2", "double", 0); !errors.As(err, &e) || !reflect.DeepEqual(e, refusal) {
		t.Errorf("a refusal came as %#v", err)
	}
	if _, err := rpc.Call[int, int](ctx, l, "n2", "double", 1); secret.CodeOf(err) != secret.CodeUnavailable ||
		errors.Is(err, rpc.ErrNoResponse) {
		t.Errorf("a failure came as %v", err)
	}
	l.err = &secret.Error{Code: secret.CodeUnavailable, Message: "cut off"}
	if _, err := rpc.Call[int, int](ctx, l, "n2", "double", 2); !errors.Is(err, rpc.ErrNoResponse) ||
		secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("no answer came as %v", err)
	}
	if err := rpc.CallNoResult(ctx, l, "n2", "double", 2, "pull the plug"); secret.CodeOf(err) != secret.CodeConflict {
		t.Errorf("an order without an answer came as %v", err)
	}
	l.err = &secret.Error{Code: secret.CodeNotFound, Message: "there is no such member"}
	if err := rpc.CallNoResult(ctx, l, "n2", "double", 2, ""); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("an order to a stranger came as %v", err)
	}
}
