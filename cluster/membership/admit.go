package membership

import (
	"context"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// HandleAdmit answers whether a peer is a member, and whether it votes. A member may ask on behalf of
// another peer.
func (ms *Manager) HandleAdmit(ctx context.Context, req *peerpb.AdmitRequest) (*peerpb.AdmitResponse, error) {
	from, err := mux.CallerID(ctx)
	if err != nil {
		return nil, err
	}
	id, inc, formed := ms.Identity()
	resp := &peerpb.AdmitResponse{
		ClusterId:   id[:],
		Incarnation: inc,
		Succeeds:    replacedIncarnation(ms.dataDirMarker.Load()),
	}
	ms.handlePeerIncarnation(from, req.GetScope())
	if !formed || !ms.isRaftRunning.Load() || ms.ctx.Err() != nil || ms.wasRemoved.Load() {
		return &peerpb.AdmitResponse{}, nil
	}
	if from != req.GetId() && !ms.IsMember(from) {
		resp.Verdict = peerpb.AdmitResponse_VERDICT_WRONG_ID
		return resp, nil
	}
	if sc := req.GetScope(); sc != nil && !ms.IsOwnCluster(sc) {
		resp.Verdict = peerpb.AdmitResponse_VERDICT_FOREIGN
		return resp, nil
	}
	ms.recordAnnouncedAddress(req.GetId(), req.GetAddress())
	if ms.log.LeaderTerm() == 0 {
		leader := ms.log.LeaderID()
		// A query is forwarded only once.
		if leader == "" || leader == from || ms.IsMember(from) && from != req.GetId() {
			return &peerpb.AdmitResponse{}, nil
		}
		resp, err := ms.requestAdmission(ctx, leader, req)
		if err != nil {
			return &peerpb.AdmitResponse{}, nil
		}
		return resp, nil
	}
	if err := ms.log.ConfirmLeadership(ctx); err != nil {
		return &peerpb.AdmitResponse{}, nil
	}
	uses := uint32(0)
	if ms.cfg.FormatLevels != nil {
		_, uses = ms.cfg.FormatLevels()
	}
	tooOld := req.GetLevel() != 0 && req.GetLevel() < uses
	if !tooOld {
		ms.autoAddLearner(ctx, req)
	}
	resp.Position = ms.log.LastPosition().toProto() // before the configuration, which is then not older
	conf := ms.log.Configuration()
	resp.Members = membersToProto(conf)
	server, member := findServer(conf, req.GetId())
	switch {
	case !member:
		resp.Verdict, resp.Members, resp.Position = peerpb.AdmitResponse_VERDICT_NO_MEMBER, nil, nil
	case tooOld:
		resp.Verdict, resp.Level = peerpb.AdmitResponse_VERDICT_LEVEL, uses
	case server.Suffrage == raft.Voter:
		resp.Verdict = peerpb.AdmitResponse_VERDICT_VOTER
	default:
		// Answer only when the configuration is committed. A demotion that is not committed may be
		// lost. The peer is a voter then, and a voter must not start without its data.
		if _, committed, err := ms.log.ConfigurationIndex(); err != nil || !committed {
			return &peerpb.AdmitResponse{}, nil
		}
		resp.Verdict = peerpb.AdmitResponse_VERDICT_LEARNER
	}
	return resp, nil
}

// RequireMember refuses the calls of peers that are not members. Two calls are open to all peers:
// Admit, and the inspection step of HandleForm. A peer that forms a cluster may meet a peer that has
// formed one.
func (ms *Manager) RequireMember(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	form, isForm := req.(*peerpb.FormRequest)
	inspects := isForm && form.GetStep() == peerpb.FormRequest_STEP_INSPECT
	if info.FullMethod != peerpb.Peer_Admit_FullMethodName && !inspects {
		from, err := mux.CallerID(ctx)
		if err != nil {
			return nil, err
		}
		if !ms.IsMember(from) {
			return nil, status.Errorf(codes.PermissionDenied, "%s is not a member of this cluster", from)
		}
	}
	return next(ctx, req)
}
