package nemesis

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/tests/harness"
)

// snapshotNemeses are taken about every second, while a peer is cut off until it needs a snapshot to
// catch up. When that peer was the leader, it has entries that no other peer has. The snapshot then
// meets a contradicting log.
func snapshotNemeses() []Nemesis {
	often := func(o *harness.Options) {
		o.Args = append(o.Args, "--snapshot-bytes", "65536")
		// A peer that gets a contradicting snapshot ends, and continues after a restart.
		o.Supervise = true
	}
	cut := func(who func(t *Target, leader int) int) func(context.Context, *Target) (Fault, error) {
		return withLeader(func(ctx context.Context, t *Target, leader int) (Fault, error) {
			victim := who(t, leader)
			before, err := t.installedSnapshots(ctx, victim)
			if err != nil {
				return Fault{}, err
			}
			t.Links.Partition([]int{victim}, t.peers(victim))
			return Fault{
				Description: "cut off until it needs a snapshot: " + harness.PeerName(victim),
				Silenced:    []int{victim},
				Running:     t.peers(victim),
				Undo:        t.heal,
				VerifyEffect: func(ctx context.Context) error {
					return harness.Poll(ctx, func() error {
						if n, err := t.installedSnapshots(ctx, victim); err != nil || n <= before {
							return fmt.Errorf("%s installed %d snapshots before, and %d now: %v",
								harness.PeerName(victim), before, n, err)
						}
						return nil
					})
				},
			}, nil
		})
	}
	return []Nemesis{
		{
			Name:        "snapshot-follower",
			About:       "snapshots every second, and a follower cut off until it needs one",
			MinDuration: 8 * time.Second,
			Prepare:     often,
			Inject:      cut(func(t *Target, leader int) int { return t.voters(leader)[0] }),
		},
		{
			Name:        "snapshot-leader",
			About:       "snapshots every second, and the leader, with entries of its own, cut off until it needs one",
			MinDuration: 8 * time.Second,
			Prepare:     often,
			Inject:      cut(func(_ *Target, leader int) int { return leader }),
		},
	}
}

// installedSnapshots returns how many snapshots from a leader a peer has installed since it started.
func (t *Target) installedSnapshots(ctx context.Context, peer int) (n int, err error) {
	return t.snapshotCount(ctx, peer, "installed")
}

// snapshotCount returns how many snapshots of a kind a peer has had since it started.
func (t *Target) snapshotCount(ctx context.Context, peer int, kind string) (n int, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+t.MetricsAddress(peer)+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if value, found := strings.CutPrefix(lines.Text(), `spike_raft_snapshots_total{kind="`+kind+`"} `); found {
			_, err := fmt.Sscan(value, &n)
			return n, err
		}
	}
	return 0, fmt.Errorf("%s says nothing of snapshots", harness.PeerName(peer))
}
