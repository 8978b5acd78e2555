package devcluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/share"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
)

// SPIFFEPathForRole returns the SPIFFE path of an operator's role.
func SPIFFEPathForRole(role string) string { return "/spike/pilot/role/" + role }

// BringUp waits until the cluster serves, and returns its status. All peers are unsealed then.
// It gives a new cluster its root key, and opens a stopped one with its recovery shares. ctx
// bounds the whole call.
func (s *Supervisor) BringUp(ctx context.Context) (types.Status, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		select {
		case <-s.startFailed:
			cancel(errors.New(s.startFailure))
		case <-s.stopRequested:
			cancel(errors.New("a stop was requested before the development cluster was ready"))
		case <-ctx.Done():
		}
	}()
	status, err := s.bringUp(ctx)
	if err == nil && s.options.WithGateway {
		err = s.bringUpGateway(ctx)
	}
	if err != nil {
		if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.DeadlineExceeded) {
			err = cause
		}
		return status, fmt.Errorf("the cluster failed to start: %w", err)
	}
	s.mu.Lock()
	s.isStarting = false
	s.mu.Unlock()
	return status, nil
}

func (s *Supervisor) bringUp(ctx context.Context) (status types.Status, err error) {
	cl, done, err := s.Client(ctx, SPIFFEPathForRole("superuser"))
	if err != nil {
		return status, err
	}
	defer done()
	s.options.Logf("waiting until the peers have formed a cluster …")
	var all []types.Health
	err = localcluster.RetryUntilSuccess(ctx, func() error {
		all, err = fetchPeerHealth(ctx, cl)
		for _, h := range all {
			switch {
			case !h.Formed:
				return fmt.Errorf("peer %s is not part of a cluster yet", h.Peer)
			case !h.Synced:
				return fmt.Errorf("%s has not yet confirmed the cluster state with a majority of the peers", h.Peer)
			}
		}
		return err
	})
	if err != nil {
		return status, explainStartupTimeout(ctx, cl, err)
	}
	switch {
	case !all[0].Initialized && !anyPeer(all, func(h types.Health) bool { return h.Initialized }):
		s.options.Logf("creating the root key and distributing its shares to the Keepers …")
		// This must not be interrupted. A cluster with a root key but without recovery shares could
		// not be opened again.
		whole, cancel := context.WithTimeout(context.WithoutCancel(ctx), bootstrapTimeout)
		defer cancel()
		if err := s.initializeCluster(whole); err != nil {
			return status, err
		}
		if err := s.saveRecoveryShares(whole, cl); err != nil {
			return status, err
		}
	case !anyPeer(all, func(h types.Health) bool { return !h.Sealed }):
		s.options.Logf(
			"the Keepers lost their shares in the full stop; unsealing the cluster with its recovery shares …")
		if err := s.unsealWithShares(ctx, cl); err != nil {
			return status, err
		}
	}
	s.options.Logf("waiting until every peer is ready …")
	if status, err = s.AwaitServing(ctx, cl); err != nil {
		return status, err
	}
	if files, _ := share.ListFiles(s.dir.path("recovery")); len(files) < status.Shares {
		return status, s.saveRecoveryShares(ctx, cl) // lost, or incomplete after a crash
	}
	return status, nil
}

// explainStartupTimeout adds a reason to the error of a cluster that ran out of time: the one given by a
// peer that is still forming.
func explainStartupTimeout(ctx context.Context, cl *client.Client, err error) error {
	if !errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*time.Second)
	defer cancel()
	status, _ := cl.Status(ctx)
	for _, p := range status.Peers {
		if p.State == "forming" && p.Reason != "" {
			return fmt.Errorf("%w: %s", err, p.Reason)
		}
	}
	return err
}

// pollInterval is the pause between two checks.
const pollInterval = 50 * time.Millisecond

// bootstrapTimeout is the longest time to create the root key and to export its shares.
const bootstrapTimeout = 30 * time.Second

// AwaitServing waits until all peers are unsealed and follow one leader, and all Keepers have their
// shares.
func (s *Supervisor) AwaitServing(ctx context.Context, cl *client.Client) (status types.Status, err error) {
	err = localcluster.RetryUntilSuccess(ctx, func() error {
		if status, err = cl.Status(ctx); err != nil {
			return err
		}
		if status.Leader == "" {
			return errors.New("the cluster has no leader")
		}
		for _, p := range status.Peers {
			switch {
			case !p.Reachable:
				return fmt.Errorf("%s is not responding", p.ID)
			case p.Sealed:
				return fmt.Errorf("%s is sealed: %s", p.ID, p.Reason)
			}
		}
		for _, k := range status.Keepers {
			if k.Health != "good" {
				return fmt.Errorf("%s: %s", k.Name, k.Health)
			}
		}
		return nil
	})
	return status, err
}

func (s *Supervisor) initializeCluster(ctx context.Context) error {
	cl, done, err := s.Client(ctx, "/spike/bootstrap")
	if err != nil {
		return err
	}
	defer done()
	err = cl.Init(ctx, types.InitRequest{})
	var e *secret.Error
	if errors.As(err, &e) && e.Code == secret.CodeConflict && e.Reason == "" { // an earlier attempt has created the key
		return nil
	}
	return err
}

// saveRecoveryShares exports the recovery shares into the directory and reports that to the cluster.
// The cluster's alarm about missing recovery shares then ends.
func (s *Supervisor) saveRecoveryShares(ctx context.Context, operator *client.Client) error {
	status, err := operator.Status(ctx)
	if err != nil {
		return err
	}
	cl, done, err := s.Client(ctx, SPIFFEPathForRole("recover"))
	if err != nil {
		return err
	}
	defer done()
	// The shares travel encrypted, so the cluster needs no setting that production lacks.
	key, err := age.GenerateX25519Identity()
	if err != nil {
		return err
	}
	files, err := cl.Recover(ctx, types.RecoverRequest{
		Recipients:        []string{key.Recipient().String()},
		AllowSingleHolder: true,
	})
	if err != nil {
		return err
	}
	for _, f := range files {
		if err := s.saveRecoveryShare(f, key); err != nil {
			return err
		}
	}
	for _, p := range status.Peers {
		if p.ShareSet != "" {
			return cl.ConfirmRecoverySharesWritten(ctx, p.ShareSet)
		}
	}
	return nil
}

// saveRecoveryShare decrypts a recovery file, and writes its share into the directory.
func (s *Supervisor) saveRecoveryShare(f types.RecoveryFile, key age.Identity) error {
	file, err := recoveryfile.Parse([]byte(f.Content))
	if err != nil {
		return err
	}
	shard, err := file.DecryptShare(key)
	if err != nil {
		return err
	}
	_, err = share.Write(s.dir.path("recovery"), file.ShareIndex, (*[32]byte)(shard), true)
	return err
}

func (s *Supervisor) readRecoveryShares() (list []share.Share, err error) {
	files, err := share.ListFiles(s.dir.path("recovery"))
	if err != nil {
		return nil, err
	}
	for _, name := range files {
		raw, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		one, err := share.Parse(string(raw))
		clear(raw)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		list = append(list, one)
	}
	if len(list) == 0 {
		return nil, fmt.Errorf("every peer and Keeper was stopped, and there are no recovery shares in %s: "+
			"the cluster cannot be unsealed without them. Put copies of the files spike.recovery.*.txt there, then "+
			"run 'spikectl dev up' again. "+
			"If there are no copies, start a new cluster with another --dir", s.dir.path("recovery"))
	}
	return list, nil
}

// unsealWithShares submits the shares until the cluster is open. The leader collects them, so after a
// change of leader all are submitted again.
func (s *Supervisor) unsealWithShares(ctx context.Context, operator *client.Client) error {
	shares, err := s.readRecoveryShares()
	if err != nil {
		return err
	}
	defer clear(shares)
	cl, done, err := s.Client(ctx, SPIFFEPathForRole("restore"))
	if err != nil {
		return err
	}
	defer done()
	return localcluster.RetryUntilSuccess(ctx, func() error {
		for _, one := range shares {
			var answer struct {
				Restored bool `json:"restored"`
			}
			err := cl.CallSpike(ctx, types.SpikeRouteRestore, "", one, &answer)
			if answer.Restored {
				return nil
			}
			if err != nil && secret.CodeOf(err) != secret.CodeInvalid { // perhaps submitted before
				return err
			}
		}
		if all, err := fetchPeerHealth(ctx, operator); err == nil &&
			anyPeer(all, func(h types.Health) bool { return !h.Sealed }) {
			return nil
		}
		return errors.New("the recovery shares did not unseal the cluster; check that they belong to this cluster")
	})
}

func fetchPeerHealth(ctx context.Context, cl *client.Client) (list []types.Health, err error) {
	for i := range cl.Peers() {
		h, err := cl.Health(ctx, i)
		if err != nil {
			return list, err
		}
		list = append(list, h)
	}
	return list, nil
}

func anyPeer(list []types.Health, matches func(types.Health) bool) bool {
	for _, h := range list {
		if matches(h) {
			return true
		}
	}
	return false
}
