package cluster

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// queryPeer sends the peer id a short query. ctx must have a deadline.
func (n *Node) queryPeer(ctx context.Context, id string, kind readindex.QueryKind) (readindex.Response, error) {
	cluster, incarnation, ok := n.members.Identity()
	if !ok {
		return readindex.Response{}, ErrNotReady
	}
	return n.mux.Query(ctx, id, readindex.Query{
		Kind:         kind,
		ClusterID:    cluster,
		Incarnation:  incarnation,
		AppliedIndex: n.AppliedIndex(),
	})
}

// handleQuery answers a short query of another peer.
func (n *Node) handleQuery(from string, q readindex.Query) readindex.Response {
	cluster, incarnation, ok := n.members.Identity()
	r := n.raft.Load()
	switch {
	case !ok || q.ClusterID != cluster || q.Incarnation != incarnation || !n.members.IsMember(from):
		return readindex.Response{Rejection: readindex.ForeignCluster}
	case r == nil || n.ctx.Err() != nil || n.members.IsRemoved():
		return readindex.Response{Rejection: readindex.NotReady}
	case q.Kind == readindex.QueryTerm:
		return readindex.Response{Term: r.CurrentTerm(), AppliedIndex: n.AppliedIndex(), LastIndex: r.LastIndex()}
	case q.Kind != readindex.QueryReadIndex:
		return readindex.Response{Rejection: readindex.NotReady}
	case !n.isLeader():
		return readindex.Response{Rejection: readindex.NotLeader}
	}
	index, err := n.readIndex.quorumChecks.joinNextBatch(n.ctx)
	switch {
	case errors.Is(err, ErrNoLeader):
		return readindex.Response{Rejection: readindex.NotLeader}
	case errors.Is(err, errNoMajority):
		return readindex.Response{Rejection: readindex.NoMajority}
	case err != nil:
		return readindex.Response{Rejection: readindex.NotReady}
	}
	if q.AppliedIndex < index {
		n.readIndex.broadcastCommitIndex(index)
	}
	return readindex.Response{ReadIndex: index}
}
