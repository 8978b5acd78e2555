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

// handlerRegistry holds the functions that answer calls of other peers. Safe for concurrent use.
type handlerRegistry struct {
	mu     sync.RWMutex // guards of
	byKind map[string]CallHandler
}

// Handle sets the handler for calls of a kind. It replaces the previous one.
func (n *Node) Handle(kind string, h CallHandler) {
	n.callHandlers.mu.Lock()
	defer n.callHandlers.mu.Unlock()
	if n.callHandlers.byKind == nil {
		n.callHandlers.byKind = make(map[string]CallHandler)
	}
	n.callHandlers.byKind[kind] = h
}

func (h *handlerRegistry) get(kind string) CallHandler {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.byKind[kind]
}

// Call sends payload to the peer to, or to Leader, and returns the answer. Each may have at most 4
// MiB. Call does not retry. A peer may call itself, without the network. ctx bounds the call
// (Timing.RequestTimeout when it has no deadline), and the handler receives it.
//
// Errors: *RemoteError when the handler returned an error, ErrNoHandler, ErrUnknownPeer,
// ErrNoLeader, ErrMessageTooLarge, ErrForeignData, ErrStopped. ErrNotReady means that nothing was sent.
// ErrUnknownOutcome means that no answer came back.
func (n *Node) Call(ctx context.Context, peerID, kind string, payload []byte) ([]byte, error) {
	ctx, cancel := n.withDefaultTimeout(ctx)
	defer cancel()
	if len(payload) > maxCallBytes || len(kind) > maxCallKindLen {
		return nil, fmt.Errorf("%w: the payload of a call between peers must be at most %d bytes",
			ErrMessageTooLarge, maxCallBytes)
	}
	if n.ctx.Err() != nil {
		return nil, ErrStopped
	}
	if peerID == Leader {
		if peerID = n.leaderID(); peerID == "" {
			return nil, n.noLeaderError()
		}
	}
	req := &peerpb.CallRequest{Kind: kind, Payload: payload, Scope: n.members.ClusterScope()}
	var resp *peerpb.CallResponse
	if peerID == n.cfg.ID {
		resp = n.handleCall(ctx, peerID, req)
	} else {
		conn, err := n.mux.BulkConn(ctx, peerID)
		if err != nil {
			return nil, fmt.Errorf("%w: failed to send the RPC %q to peer %s: %w", ErrNotReady, kind, peerID, err)
		}
		if resp, err = peerpb.NewPeerClient(conn).Call(ctx, req); err != nil {
			return nil, fmt.Errorf("%w: the RPC %q to peer %s failed: %w", ErrUnknownOutcome, kind, peerID, err)
		}
	}
	switch resp.GetStatus() {
	case peerpb.CallResponse_STATUS_OK:
		return resp.GetPayload(), nil
	case peerpb.CallResponse_STATUS_UNKNOWN_KIND:
		return nil, fmt.Errorf("peer %s cannot serve the RPC %q: %w", peerID, kind, ErrNoHandler)
	case peerpb.CallResponse_STATUS_TOO_LARGE:
		return nil, fmt.Errorf("the response of peer %s to the RPC %q is %w", peerID, kind, ErrMessageTooLarge)
	case peerpb.CallResponse_STATUS_FOREIGN:
		return nil, fmt.Errorf("peer %s rejected the RPC %q: %w", peerID, kind, ErrForeignData)
	default:
		return nil, &RemoteError{Peer: peerID, Kind: kind, Message: resp.GetError()}
	}
}

func (s peerService) Call(ctx context.Context, req *peerpb.CallRequest) (*peerpb.CallResponse, error) {
	from, err := mux.CallerID(ctx)
	if err != nil {
		return nil, err
	}
	return s.node.handleCall(ctx, from, req), nil
}

func (n *Node) handleCall(ctx context.Context, from string, req *peerpb.CallRequest) *peerpb.CallResponse {
	if _, _, formed := n.Identity(); formed && req.GetScope() != nil && !n.members.IsOwnCluster(req.GetScope()) {
		return &peerpb.CallResponse{Status: peerpb.CallResponse_STATUS_FOREIGN}
	}
	h := n.callHandlers.get(req.GetKind())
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
