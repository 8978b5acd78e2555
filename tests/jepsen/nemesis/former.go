package nemesis

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// formerMemberNemeses has the attack by the identity of a removed peer. It is not combined with other faults,
// because a peer that is cut off cannot know of the removal.
func formerMemberNemeses() []Nemesis {
	return []Nemesis{{
		Name: "former-member", Faults: 1, Inject: attackAsFormerMember,
		About: "the learner is removed; its identity speaks Raft while the leader restarts, and plants a roster in a " +
			"Keeper",
	}}
}

// attackAsFormerMember has these steps:
//
//  1. The attacker takes the learner's identity, and opens Raft's connections to all voters.
//  2. An operator removes the learner, and replaces the root key.
//  3. A Keeper restarts, and the attacker writes to it before the leader does.
//  4. The leader restarts, so that no voter has a leader for a moment. The attacker keeps calling.
func attackAsFormerMember(ctx context.Context, t *Target) (Fault, error) {
	if t.Peers() == t.Voters {
		return Fault{}, errors.New("there is no learner")
	}
	learner, which := t.Peers()-1, t.Random.IntN(t.Keepers())
	a, err := newFormerMember(ctx, t, harness.PeerName(learner))
	if err != nil {
		return Fault{}, err
	}
	harm := Fault{
		Description: "removed, and hostile: " + a.id, Excused: t.peers(), Check: a.violations,
		Undo: func(ctx context.Context) error {
			a.close()
			// Only a restart takes the planted share out of the Keeper.
			return errors.Join(killAll(t.Keeper(which)), startAll(t.Keeper(which)), t.Revive(),
				t.restoreMembership(ctx),
				t.awaitKeepers(ctx))
		},
	}
	rekey := types.RekeyRequest{ID: newID(t)}
	for _, step := range []func() error{
		a.connect,
		func() error { return killAll(t.Peer(learner)) },
		func() error { return a.remove(ctx) },
		func() error { return t.Operator.Rekey(ctx, rekey) },
		func() error { return a.plantRoster(ctx, which) },
		func() error { return t.awaitKeepers(ctx) },
	} {
		if err := harness.Poll(ctx, step); err != nil {
			return harm, err
		}
	}
	leader, err := t.Leader(ctx)
	if err != nil {
		return harm, err
	}
	a.callVoters() // over the connections from before the removal
	a.calling.Go(a.runCalls)
	return harm, errors.Join(killAll(t.Peer(leader)), startAll(t.Peer(leader)))
}

// formerMember is an attacker with the identity of a peer. It implements raft.StreamLayer.
type formerMember struct {
	t         *Target
	id        string
	source    *identity.SVIDSource
	cluster   seal.ClusterRef
	transport *raft.NetworkTransport
	done      chan struct{} // closed with the transport
	calling   sync.WaitGroup

	mu           sync.Mutex // guards heard
	lastResponse error      // the last answer that a voter gave after the removal
}

func newFormerMember(ctx context.Context, t *Target, id string) (*formerMember, error) {
	a := &formerMember{t: t, id: id, done: make(chan struct{})}
	status, err := t.Operator.Status(ctx)
	if err != nil {
		return nil, err
	}
	a.cluster.Incarnation = status.Incarnation
	if _, err := hex.Decode(a.cluster.ID[:], []byte(status.ClusterID)); err != nil {
		return nil, err
	}
	if a.source, err = t.Source(ctx, "/spike/nexus/"+id); err != nil {
		return nil, err
	}
	a.transport = raft.NewNetworkTransport(a, 1, 5*time.Second, io.Discard)
	return a, nil
}

func (a *formerMember) close() {
	_ = a.transport.Close()
	a.calling.Wait()
	a.transport.CloseStreams()
	_ = a.source.Close()
}

func (a *formerMember) Addr() net.Addr { return &net.TCPAddr{} }
func (a *formerMember) Close() error   { close(a.done); return nil }

func (a *formerMember) Accept() (net.Conn, error) {
	<-a.done
	return nil, net.ErrClosed
}

// Dial connects to the voter with the given id, and sends the hello of cluster/internal/mux.
func (a *formerMember) Dial(to raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	config := a.source.ClientTLSConfig(func(spiffeid.ID) error { return nil }, "spike-raft/1")
	address := a.t.PeerListen(slices.Index(peerNames(a.t.peers()), string(to)))
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: timeout}, "tcp", address, config)
	if err != nil {
		return nil, err
	}
	hello := binary.BigEndian.AppendUint64(append([]byte("SPKR\x01"), a.cluster.ID[:]...), a.cluster.Incarnation)
	hello = append(append(append(append(hello, byte(len(a.id))), a.id...), byte(len(to))), to...)
	var code [1]byte
	_ = conn.SetDeadline(time.Now().Add(timeout))
	if _, err = conn.Write(hello); err == nil {
		_, err = io.ReadFull(conn, code[:])
	}
	if err != nil || code[0] != 0 {
		return nil, errors.Join(fmt.Errorf("%s refuses the hello with code %d", to, code[0]), err, conn.Close())
	}
	return conn, nil
}

// pingVoter returns nil if Raft at voter i answers. The message has term 0, and changes nothing.
func (a *formerMember) pingVoter(i int) error {
	to := harness.PeerName(i)
	req := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(a.id)},
	}
	return a.transport.AppendEntries(raft.ServerID(to), raft.ServerAddress(to), req, new(raft.AppendEntriesResponse))
}

// connect leaves an open connection to each voter in the transport's pool.
func (a *formerMember) connect() (err error) {
	for i := range a.t.Voters {
		err = errors.Join(err, a.pingVoter(i))
	}
	return err
}

// remove removes the attacker's peer. It returns nil once every voter has that in its log.
func (a *formerMember) remove(ctx context.Context) error {
	_ = a.t.Operator.RemoveMember(ctx, a.id) // a repetition finds no such member
	for i := range a.t.Voters {
		voter, done, err := a.t.Client(ctx, harness.SuperuserPath, i)
		if err != nil {
			return err
		}
		status, err := voter.Status(ctx)
		done()
		if err != nil || len(status.Peers) == a.t.Peers() {
			return errors.Join(fmt.Errorf("%s may not know of the removal", harness.PeerName(i)), err)
		}
	}
	return nil
}

// plantRoster restarts Keeper i, and gives it a share whose roster no member can overtake. It fails when the
// leader came first.
func (a *formerMember) plantRoster(ctx context.Context, i int) error {
	k, err := a.t.keeperClient(i, a.source, 1<<30) // a much higher incarnation would be that of a rehearsal
	if err != nil {
		return err
	}
	defer k.Close()
	if err := errors.Join(killAll(a.t.Keeper(i)), startAll(a.t.Keeper(i))); err != nil {
		return err
	}
	if err := harness.Poll(ctx, func() error { _, err := k.ListShares(ctx); return err }); err != nil {
		return err
	}
	return k.PlaceShare(ctx, seal.ShareRef{Cluster: a.cluster, Set: plantedSet, ShareIndex: 1},
		bytes.Repeat([]byte{1}, 32))
}

var plantedSet = [16]byte([]byte("a planted set id"))

func (a *formerMember) runCalls() {
	for {
		select {
		case <-a.done:
			return
		case <-time.After(50 * time.Millisecond):
			a.callVoters()
		}
	}
}

func (a *formerMember) callVoters() {
	for i := range a.t.Voters {
		if a.pingVoter(i) == nil {
			a.mu.Lock()
			a.lastResponse = fmt.Errorf("%s answers Raft's messages of the removed %s", harness.PeerName(i), a.id)
			a.mu.Unlock()
		}
	}
}

// violations returns what the attacker got: an answer of Raft, or a real share.
func (a *formerMember) violations(ctx context.Context) error {
	a.mu.Lock()
	got := a.lastResponse
	a.mu.Unlock()
	for i := range a.t.Keepers() {
		k, err := a.t.keeperClient(i, a.source, 1)
		if err != nil {
			return err
		}
		slots, _ := k.ListShares(ctx)
		for _, slot := range slots {
			if _, err := k.FetchShare(ctx, slot); err == nil && slot.Set != plantedSet {
				got = errors.Join(got, fmt.Errorf("%s gives its share to the removed %s", k.Name(), a.id))
			}
		}
		k.Close()
	}
	return got
}
