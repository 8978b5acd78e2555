package nemesis

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// upgradeNemeses replace the previous version by this one, once in a run. They are not for soaks, where
// other nemeses need features that the previous version lacks.
func upgradeNemeses() []Nemesis {
	return []Nemesis{{
		Name: "upgrade",
		About: "peers and Keepers of the version before are replaced one by one by this version, each version " +
			"leading the other",
		Faults: 1,
		Inject: upgrade,
		Prepare: func(o *harness.Options) {
			o.BinariesByProcess = map[string]string{}
			for i := range o.Voters + o.Learners {
				o.BinariesByProcess[harness.PeerName(i)] = filepath.Join(o.Binaries, "previous")
			}
			for i := range o.Keepers {
				o.BinariesByProcess[harness.KeeperName(i)] = filepath.Join(o.Binaries, "previous")
			}
		},
	}}
}

// upgrade returns once the cluster uses the newest format level. The cluster cannot use it before
// all peers are upgraded.
func upgrade(ctx context.Context, t *Target) (Fault, error) {
	begun, err := t.Operator.Status(ctx)
	if err != nil {
		return Fault{}, err
	}
	for i := range t.Peers() {
		if err := upgradeProcess(t.Peer(i)); err != nil {
			return Fault{}, err
		}
		if err := t.awaitServing(ctx); err != nil {
			return Fault{}, err
		}
		// Each new peer leads the old ones. Then the last old voter leads the new ones.
		leader := i
		if i == t.Voters-2 {
			leader = t.Voters - 1
		}
		if leader < t.Voters {
			if err := t.makeLeader(ctx, leader); err != nil {
				return Fault{}, err
			}
		}
		s, err := t.Operator.Status(ctx)
		if err != nil {
			return Fault{}, err
		}
		if i < t.Peers()-1 && s.FormatLevel != begun.FormatLevel {
			return Fault{}, fmt.Errorf("the format level is %d, with %s not upgraded",
				s.FormatLevel, harness.PeerName(t.Peers()-1))
		}
	}
	for i := range t.Keepers() {
		if err := upgradeProcess(t.Keeper(i)); err != nil {
			return Fault{}, err
		}
		if err := t.awaitKeeperShares(ctx); err != nil {
			return Fault{}, err
		}
	}
	fault := Fault{
		Description: fmt.Sprintf("all upgraded, from format level %d", begun.FormatLevel),
		Running:     t.peers(),
	}
	return fault, harness.Poll(ctx, func() error {
		s, err := t.Operator.Status(ctx)
		if err == nil && s.FormatLevel != fsm.SupportedFormatLevel {
			err = fmt.Errorf("all are upgraded, and the format level is %d", s.FormatLevel)
		}
		return err
	})
}

// upgradeProcess stops a process of the previous version, and starts this version.
func upgradeProcess(p *process.Child) error {
	if err := p.Stop(nil); err != nil {
		return err
	}
	p.Binary = filepath.Join(filepath.Dir(filepath.Dir(p.Binary)), filepath.Base(p.Binary))
	return p.Start()
}

// awaitServing waits until all peers serve.
func (t *Target) awaitServing(ctx context.Context) error {
	return harness.Poll(ctx, func() error {
		limit, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		s, err := t.Operator.Status(limit)
		if err != nil {
			return err
		}
		for _, p := range s.Peers {
			if !p.Reachable || p.Sealed {
				return fmt.Errorf("%s is %s, sealed %v: %s", p.ID, p.State, p.Sealed, p.Reason)
			}
		}
		return nil
	})
}

// makeLeader makes the given voter the leader.
func (t *Target) makeLeader(ctx context.Context, want int) error {
	return harness.Poll(ctx, func() error {
		leader, err := t.Leader(ctx)
		if err != nil || leader == want {
			return err
		}
		limit, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return errors.Join(fmt.Errorf("%s leads, not %s", harness.PeerName(leader), harness.PeerName(want)),
			t.Operator.TransferLeadership(limit, harness.PeerName(want)))
	})
}

// awaitKeeperShares waits until all Keepers have their shares.
func (t *Target) awaitKeeperShares(ctx context.Context) error {
	return harness.Poll(ctx, func() error {
		s, err := t.Operator.Status(ctx)
		if err != nil {
			return err
		}
		for _, k := range s.Keepers {
			if k.Health != "good" {
				return fmt.Errorf("%s: %s", k.Name, k.Health)
			}
		}
		return nil
	})
}
