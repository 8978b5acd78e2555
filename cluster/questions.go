package cluster

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// ask asks the peer id a short question. ctx must have a deadline.
func (n *Node) ask(ctx context.Context, id string, kind readindex.Kind) (readindex.Answer, error) {
	cluster, incarnation, ok := n.members.Identity()
	if !ok {
		return readindex.Answer{}, ErrNotReady
	}
	return n.port.Question(ctx, id, readindex.Question{Kind: kind, Cluster: cluster, Incarnation: incarnation, Applied: n.Applied()})
}

// answerQuestion answers a short question of another peer.
func (n *Node) answerQuestion(from string, q readindex.Question) readindex.Answer {
	cluster, incarnation, ok := n.members.Identity()
	r := n.raft.Load()
	switch {
	case !ok || q.Cluster != cluster || q.Incarnation != incarnation || !n.members.IsMember(from):
		return readindex.Answer{Refusal: readindex.Foreign}
	case r == nil || n.ctx.Err() != nil || n.members.Removed():
		return readindex.Answer{Refusal: readindex.NotReady}
	case q.Kind == readindex.Term:
		return readindex.Answer{Term: r.CurrentTerm(), Applied: n.Applied(), Last: r.LastIndex()}
	case q.Kind != readindex.Index:
		return readindex.Answer{Refusal: readindex.NotReady}
	case !n.leads():
		return readindex.Answer{Refusal: readindex.NotLeader}
	}
	index, err := n.reads.round.do(n.ctx)
	switch {
	case errors.Is(err, ErrNoLeader):
		return readindex.Answer{Refusal: readindex.NotLeader}
	case errors.Is(err, errNoMajority):
		return readindex.Answer{Refusal: readindex.NoMajority}
	case err != nil:
		return readindex.Answer{Refusal: readindex.NotReady}
	}
	if q.Applied < index {
		n.reads.push(index)
	}
	return readindex.Answer{Index: index}
}
