package cluster

import (
	"context"
	"fmt"
	"sync"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// Leader, as the target of Call, means the current leader. No peer can have this id.
const Leader = "@leader"

// handlers holds the functions that answer calls of other peers. Safe for concurrent use.
type handlers struct {
	mu sync.RWMutex // guards of
	of map[string]Handler
}

// Handle sets the handler for calls of a kind. It replaces the previous one.
func (n *Node) Handle(kind string, h Handler) {
	n.calls.mu.Lock()
	defer n.calls.mu.Unlock()
	if n.calls.of == nil {
		n.calls.of = make(map[string]Handler)
	}
	n.calls.of[kind] = h
}

func (h *handlers) get(kind string) Handler {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.of[kind]
}

// Call sends payload to the peer to, or to Leader, and returns the answer. Each may have at most 4
// MiB. Call does not retry. A peer may call itself, without the network. ctx bounds the call
// (Timing.Patience when it has no deadline), and the handler receives it.
//
// Errors: *RemoteError when the handler returned an error, ErrNoHandler, ErrUnknownPeer,
// ErrNoLeader, ErrTooLarge, ErrForeignData, ErrStopped. ErrNotReady means that nothing was sent.
// ErrUnknownOutcome means that no answer came back.
func (n *Node) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	ctx, cancel := n.patient(ctx)
	defer cancel()
	if len(payload) > maxCallBytes || len(kind) > maxKind {
		return nil, fmt.Errorf("%w: a call carries at most %d bytes", ErrTooLarge, maxCallBytes)
	}
	if n.ctx.Err() != nil {
		return nil, ErrStopped
	}
	if to == Leader {
		if to = n.leader(); to == "" {
			return nil, n.whyNoLeader()
		}
	}
	req := &peerpb.CallRequest{Kind: kind, Payload: payload, Scope: n.members.Scope()}
	var resp *peerpb.CallResponse
	if to == n.cfg.ID {
		resp = n.answer(ctx, to, req)
	} else {
		conn, err := n.port.Ready(ctx, to)
		if err != nil {
			return nil, fmt.Errorf("%w: call %q of peer %s: %w", ErrNotReady, kind, to, err)
		}
		if resp, err = peerpb.NewPeerClient(conn).Call(ctx, req); err != nil {
			return nil, fmt.Errorf("%w: call %q of peer %s: %w", ErrUnknownOutcome, kind, to, err)
		}
	}
	switch resp.GetStatus() {
	case peerpb.CallResponse_STATUS_OK:
		return resp.GetPayload(), nil
	case peerpb.CallResponse_STATUS_UNKNOWN_KIND:
		return nil, fmt.Errorf("peer %s, call %q: %w", to, kind, ErrNoHandler)
	case peerpb.CallResponse_STATUS_TOO_LARGE:
		return nil, fmt.Errorf("peer %s, call %q: the answer is %w", to, kind, ErrTooLarge)
	case peerpb.CallResponse_STATUS_FOREIGN:
		return nil, fmt.Errorf("peer %s, call %q: %w", to, kind, ErrForeignData)
	default:
		return nil, &RemoteError{Peer: to, Kind: kind, Message: resp.GetError()}
	}
}

func (s service) Call(ctx context.Context, req *peerpb.CallRequest) (*peerpb.CallResponse, error) {
	from, err := mux.Caller(ctx)
	if err != nil {
		return nil, err
	}
	return s.n.answer(ctx, from, req), nil
}

func (n *Node) answer(ctx context.Context, from string, req *peerpb.CallRequest) *peerpb.CallResponse {
	if _, _, formed := n.Identity(); formed && req.GetScope() != nil && !n.members.Ours(req.GetScope()) {
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_FOREIGN}
	}
	h := n.calls.get(req.GetKind())
	if h == nil {
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_UNKNOWN_KIND}
	}
	if len(req.GetPayload()) > maxCallBytes {
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_TOO_LARGE}
	}
	out, err := h(ctx, from, req.GetPayload())
	switch {
	case err != nil:
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_FAILED, Error: err.Error()}
	case len(out) > maxCallBytes:
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_TOO_LARGE}
	}
	return &peerpb.CallResponse{Payload: out}
}
