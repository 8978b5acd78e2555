package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// stateMachineAdapter adapts the state machine to the interface of the cluster.
type stateMachineAdapter struct{ *fsm.Machine }

func (m stateMachineAdapter) Snapshot() (cluster.StateSnapshot, error) {
	return raftStateSnapshot{m.View()}, nil
}

type raftStateSnapshot struct{ view *fsm.View }

func (s raftStateSnapshot) Write(w io.Writer) error { return s.view.WriteSnapshot(w) }

// peerTLS authenticates the connections between peers. The id of a peer is the last segment of
// its SPIFFE id, /spike/nexus/<id>.
type peerTLS struct {
	identitySource *identity.SVIDSource
	trustDomains   []string
}

// openIdentity waits for the identity of the peer that cfg describes.
func openIdentity(
	ctx context.Context, cfg Config, failFast bool, timeout time.Duration, log *slog.Logger,
) (s peerTLS, err error) {
	domains, err := cfg.TrustDomains()
	if err != nil {
		return s, err
	}
	s.trustDomains = domains.Nexus
	s.identitySource, err = identity.Open(ctx, identity.Options{
		WorkloadAPISocket:  cfg.Identity.WorkloadAPISocket,
		FirstSVIDTimeout:   timeout,
		FailIfUnregistered: failFast,
		Logger:             log,
		IsOwnID: func(id spiffeid.ID) bool {
			name, err := s.peerName(id)
			return err == nil && name == cfg.ID
		},
	})
	if err != nil {
		err = fmt.Errorf(
			"failed to get the SVID of peer %q, whose SPIFFE id must be /spike/nexus/%s of trust domain %s: %w",
			cfg.ID, cfg.ID, strings.Join(s.trustDomains, " or "), err)
	}
	return s, err
}

func (s peerTLS) ServerTLS() *tls.Config {
	return identity.RequireTLS13(s.identitySource.ServerTLSConfig(func(id spiffeid.ID) error {
		_, err := s.peerName(id)
		return err
	}))
}

func (s peerTLS) ClientTLS(expectedPeerID string) *tls.Config {
	return identity.RequireTLS13(s.identitySource.ClientTLSConfig(func(id spiffeid.ID) error {
		name, err := s.peerName(id)
		if err == nil && name != expectedPeerID {
			err = fmt.Errorf("connected to peer %q, but expected %q", name, expectedPeerID)
		}
		return err
	}))
}

func (s peerTLS) Changed() <-chan struct{} { return s.identitySource.Changed() }

func (s peerTLS) PeerID(state tls.ConnectionState) (string, error) {
	id, err := identity.PeerID(state)
	if err != nil {
		return "", err
	}
	return s.peerName(id)
}

func (s peerTLS) peerName(id spiffeid.ID) (string, error) {
	for _, d := range s.trustDomains {
		if id.TrustDomain().Name() == d {
			if name, ok := strings.CutPrefix(id.Path(), "/spike/nexus/"); ok && name != "" &&
				!strings.Contains(name, "/") {
				return name, nil
			}
		}
	}
	return "", errors.New("the identity is not a Nexus peer (/spike/nexus/<id> in a configured trust domain)")
}

// clusterAdapter is the cluster in the form that the services need: a log, and calls to other
// peers. Its errors have the codes of package secret.
type clusterAdapter struct{ *cluster.Node }

func (r clusterAdapter) Propose(ctx context.Context, command []byte) ([]byte, error) {
	result, err := r.Node.Propose(ctx, command)
	return result.Data, translateClusterError(err)
}

func (r clusterAdapter) WaitRead(ctx context.Context) (uint64, error) {
	index, err := r.Node.WaitRead(ctx)
	if err != nil && secret.CodeOf(translateClusterError(err)) == secret.CodeOutcomeUnknown {
		err = fmt.Errorf("%w: %w", cluster.ErrNotReady, err) // a read has no unknown outcome
	}
	return index, translateClusterError(err)
}

func (r clusterAdapter) IsLeader() bool { return r.Status().State == cluster.StateLeader }

func (r clusterAdapter) Entries(after uint64, maxBytes int) ([]snapshot.LogEntry, uint64, error) {
	list, through, err := r.Node.Entries(after, maxBytes)
	if errors.Is(err, cluster.ErrCompacted) {
		err = snapshot.ErrCompacted
	}
	entries := make([]snapshot.LogEntry, len(list))
	for i, e := range list {
		entries[i] = snapshot.LogEntry{Index: e.Index, Term: e.Term, Data: e.Data}
	}
	return entries, through, err
}

func (r clusterAdapter) Call(ctx context.Context, peerID, kind string, payload []byte) ([]byte, error) {
	if peerID == rpc.ToLeader {
		peerID = cluster.Leader
	}
	answer, err := r.Node.Call(ctx, peerID, kind, payload)
	if errors.Is(err, cluster.ErrUnknownPeer) {
		return nil, translateMemberError(peerID, err)
	}
	return answer, translateClusterError(err)
}

func (r clusterAdapter) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) {
	r.Node.Handle(kind, func(ctx context.Context, _ string, payload []byte) ([]byte, error) { return h(ctx, payload) })
}

func translateClusterError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, cluster.ErrUnknownOutcome):
		return &secret.Error{
			Code:    secret.CodeOutcomeUnknown,
			Message: "the outcome is unknown: the change may or may not have been made; read before writing again",
			Cause:   err,
		}
	case errors.Is(err, cluster.ErrMessageTooLarge):
		return &secret.Error{
			Code:    secret.CodeTooLarge,
			Message: "the write exceeds the maximum size of a Raft log entry",
			Cause:   err,
		}
	case errors.Is(err, cluster.ErrOverloaded):
		return &secret.Error{
			Code:    secret.CodeOverloaded,
			Message: "the cluster is overloaded; try again later",
			Cause:   err,
		}
	case errors.Is(err, cluster.ErrNoLeader), errors.Is(err, context.DeadlineExceeded),
		errors.Is(err, context.Canceled):
		return &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "the cluster has no leader that this peer can reach; try again",
			Cause:   err,
		}
	}
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Message: "this peer cannot serve requests now; retry, or use another peer",
		Cause:   err,
	}
}
