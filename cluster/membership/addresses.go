package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// This file finds the addresses of peers. A peer is identified by its id, which its certificate
// proves. An address is only a place to look for the peer, and a wrong address does no harm.
//
// So all known addresses count: from the log, from the peer's own announcements, from this peer's
// configuration, and from the time when this peer formed or joined. They are tried in parallel,
// each a little later than the likelier one before it. Names are resolved at each dial.
//
// A peer whose address differs from the one in the log announces its address to all peers that it
// can find (HandleAdmit). Those peers can then find it too. So all peers may move at the same time when
// their lists of each other are right. A peer with an unknown address is found as long as it finds
// one other peer.
//
// A voter that moved also changes its address in the log, for peers that start or join later. It
// asks the leader, which dials the new address and then hands leadership to the voter. This is
// needed because a leader changes only its own address. For the address of a peer that it
// replicates to, the library has a data race (startStopReplication and replicateTo, v1.8.0). A
// learner cannot lead, and keeps announcing itself instead.

// addressBook has the addresses of peers that this process has learned.
type addressBook struct {
	mu                  sync.Mutex // guards the fields below
	announcedByPeerID   map[string]string
	lastWorkingByPeerID map[string]string // address at which the peer was found last
}

// recordAnnouncedAddress records the address that the member id has announced.
func (ms *Manager) recordAnnouncedAddress(id, address string) {
	if address == "" || id == ms.cfg.ID || validateAddress(address) != nil || !ms.IsMember(id) {
		return
	}
	p := &ms.addressBook
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.announcedByPeerID == nil {
		p.announcedByPeerID = map[string]string{}
	}
	p.announcedByPeerID[id] = address
}

// RecordAddress records the address at which the peer id was found.
func (ms *Manager) RecordAddress(id, address string) {
	p := &ms.addressBook
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lastWorkingByPeerID == nil {
		p.lastWorkingByPeerID = map[string]string{}
	}
	p.lastWorkingByPeerID[id] = address
}

// Addresses returns the addresses to try for the peer id, the likeliest first.
func (ms *Manager) Addresses(id string) (list []string) {
	add := func(address string) {
		if address != "" && !slices.Contains(list, address) {
			list = append(list, address)
		}
	}
	ms.addressBook.mu.Lock()
	worked, announced := ms.addressBook.lastWorkingByPeerID[id], ms.addressBook.announcedByPeerID[id]
	ms.addressBook.mu.Unlock()
	if s, ok := findServer(ms.log.Configuration(), id); ok {
		add(string(s.Address))
	}
	add(announced)
	if s, ok := findServer(ms.effectiveMembers(), id); ok {
		add(string(s.Address))
	}
	for _, configured := range [][]Peer{ms.cfg.JoinPeers, ms.cfg.InitialVoters} {
		for _, p := range configured {
			if p.ID == id {
				add(p.Address)
			}
		}
	}
	m := ms.dataDirMarker.Load()
	for _, known := range [][]*peerpb.Member{m.GetPeers(), m.GetSuperseded()} {
		for _, p := range known {
			if p.GetId() == id {
				add(p.GetAddress())
			}
		}
	}
	if i := slices.Index(list, worked); i > 0 {
		list = slices.Insert(slices.Delete(list, i, i+1), 0, worked)
	}
	return list
}

// checkPeerAtAddress returns nil when the peer id answers at the address, and belongs to this cluster.
func (ms *Manager) checkPeerAtAddress(ctx context.Context, id, address string) error {
	err := ms.mux.ProbeAddress(ctx, id, address)
	var dns *net.DNSError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &dns):
		return fmt.Errorf("%w: cannot resolve %s: %w", ErrAddressUnreachable, address, err)
	}
	return fmt.Errorf("%w: %s: %w", ErrAddressUnreachable, address, err)
}

// checkAddressChange checks a change of address. done reports that the member has this address already.
func checkAddressChange(c raft.Configuration, s raft.Server, address string) (alreadyApplied bool, err error) {
	if err := validateAddress(address); err != nil {
		return false, err
	}
	for _, other := range c.Servers {
		if other.ID != s.ID && string(other.Address) == address {
			return false, fmt.Errorf("%w: the member %s has the address %s already", ErrMemberExists, other.ID, address)
		}
	}
	return string(s.Address) == address, nil
}

// addressAnnouncement is the progress of announcing that this peer has moved. Only one goroutine uses it.
type addressAnnouncement struct {
	lastError string // reason why the leader did not accept the address
	retryAt   time.Time
	retry     backoff.ExponentialBackOff
}

func newAddressAnnouncement() *addressAnnouncement {
	return &addressAnnouncement{
		retry: backoff.ExponentialBackOff{
			InitialInterval: 250 * time.Millisecond,
			MaxInterval:     5 * time.Second,
			Multiplier:      2,
		},
	}
}

// announceAddress tells the other peers this peer's address when the log has another one.
func (ms *Manager) announceAddress(p *addressAnnouncement) {
	s, member := findServer(ms.log.Configuration(), ms.cfg.ID)
	if !member || ms.cfg.AdvertiseAddress == "" || string(s.Address) == ms.cfg.AdvertiseAddress ||
		ms.log.LeaderTerm() == 0 && time.Now().Before(p.retryAt) {
		return
	}
	ctx, cancel := context.WithTimeout(ms.ctx, ms.cfg.RequestTimeout)
	defer cancel()
	defer func() { p.retryAt = time.Now().Add(p.retry.NextBackOff()) }()
	req := &peerpb.AdmitRequest{Id: ms.cfg.ID, Scope: ms.ClusterScope(), Address: ms.cfg.AdvertiseAddress}
	for _, id := range ms.knownPeerIDs() {
		_, _ = ms.requestAdmission(ctx, id, req)
	}
	err := ms.UpdateAddress(ctx, ms.cfg.ID, ms.cfg.AdvertiseAddress)
	if err == nil {
		return // the address is changed, or soon will be; otherwise announceAddress is called again
	}
	if why := err.Error(); why != p.lastError && ms.ctx.Err() == nil {
		p.lastError = why
		ms.cfg.Logger.Warn("failed to update this peer's address in the cluster configuration; retrying",
			"has", string(s.Address), "now", ms.cfg.AdvertiseAddress, "error", err)
	}
}

// knownPeerIDs returns the ids of the other members, and then those of the peers that the settings name.
func (ms *Manager) knownPeerIDs() []string {
	return ms.otherIDs(slices.Concat(ms.effectiveMembers().Servers, ms.withoutFormerMembers(ms.cfg.JoinPeers),
		ms.withoutFormerMembers(ms.cfg.InitialVoters)))
}

// otherIDs returns the ids of the servers, each once, without this peer's own.
func (ms *Manager) otherIDs(servers []raft.Server) (ids []string) {
	for _, s := range servers {
		if id := string(s.ID); id != ms.cfg.ID && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}
