package cli

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/devcluster"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/secret"
)

// demoTour is the guided tour. It starts and kills real processes, and checks each of its claims.
type demoTour struct {
	cluster        *devcluster.Supervisor
	operatorClient *client.Client   // asks any peer
	peerClients    []*client.Client // peers[i] asks only nexus-(i+1)
	writtenValues  []string         // acknowledged value of each version
	reportStep     func(tourStep)
}

type tourStep struct {
	Description string  `json:"what"`
	Seconds     float64 `json:"seconds"`
	duration    time.Duration
}

const (
	tourSecretPath  = "demo/greeting"
	tourSecretKey   = "text"
	tourStepTimeout = 60 * time.Second
)

func (t *demoTour) run(ctx context.Context, begin time.Time, wait time.Duration) error {
	up, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	status, err := t.cluster.BringUp(up)
	if err != nil {
		return err
	}
	shape := t.cluster.Layout()
	if shape.Peers < 3 {
		return errors.New(
			"the cluster in this directory has fewer than 3 peers; the demo requires 3, because it kills the leader")
	}
	t.reportStep(tourStep{
		Description: fmt.Sprintf("%d Nexus peers and %d Keepers run, each a process of its own; %s leads",
			shape.Peers, shape.Keepers, status.Leader),
		duration: time.Since(begin),
	})
	for i := 0; i <= shape.Peers; i++ {
		var only []int
		if i > 0 {
			only = []int{i}
		}
		cl, done, err := t.cluster.Client(ctx, devcluster.SPIFFEPathForRole("superuser"), only...)
		if err != nil {
			return err
		}
		defer done()
		if i == 0 {
			t.operatorClient = cl
		} else {
			t.peerClients = append(t.peerClients, cl)
		}
	}
	if err := t.purgePreviousSecret(ctx); err != nil {
		return err
	}
	for _, step := range []func(context.Context) (tourStep, error){
		t.writeThroughFollower, t.killLeader, t.restartOldLeader, t.killAndRestartAll,
	} {
		bounded, cancel := context.WithTimeout(ctx, tourStepTimeout)
		begin := time.Now()
		s, err := step(bounded)
		cancel()
		if err != nil {
			return err
		}
		if s.duration == 0 {
			s.duration = time.Since(begin)
		}
		t.reportStep(s)
	}
	return nil
}

// purgePreviousSecret purges the secret of an earlier tour in the same directory.
func (t *demoTour) purgePreviousSecret(ctx context.Context) error {
	response, err := t.operatorClient.List(ctx, types.ListRequest{Prefix: tourSecretPath})
	if err != nil || len(response.Keys) == 0 {
		return err
	}
	_, err = t.operatorClient.Purge(ctx, tourSecretPath)
	return err
}

func (t *demoTour) writeThroughFollower(ctx context.Context) (s tourStep, err error) {
	leader, err := t.awaitLeader(ctx)
	if err != nil {
		return s, err
	}
	follower := (leader + 1) % len(t.peerClients)
	begin := time.Now()
	if err := t.writeNextVersion(ctx, follower); err != nil {
		return s, err
	}
	for i := range t.peerClients {
		if err := t.readBack(ctx, i); err != nil {
			return s, err
		}
	}
	return tourStep{
		Description: fmt.Sprintf("a follower, %s, took a write, and every peer reads it", peerName(follower)),
		duration:    time.Since(begin),
	}, nil
}

func (t *demoTour) killLeader(ctx context.Context) (s tourStep, err error) {
	leader, err := t.awaitLeader(ctx)
	if err != nil {
		return s, err
	}
	if err := t.cluster.KillProcess(peerName(leader)); err != nil {
		return s, err
	}
	begin := time.Now()
	for i := range t.peerClients {
		if i == leader {
			continue
		}
		if err := t.writeNextVersion(ctx, i); err != nil {
			return s, fmt.Errorf("the demo's failover check failed after the leader %s was killed: %w",
				peerName(leader), err)
		}
	}
	for i := range t.peerClients {
		if i == leader {
			continue
		}
		if err := t.readBack(ctx, i); err != nil {
			return s, err
		}
	}
	return tourStep{
		Description: fmt.Sprintf("the leader, %s, was killed (SIGKILL); the others elected another, wrote and read",
			peerName(leader)),
		duration: time.Since(begin),
	}, nil
}

func (t *demoTour) restartOldLeader(ctx context.Context) (s tourStep, err error) {
	var name string
	var number int
	for i := range t.peerClients {
		if p := t.processInfo(peerName(i)); p.State == process.Killed {
			name, number = p.Name, i
		}
	}
	begin := time.Now()
	if err := t.cluster.StartProcess(name); err != nil {
		return s, err
	}
	status, err := t.awaitConvergence(ctx)
	if err != nil {
		return s, fmt.Errorf("the demo's check that the peers catch up failed after %s was started again: %w",
			name, err)
	}
	if err := t.readBack(ctx, number); err != nil {
		return s, err
	}
	return tourStep{
		Description: fmt.Sprintf("%s was started again: unsealed by itself and caught up (index %d, state %.8s on all)",
			name, status.Peers[0].AppliedIndex, status.Peers[0].StateHash),
		duration: time.Since(begin),
	}, nil
}

func (t *demoTour) killAndRestartAll(ctx context.Context) (s tourStep, err error) {
	var wait sync.WaitGroup
	for i := range t.peerClients {
		wait.Go(func() { t.cluster.KillProcess(peerName(i)) }) // the result is checked below
	}
	wait.Wait()
	for i := range t.peerClients {
		if p := t.processInfo(peerName(i)); p.State != process.Killed {
			return s, fmt.Errorf("%s should have been killed, but is %s", p.Name, p.State)
		}
	}
	begin := time.Now()
	for i := range t.peerClients {
		if err := t.cluster.StartProcess(peerName(i)); err != nil {
			return s, err
		}
	}
	if _, err := t.awaitConvergence(ctx); err != nil {
		return s, fmt.Errorf("the demo's recovery check failed after every peer was killed and started again: %w", err)
	}
	for i := range t.peerClients {
		for v, want := range t.writtenValues {
			if err := t.readVersion(ctx, i, v+1, want); err != nil {
				return s, err
			}
		}
	}
	return tourStep{
		Description: fmt.Sprintf(
			"all %d peers were killed at once and started again: unsealed by themselves, nothing is lost",
			len(t.peerClients)),
		duration: time.Since(begin),
	}, nil
}

func peerName(i int) string { return fmt.Sprintf("nexus-%d", i+1) }

func (t *demoTour) processInfo(name string) process.Info {
	for _, p := range t.cluster.Processes() {
		if p.Name == name {
			return p
		}
	}
	return process.Info{Name: name}
}

// awaitLeader waits for a leader and returns its number.
func (t *demoTour) awaitLeader(ctx context.Context) (leader int, err error) {
	err = localcluster.RetryUntilSuccess(ctx, func() error {
		status, err := t.operatorClient.Status(ctx)
		if err != nil {
			return err
		}
		for i := range t.peerClients {
			if status.Leader == peerName(i) {
				leader = i
				return nil
			}
		}
		return errors.New("the cluster has no leader")
	})
	return leader, err
}

// writeNextVersion writes the next version, through peer i only.
func (t *demoTour) writeNextVersion(ctx context.Context, i int) error {
	value := rand.Text()
	response, err := t.peerClients[i].Put(ctx, tourSecretPath, map[string]string{tourSecretKey: value}, nil)
	if err != nil {
		return fmt.Errorf("writing a secret through %s failed: %w", peerName(i), err)
	}
	t.writtenValues = append(t.writtenValues, value)
	if int(response.Version) != len(t.writtenValues) {
		return fmt.Errorf("a write through %s became version %d and should be %d",
			peerName(i), response.Version, len(t.writtenValues))
	}
	return nil
}

// readBack reads the latest version, through peer i only.
func (t *demoTour) readBack(ctx context.Context, i int) error {
	return t.readVersion(ctx, i, 0, t.writtenValues[len(t.writtenValues)-1])
}

func (t *demoTour) readVersion(ctx context.Context, i, version int, want string) error {
	values, _, err := t.peerClients[i].Get(ctx, tourSecretPath, secret.Version(version))
	if err != nil {
		return fmt.Errorf("reading a secret through %s failed: %w", peerName(i), err)
	}
	if values[tourSecretKey] != want {
		return fmt.Errorf("%s did not return the last written value", peerName(i))
	}
	return nil
}

// awaitConvergence waits until all peers are up, unsealed, and have the same state.
func (t *demoTour) awaitConvergence(ctx context.Context) (status types.Status, err error) {
	err = localcluster.RetryUntilSuccess(ctx, func() (err error) {
		if status, err = t.cluster.AwaitServing(ctx, t.operatorClient); err != nil {
			return err
		}
		first := status.Peers[0]
		for _, p := range status.Peers[1:] {
			if p.AppliedIndex != first.AppliedIndex || p.StateHash != first.StateHash {
				return fmt.Errorf("the peers differ: %s is at Raft index %d (state %.8s…) and %s at %d (%.8s…)",
					p.ID, p.AppliedIndex, p.StateHash, first.ID, first.AppliedIndex, first.StateHash)
			}
		}
		return nil
	})
	return status, err
}
