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

// measureManyVersions measures the metadata of a secret with as many versions as it can have.
func (b *benchCluster) measureManyVersions(ctx context.Context, r *results, o *options, leader *server) error {
	most := uint32(1000)
	if _, err := b.operator.PutMetadata(ctx, types.MetadataRequest{Path: "versions", MaxVersions: &most}); err != nil {
		return err
	}
	for range most {
		if _, err := b.operator.Put(ctx, "versions", map[string]string{"v": valuePadding}, nil); err != nil {
			return err
		}
	}
	request := leader.request("POST", types.RouteSecretMetadata, `{"path":"versions"}`)
	m, err := leader.runLoad(ctx, o.clients, o.roundDuration, func(int) []byte { return request },
		cpuTimeFunc(b.pids()...))
	if err != nil {
		return err
	}
	r.add(fmt.Sprintf("metadata of %d versions: CPU of all peers", most), cpu(m), "ms")
	return nil
}

// workloadPath is the path of an identity that has only the rights that policies give it.
const workloadPath = "/bench/workload"

// readPolicyFor returns a policy that lets the workload read below a folder.
func readPolicyFor(folder string) types.Policy {
	return types.Policy{
		Name:        folder,
		Permissions: []string{"read"},
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://" + harness.TrustDomain + workloadPath},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: folder + "/"},
	}
}

// measureManyPolicies lets all clients write 10,000 policies for one workload. Then it compares the reads of
// that workload with those of the superuser, which need no policy.
func (b *benchCluster) measureManyPolicies(ctx context.Context, r *results, o *options) error {
	if _, err := b.operator.PutPolicy(ctx, readPolicyFor("bench")); err != nil {
		return err
	}
	peers, err := b.peersFor(ctx, harness.SuperuserPath)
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
		failed, err := runLoadAcross(ctx, part.to, o.clients, limitRequests(part.count, func(n int) []byte {
			body, _ := json.Marshal(readPolicyFor(fmt.Sprintf("p%d-%d", i, n)))
			return peers[0].request("POST", types.RoutePolicyPut, string(body))
		}))
		if err != nil {
			return err
		}
		done := part.count - int(failed)
		written += done
		r.add("writes of policies at "+part.where+", all clients", float64(done)/time.Since(began).Seconds(),
			"requests/s")
		r.addWithMax("… requests that failed", float64(failed), "", 0)
	}
	asWorkload, err := b.peersFor(ctx, workloadPath)
	if err != nil {
		return err
	}
	reads := func(name string, to *server) *loadPlan {
		return &loadPlan{
			name:       name,
			server:     to,
			clients:    o.clients,
			nthRequest: getRequests(to),
			cpu:        cpuTimeFunc(b.pids()...),
		}
	}
	byRole, byPolicy := reads("reads by a role", peers[0]), reads("reads by one of many policies", asWorkload[0])
	if err := runInterleaved(ctx, r, time.Second, byRole, byPolicy); err != nil {
		return err
	}
	r.addWithMax(fmt.Sprintf("CPU of all peers for a read under %d policies, of that for a read by a role", written),
		medianRatio(byPolicy, byRole, cpu), "", 1.2)
	return nil
}
