package cluster

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/cluster/internal/ask"
)

// ask asks the peer id a short question. ctx must have a deadline.
func (n *Node) ask(ctx context.Context, id string, kind ask.Kind) (ask.Answer, error) {
	cluster, incarnation, ok := n.members.Identity()
	if !ok {
		return ask.Answer{}, ErrNotReady
	}
	return n.port.Question(ctx, id, ask.Question{Kind: kind, Cluster: cluster, Incarnation: incarnation, Applied: n.Applied()})
}

// answerQuestion answers a short question of another peer.
func (n *Node) answerQuestion(from string, q ask.Question) ask.Answer {
	cluster, incarnation, ok := n.members.Identity()
	r := n.raft.Load()
	switch {
	case !ok || q.Cluster != cluster || q.Incarnation != incarnation || !n.members.IsMember(from):
		return ask.Answer{Refusal: ask.Foreign}
	case r == nil || n.ctx.Err() != nil || n.members.Removed():
		return ask.Answer{Refusal: ask.NotReady}
	case q.Kind == ask.Term:
		return ask.Answer{Term: r.CurrentTerm(), Applied: n.Applied(), Last: r.LastIndex()}
	case q.Kind != ask.Index:
		return ask.Answer{Refusal: ask.NotReady}
	case !n.leads():
		return ask.Answer{Refusal: ask.NotLeader}
	}
	index, err := n.reads.round.do(n.ctx)
	switch {
	case errors.Is(err, ErrNoLeader):
		return ask.Answer{Refusal: ask.NotLeader}
	case errors.Is(err, errNoMajority):
		return ask.Answer{Refusal: ask.NoMajority}
	case err != nil:
		return ask.Answer{Refusal: ask.NotReady}
	}
	if q.Applied < index {
		n.reads.push(index)
	}
	return ask.Answer{Index: index}
}
