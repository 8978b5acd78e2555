package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/raftlogger"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// This file recovers a cluster that has permanently lost a majority of its voters. It turns one
// stopped peer into a cluster of its own. Other peers then join that cluster.
//
// The peer's whole log counts as committed, because no majority is left to ask. It becomes a
// snapshot with a configuration that has only this peer. Entries that only the lost peers had are
// lost too. Three measures keep them from coming back:
//
//   - The snapshot's index is recoveryLogIndexJump above every previous index. So no index ever means two
//     entries, even for clients and write ids that remember one.
//   - The cluster gets a higher incarnation, drawn at random. So two independent recoveries do not
//     get the same one. Peers of different incarnations exchange neither Raft's messages nor calls.
//   - The recovered peer keeps looking for the old members (runIncarnationCheck), and tells them about the
//     recovery. An old member may also learn it when it asks for a leader. It records that in its
//     marker, stops, and does not start again: see handlePeerIncarnation.
//
// The library's RecoverCluster is not used. It puts the snapshot at the last index. It also deletes
// the entries without a durable mark that a recovery has begun.

// recoveryLogIndexJump is larger than the number of entries that the lost peers can have committed beyond
// this peer's log.
const recoveryLogIndexJump = 1 << 32

// DataDirReport describes the content of a stopped peer's data directory. A running peer without a leader
// can also report on its data.
type DataDirReport struct {
	ID                      string
	ClusterID               [16]byte
	Incarnation             uint64
	LastTerm, LastIndex     uint64   // term and index of the last entry of the log
	Members                 []Member // members in the newest configuration, committed or not
	Recovering              bool     // a recovery has begun and has not finished
	SupersededByIncarnation uint64   // incarnation of the recovered cluster that stopped this peer; 0: none
}

// IsNewerThan reports whether r has entries that b lacks, by the rule of elections.
func (r DataDirReport) IsNewerThan(other DataDirReport) bool {
	return r.LastTerm > other.LastTerm || r.LastTerm == other.LastTerm && r.LastIndex > other.LastIndex
}

// RecoverOptions holds the parameters of Recover.
type RecoverOptions struct {
	Dir     string
	Address string // address at which other peers will reach this peer
	// OtherSurvivors holds the reports of the other survivors.
	OtherSurvivors []DataDirReport
	// StateMachine is an empty state machine. Recover feeds it the data, and then discards it.
	StateMachine raftfsm.StateMachine
	Logger       *slog.Logger // default: discard
	// Force permits a recovery although a report in OtherSurvivors is newer.
	Force bool
	// AllowSuperseded permits the recovery of a peer that an earlier recovery left behind. What was acknowledged
	// since then by the peer that was recovered by mistake is lost.
	AllowSuperseded bool
	// DryRun checks everything, and changes nothing.
	DryRun bool

	AfterStepHook func(string) error // called after each step, for tests that crash there
}

// InspectDataDir describes the data directory of a stopped peer. It checks the data as a start does.
// Like a start, it removes unfinished snapshots, and log entries that contradict the newest
// snapshot. Its errors are those of Start.
func InspectDataDir(ctx context.Context, dir string) (DataDirReport, error) {
	p, err := openOfflineDataDir(ctx, dir, nil)
	if err != nil {
		return DataDirReport{}, err
	}
	defer p.close()
	r, _, err := p.report()
	return r, err
}

// Recover turns the stopped peer in r.Dir into a cluster of its own, as described above. It returns
// the content of the directory before the recovery, and the new incarnation.
//
// After a crash at any step, call Recover again. The peer does not start until then. A further call
// after success changes nothing.
//
// Errors: ErrOtherPeerHasNewerData, ErrForeignData (a report of another cluster), ErrNothingToRecover,
// ErrIncarnationSuperseded and those of Start. Nothing was changed after these errors.
func Recover(ctx context.Context, r RecoverOptions) (reportBefore DataDirReport, incarnation uint64, err error) {
	if err := validateAddress(r.Address); err != nil {
		return reportBefore, 0, err
	}
	p, err := openOfflineDataDir(ctx, r.Dir, r.Logger)
	if err != nil {
		return reportBefore, 0, err
	}
	defer p.close()
	m := p.dataDirMarker
	reportBefore, conf, err := p.report()
	if err != nil {
		return reportBefore, 0, err
	}
	if reportBefore.SupersededByIncarnation > 0 && !r.AllowSuperseded {
		return reportBefore, 0, fmt.Errorf("%s: %w", r.Dir, ErrIncarnationSuperseded)
	}
	if len(reportBefore.Members) == 0 {
		return reportBefore, 0, fmt.Errorf("%s: %w: the peer was admitted, but has not received any data yet",
			r.Dir, ErrNothingToRecover)
	}
	if m.GetPhase() == peerpb.Phase_PHASE_STARTED && len(reportBefore.Members) == 1 &&
		reportBefore.Members[0] == (Member{reportBefore.ID, r.Address, true}) {
		return reportBefore, reportBefore.Incarnation, nil // recovered already
	}
	if err := r.checkOtherSurvivors(reportBefore); err != nil {
		return reportBefore, 0, err
	}
	plan := m.GetRecovery()
	if plan == nil {
		plan = &peerpb.Recovery{
			Incarnation: max(m.GetIncarnation(), m.GetSupersededBy()) + 1 + rand.Uint64N(1<<20),
			LastTerm:    reportBefore.LastTerm,
			LastIndex:   reportBefore.LastIndex,
			Index:       reportBefore.LastIndex + recoveryLogIndexJump,
		}
	}
	if r.DryRun {
		return reportBefore, plan.GetIncarnation(), nil
	}
	return reportBefore, plan.GetIncarnation(), p.applyRecovery(r, plan, reportBefore, conf)
}

// checkOtherSurvivors returns an error if another survivor must be recovered instead of the peer with the data before.
func (r RecoverOptions) checkOtherSurvivors(ownReport DataDirReport) error {
	for _, o := range r.OtherSurvivors {
		switch {
		case o.ID == ownReport.ID:
			return fmt.Errorf("%w: the list of other survivors contains %s itself", ErrInvalidChange, o.ID)
		case o.ClusterID != ownReport.ClusterID:
			return fmt.Errorf("%w: peer %s belongs to cluster %x, this data to %x",
				mux.ErrForeignData, o.ID, o.ClusterID, ownReport.ClusterID)
		case o.Incarnation > ownReport.Incarnation:
			return fmt.Errorf("%w: peer %s has incarnation %d, this data has %d",
				ErrIncarnationSuperseded, o.ID, o.Incarnation, ownReport.Incarnation)
		case o.Incarnation == ownReport.Incarnation && o.IsNewerThan(ownReport) && !r.Force:
			return fmt.Errorf("%w: the log of %s has entry %d of term %d, but that of %s ends at %d of term %d",
				ErrOtherPeerHasNewerData,
				o.ID, o.LastIndex, o.LastTerm, ownReport.ID, ownReport.LastIndex, ownReport.LastTerm)
		}
	}
	return nil
}

// applyRecovery does the steps of plan. before and conf describe the data before the recovery.
func (p *offlineDataDir) applyRecovery(
	r RecoverOptions, plan *peerpb.Recovery, reportBefore DataDirReport, conf raft.Configuration,
) (err error) {
	m := proto.Clone(p.dataDirMarker).(*peerpb.Marker)
	m.Recovery = plan
	m.Recovery.Address = r.Address
	if m.GetPhase() != peerpb.Phase_PHASE_RECOVERING {
		// Members of an earlier recovery that have not come back yet stay in the list.
		for _, s := range conf.Servers {
			if string(s.ID) != reportBefore.ID {
				m.Superseded = slices.DeleteFunc(m.Superseded, func(old *peerpb.Member) bool {
					return old.GetId() == string(s.ID)
				})
				m.Superseded = append(m.Superseded, &peerpb.Member{Id: string(s.ID), Address: string(s.Address)})
			}
		}
	}
	step := func(name string, do func() error) {
		if err == nil {
			err = do()
		}
		if err == nil && r.AfterStepHook != nil {
			err = r.AfterStepHook(name)
		}
		if err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
	}
	step("mark the start of the recovery", func() error {
		return p.saveDataDirMarker(m, peerpb.Phase_PHASE_RECOVERING)
	})
	step("write the recovery snapshot", func() error { return p.writeRecoverySnapshot(r, plan) })
	step("delete the old log", func() error {
		first, last, err := p.raftStores.Log.IndexRange()
		if err != nil || first == 0 {
			return err
		}
		return p.raftStores.Log.DeleteRange(first, last)
	})
	done := proto.Clone(m).(*peerpb.Marker)
	done.Incarnation, done.Joined, done.Recovery, done.Succeeds, done.Apart = plan.GetIncarnation(), false, nil,
		max(reportBefore.Incarnation, m.GetSupersededBy()), nil
	done.SupersededBy = 0
	done.Peers = []*peerpb.Member{{Id: reportBefore.ID, Address: r.Address}}
	step("record the new incarnation", func() error { return p.saveDataDirMarker(done, peerpb.Phase_PHASE_STARTED) })
	return err
}

// offlineDataDir holds the open data of a peer that does not run.
type offlineDataDir struct {
	dir           string
	dataDirLock   *os.File
	dataDirMarker *peerpb.Marker
	raftStores    *storage.RaftStores
}

// openOfflineDataDir opens and checks the data of a peer that does not run.
func openOfflineDataDir(ctx context.Context, dir string, logger *slog.Logger) (*offlineDataDir, error) {
	if _, err := os.Stat(dir); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNothingToRecover, err)
	}
	m, err := ReadDataDirMarker(dir)
	switch {
	case err != nil:
		return nil, err
	case m.GetPhase() < peerpb.Phase_PHASE_STARTED:
		return nil, fmt.Errorf("%s: %w", dir, ErrNothingToRecover)
	}
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	lock, err := storage.LockDir(dir)
	if err != nil {
		return nil, err
	}
	data, err := openRaftStores(ctx, dir, m, storage.Options{
		SnapshotAfterLogBytes: 1 << 62,
		Logger:                raftlogger.New(logger),
	})
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	return &offlineDataDir{dir, lock, m, data}, nil
}

func (p *offlineDataDir) close() {
	_ = p.raftStores.Close() // each change is already durable
	_ = p.dataDirLock.Close()
}

func (p *offlineDataDir) saveDataDirMarker(m *peerpb.Marker, phase peerpb.Phase) error {
	m = proto.Clone(m).(*peerpb.Marker)
	m.Phase = phase
	return WriteDataDirMarker(p.dir, m)
}

// report describes the opened data. After a crash during a recovery, it describes the data from
// before the recovery.
func (p *offlineDataDir) report() (DataDirReport, raft.Configuration, error) {
	m := p.dataDirMarker
	r := DataDirReport{
		ID:                      m.GetSelf(),
		ClusterID:               [16]byte(m.GetClusterId()),
		Incarnation:             m.GetIncarnation(),
		SupersededByIncarnation: m.GetSupersededBy(),
	}
	var conf raft.Configuration
	list, err := p.raftStores.Snapshots.List()
	if err != nil {
		return r, conf, err
	}
	after := uint64(0)
	if len(list) > 0 {
		after, conf = list[0].Index, list[0].Configuration
		r.LastTerm, r.LastIndex = list[0].Term, list[0].Index
	}
	last, err := p.raftStores.Log.LastIndex()
	if err != nil {
		return r, conf, err
	}
	for i := after + 1; i <= last; i++ {
		var l raft.Log
		if err := p.raftStores.Cache.GetLog(i, &l); err != nil {
			return r, conf, err
		}
		r.LastTerm, r.LastIndex = l.Term, l.Index
		if l.Type == raft.LogConfiguration {
			conf = raft.DecodeConfiguration(l.Data)
		}
	}
	if begun := m.GetRecovery(); begun != nil {
		r.Recovering, r.LastTerm, r.LastIndex = true, begun.GetLastTerm(), begun.GetLastIndex()
	}
	for _, s := range conf.Servers {
		r.Members = append(r.Members, Member{string(s.ID), string(s.Address), s.Suffrage == raft.Voter})
	}
	return r, conf, nil
}

// writeRecoverySnapshot writes the snapshot from which a recovered peer starts, unless an earlier attempt has done
// so.
func (p *offlineDataDir) writeRecoverySnapshot(r RecoverOptions, plan *peerpb.Recovery) error {
	list, err := p.raftStores.Snapshots.List()
	if err != nil {
		return err
	}
	if len(list) > 0 && list[0].Index == plan.GetIndex() {
		return nil
	}
	var failed error
	sm := raftfsm.New(r.StateMachine, func(err error) { failed = errors.Join(failed, err) }, nil)
	after := uint64(0)
	if len(list) > 0 {
		_, rc, err := p.raftStores.Snapshots.Open(list[0].ID)
		if err != nil {
			return err
		}
		err = sm.Restore(rc)
		_ = rc.Close()
		if err != nil {
			return err
		}
		after = list[0].Index
	}
	for i := after + 1; i <= plan.GetLastIndex(); i++ {
		var l raft.Log
		if err := p.raftStores.Cache.GetLog(i, &l); err != nil {
			return err
		}
		if l.Type == raft.LogCommand {
			sm.Apply(&l)
		}
		if failed != nil {
			return failed
		}
	}
	state, err := sm.Snapshot()
	if err != nil {
		return err
	}
	sink, err := createInitialSnapshot(p.raftStores.Snapshots, p.dataDirMarker.GetSelf(), plan.GetAddress(),
		plan.GetIndex(),
		plan.GetLastTerm())
	if err != nil {
		return err
	}
	return state.Persist(sink)
}
