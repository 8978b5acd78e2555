package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// versions measures the metadata of a secret with as many versions as it can have.
func (b *bed) versions(ctx context.Context, r *results, o *options, leader *server) error {
	most := uint32(1000)
	if _, err := b.operator.PutMetadata(ctx, types.MetadataRequest{Path: "versions", MaxVersions: &most}); err != nil {
		return err
	}
	for range most {
		if _, err := b.operator.Put(ctx, "versions", map[string]string{"v": text}, nil); err != nil {
			return err
		}
	}
	request := leader.request("POST", types.RouteSecretMetadata, `{"path":"versions"}`)
	m, err := leader.drive(ctx, o.clients, o.round, func(int) []byte { return request }, cpuOf(b.pids()...))
	if err != nil {
		return err
	}
	r.add(fmt.Sprintf("metadata of %d versions: CPU of all peers", most), cpu(m), "ms")
	return nil
}

// workload is the path of an identity that has only the rights that policies give it.
const workload = "/bench/workload"

// readerOf returns a policy that lets the workload read below a folder.
func readerOf(folder string) types.Policy {
	return types.Policy{Name: folder, Permissions: []string{"read"},
		SPIFFEID: secret.Pattern{Kind: secret.Exact, Text: "spiffe://" + harness.TrustDomain + workload},
		Path:     secret.Pattern{Kind: secret.Prefix, Text: folder + "/"}}
}

// policies lets all clients write 10,000 policies for one workload. Then it compares the reads of
// that workload with those of the superuser, which need no policy.
func (b *bed) policies(ctx context.Context, r *results, o *options) error {
	if _, err := b.operator.PutPolicy(ctx, readerOf("bench")); err != nil {
		return err
	}
	peers, err := b.peersFor(ctx, harness.Superuser)
	if err != nil {
		return err
	}
	written := 0
	for i, part := range []struct {
		where string
		to    []*server
		count int
	}{{"all peers", peers, 3000}, {"the leader", peers[:1], 7000}} {
		began := time.Now()
		failed, err := spread(ctx, part.to, o.clients, upTo(part.count, func(n int) []byte {
			body, _ := json.Marshal(readerOf(fmt.Sprintf("p%d-%d", i, n)))
			return peers[0].request("POST", types.RoutePolicyPut, string(body))
		}))
		if err != nil {
			return err
		}
		done := part.count - int(failed)
		written += done
		r.add("writes of policies at "+part.where+", all clients", float64(done)/time.Since(began).Seconds(), "requests/s")
		r.atMost("… requests that failed", float64(failed), "", 0)
	}
	asWorkload, err := b.peersFor(ctx, workload)
	if err != nil {
		return err
	}
	reads := func(name string, to *server) *plan {
		return &plan{name: name, to: to, clients: o.clients, of: get(to), cpu: cpuOf(b.pids()...)}
	}
	byRole, byPolicy := reads("reads by a role", peers[0]), reads("reads by one of many policies", asWorkload[0])
	if err := takeTurns(ctx, r, time.Second, byRole, byPolicy); err != nil {
		return err
	}
	r.atMost(fmt.Sprintf("CPU of all peers for a read under %d policies, of that for a read by a role", written), compare(byPolicy, byRole, cpu), "", 1.2)
	return nil
}
