package mux

import (
	"context"
	"net"
	"time"

	"github.com/hashicorp/raft"
)

// RaftStreamLayer is the part of the port that the Raft library uses. The library's "addresses" are server
// ids, so it dials, pools and checks connections by the id of the peer. The port looks up the real
// address at each dial. Votes are also recorded by id, and stay valid when an address changes.
type RaftStreamLayer struct {
	*chanListener
	mux *Mux
}

// RaftStreamLayer returns the stream with which the library's transport accepts and dials.
func (p *Mux) RaftStreamLayer() RaftStreamLayer { return RaftStreamLayer{p.raftListener, p} }

// ServerAddr implements raft.ServerAddressProvider. It makes the library use ids as addresses.
func (s RaftStreamLayer) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

// Dial implements raft.StreamLayer.
func (s RaftStreamLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	if !s.mux.directory.IsRaftRunning() {
		return nil, ErrNotReady
	}
	// An unreachable peer must not delay a heartbeat for the whole RPC timeout.
	ctx, cancel := context.WithTimeout(s.mux.dialCtx, min(timeout, s.mux.DialTimeout))
	defer cancel()
	return asNetConn(s.mux.dial(ctx, string(address), alpnRaft))
}
