package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// membership is a cluster whose members are changed with spikectl.
type membership struct {
	*faultCluster
	dir   string
	env   []string
	extra *process.Spawner
	procs map[string]*process.Child
	links map[string]string // addresses for the other peers
}

func newMembership(t testing.TB, o harness.Options) *membership {
	m := &membership{
		faultCluster: newFaultCluster(t, o),
		extra:        process.NewSpawner(),
		procs:        map[string]*process.Child{},
		links:        map[string]string{},
	}
	m.dir = filepath.Dir(m.arg(m.Peer(0), "--data-dir"))
	for i := range m.Peers() {
		m.procs[harness.PeerName(i)] = m.Peer(i)
		m.links[harness.PeerName(i)] = m.PeerAddress(i)
	}
	socket, err := m.Authority.AddIdentity(harness.SuperuserPath)
	m.must(err)
	m.env = append(os.Environ(), "SPIFFE_ENDPOINT_SOCKET="+socket, "SPIKE_TRUST_ROOT="+harness.TrustDomain)
	t.Cleanup(func() {
		for _, p := range m.procs {
			p.Kill()
		}
		m.extra.Close()
	})
	return m
}

func (m *membership) arg(p *process.Child, flag string) string {
	if i := slices.Index(p.Args, flag); i >= 0 {
		return p.Args[i+1]
	}
	return ""
}

func (m *membership) set(id, flag, value string) {
	p := m.procs[id]
	if i := slices.Index(p.Args, flag); i >= 0 {
		p.Args[i+1] = value
		return
	}
	p.Args = append([]string{flag, value}, p.Args...)
}

func (m *membership) data(id string) string { return m.arg(m.procs[id], "--data-dir") }

// startNewPeer starts a peer that wants to join and is not a member yet.
func (m *membership) startNewPeer(id string) (address string) {
	m.t.Helper()
	like := m.Peer(0)
	socket, err := m.Authority.AddIdentity("/spike/nexus/" + id)
	m.must(err)
	api, link, metrics := freeAddress(m.t), freeAddress(m.t), freeAddress(m.t)
	p := &process.Child{
		Name:    id,
		Address: "https://" + api,
		Binary:  like.Binary,
		Args:    slices.Clone(like.Args),
		Spawner: m.extra,
		LogFile: filepath.Join(filepath.Dir(m.dir), "logs", id+".log"),
	}
	m.procs[id], m.links[id] = p, link
	for flag, value := range map[string]string{
		"--id":              id,
		"--data-dir":        filepath.Join(m.dir, id),
		"--listen":          api,
		"--peer-listen":     link,
		"--metrics-listen":  metrics,
		"--endpoint-socket": socket,
	} {
		m.set(id, flag, value)
	}
	i := slices.Index(p.Args, "--peers")
	p.Args[i] = "--join"
	m.must(p.Start())
	return link
}

func freeAddress(t testing.TB) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().String()
}

// try runs spikectl against the running peers. With ctl, the command must succeed.
func (m *membership) try(args ...string) (stdout, stderr string, err error) {
	var urls []string
	for _, p := range m.procs {
		if _, _, up := p.PID(); up {
			urls = append(urls, p.Address)
		}
	}
	limit, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	cmd := exec.CommandContext(limit, filepath.Join(bin, "spikectl"), args...)
	cmd.Env = append(slices.Clone(m.env), "SPIKE_NEXUS_API_URLS="+strings.Join(urls, ","))
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	err = cmd.Run()
	return out.String(), errOut.String(), err
}

func (m *membership) ctl(args ...string) string {
	m.t.Helper()
	out, words, err := m.try(args...)
	if err != nil {
		m.t.Fatalf("spikectl %s: %v\n%s", strings.Join(args, " "), err, words)
	}
	return out
}

// wantRefused runs spikectl, which must fail with the text why.
func (m *membership) wantRefused(why string, args ...string) {
	m.t.Helper()
	if _, words, err := m.try(args...); err == nil || !strings.Contains(words, why) {
		m.t.Errorf("spikectl %s: %v\n%s\nwant a refusal that says %q", strings.Join(args, " "), err, words, why)
	}
}

func (m *membership) until(what string, check func() error) {
	m.t.Helper()
	limit, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := harness.Poll(limit, check); err != nil {
		m.t.Fatalf("%s: %v", what, err)
	}
}

func (m *membership) status() (s types.Status, err error) {
	out, words, err := m.try("status", "--format", "json")
	if out == "" { // with a status there may be an error, too: the cluster does not serve
		return s, fmt.Errorf("%v: %s", err, words)
	}
	return s, json.Unmarshal([]byte(out), &s)
}

// awaitMembers waits until the cluster has these members, all running with their keys. Learners have a "~"
// before their names.
func (m *membership) awaitMembers(ids ...string) (s types.Status) {
	m.t.Helper()
	m.until("the members "+strings.Join(ids, " "), func() (err error) {
		if s, err = m.status(); err != nil {
			return err
		}
		var have []string
		for _, p := range s.Peers {
			name := p.ID
			if !p.Voter {
				name = "~" + name
			}
			if !p.Reachable || p.Sealed {
				return fmt.Errorf("%s: %s %s", p.ID, p.State, p.Reason)
			}
			have = append(have, name)
		}
		if s.Leader == "" || !slices.Equal(have, ids) {
			return fmt.Errorf("leader %q, members %v", s.Leader, have)
		}
		return nil
	})
	return s
}

func (m *membership) put(path, value string) {
	m.t.Helper()
	m.ctl("secret", "put", path, "k="+value)
}

func (m *membership) wantSecret(path, value string) {
	m.t.Helper()
	if got := strings.TrimSpace(m.ctl("secret", "get", path, "k")); got != value {
		m.t.Errorf("%s is %q, not %q", path, got, value)
	}
}

// The test changes the members of a cluster in every way, each time with spikectl and real
// processes. After each step it checks that the acknowledged writes are still there.
func TestLongMembership(t *testing.T) {
	t.Parallel()
	m := newMembership(t, harness.Options{Voters: 3, Args: []string{"--drain-grace", "0s"}})
	m.awaitMembers("nexus-1", "nexus-2", "nexus-3")
	m.put("a/first", "1")

	// Join, promote, transfer, demote, drain and undrain.
	four := m.startNewPeer("nexus-4")
	m.wantRefused("there is no member nexus-4", "cluster", "promote", "nexus-4")
	m.ctl("cluster", "join", "nexus-4", four)
	m.ctl("cluster", "join", "nexus-4", four) // a repeated command changes nothing
	m.awaitMembers("nexus-1", "nexus-2", "nexus-3", "~nexus-4")
	m.wantRefused("a member with this id or address already exists", "cluster", "join", "nexus-4", m.links["nexus-1"])
	m.until("nexus-4 is promoted", func() error { _, _, err := m.try("cluster", "promote", "nexus-4"); return err })
	m.ctl("cluster", "transfer", "nexus-4")
	m.until("nexus-4 leads", func() error {
		if s := m.awaitMembers("nexus-1", "nexus-2", "nexus-3", "nexus-4"); s.Leader != "nexus-4" {
			return fmt.Errorf("%s leads", s.Leader)
		}
		return nil
	})
	m.ctl("cluster", "drain", "nexus-4")
	s := m.awaitMembers("nexus-1", "nexus-2", "nexus-3", "nexus-4")
	if s.Leader == "nexus-4" || !s.Peers[3].Draining {
		t.Errorf("after a drain %s leads; %+v", s.Leader, s.Peers[3])
	}
	m.wantSecret("a/first", "1")
	m.ctl("cluster", "drain", "nexus-4", "--undo")
	m.ctl("cluster", "demote", "nexus-4", "--yes")
	s = m.awaitMembers("nexus-1", "nexus-2", "nexus-3", "~nexus-4")
	if s.Peers[3].Draining {
		t.Error("still drained")
	}
	m.put("a/second", "2")

	// One peer dies and is replaced. The command is interrupted and repeated.
	m.procs["nexus-3"].Kill()
	m.wantRefused("cannot replace itself", "cluster", "replace", "nexus-3", "nexus-3", four, "--yes")
	m.wantRefused("no member nexus-9", "cluster", "replace", "nexus-9", "nexus-5", four, "--yes")
	socket := freeAddress(t)
	m.wantRefused("waiting for nexus-5", "--timeout", "3s", "cluster", "replace", "nexus-3", "nexus-5", socket, "--yes")
	m.ctl("cluster", "remove", "nexus-5", "--yes")
	five := m.startNewPeer("nexus-5")
	m.ctl("cluster", "replace", "nexus-3", "nexus-5", five, "--yes")
	m.ctl("cluster", "replace", "nexus-3", "nexus-5", five, "--yes") // already done
	m.awaitMembers("nexus-1", "nexus-2", "~nexus-4", "nexus-5")
	m.wantSecret("a/second", "2")

	// A removed peer reports this, and clients no longer use it.
	m.ctl("cluster", "remove", "nexus-4", "--yes")
	m.until("the removed peer says so", func() error {
		out, words, err := m.try("--address", m.procs["nexus-4"].Address, "status", "--format", "json")
		if !strings.Contains(out, `"removed"`) {
			return fmt.Errorf("%v: %s %s", err, out, words)
		}
		return nil
	})
	m.procs["nexus-4"].Kill()

	// A voter with an empty disk stays out until it is removed and joins again.
	m.procs["nexus-1"].Kill()
	m.must(os.RemoveAll(m.data("nexus-1")))
	m.must(m.procs["nexus-1"].Start())
	m.wantRefused("a member with this id or address already exists", "cluster", "join", "nexus-1", m.links["nexus-1"])
	m.ctl("cluster", "remove", "nexus-1", "--yes")
	m.ctl("cluster", "join", "nexus-1", m.links["nexus-1"])
	m.awaitMembers("~nexus-1", "nexus-2", "nexus-5")
	m.until("nexus-1 is promoted", func() error { _, _, err := m.try("cluster", "promote", "nexus-1"); return err })

	// All peers get new addresses at once. nexus-5 is in no peer's list, so it announces itself.
	ids := []string{"nexus-1", "nexus-2", "nexus-5"}
	var list []string
	for _, id := range ids {
		m.procs[id].Kill()
		m.links[id] = freeAddress(t)
		list = append(list, id+"="+m.links[id])
	}
	for _, id := range ids {
		m.set(id, "--peer-listen", m.links[id])
		if id == "nexus-5" {
			m.set(id, "--join", strings.Join(list[:2], ","))
			m.set(id, "--advertise", m.links[id])
		} else {
			m.set(id, "--peers", strings.Join(list[:2], ","))
		}
	}
	for _, id := range ids {
		m.must(m.procs[id].Start())
	}
	m.until("the new addresses are in the configuration", func() error {
		for _, p := range m.awaitMembers(ids...).Peers {
			if p.Address != m.links[p.ID] {
				return fmt.Errorf("%s at %s", p.ID, p.Address)
			}
		}
		return nil
	})
	m.wantSecret("a/first", "1")

	// The majority is lost. nexus-1 stopped first and lacks the last write. So the cluster must
	// continue from nexus-2.
	m.procs["nexus-1"].Kill()
	m.put("a/third", "3")
	m.procs["nexus-5"].Kill()
	recover := func(id string, more ...string) []string {
		return append([]string{
			"cluster", "recover", "--data-dir", m.data(id),
			"--yes", "--peers", "nexus-1=" + m.links["nexus-1"] + ",nexus-2=" + m.links["nexus-2"],
		}, more...)
	}
	m.until("nexus-2 knows no leader", func() error {
		if s, err := m.status(); err != nil || s.Leader != "" {
			return fmt.Errorf("%q, %v", s.Leader, err)
		}
		return nil
	})
	m.wantRefused("in use", recover("nexus-2")...)
	m.wantRefused("newer data", recover("nexus-1")...)
	m.procs["nexus-2"].Kill()
	m.wantRefused("cannot determine which data nexus-2 has", recover("nexus-1")...)
	report := filepath.Join(m.dir, "report")
	m.must(os.WriteFile(report,
		[]byte(m.ctl("cluster", "inspect", "--data-dir", m.data("nexus-2"), "--format", "json")), 0o600))
	m.wantRefused("newer data", recover("nexus-1", "--report", report)...)
	m.must(os.WriteFile(report,
		[]byte(m.ctl("cluster", "inspect", "--data-dir", m.data("nexus-1"), "--format", "json")), 0o600))
	m.ctl(recover("nexus-2", "--report", report, "--dry-run")...)
	m.ctl(recover("nexus-2", "--report", report)...)
	m.must(m.procs["nexus-2"].Start())
	m.awaitMembers("nexus-2")
	for path, value := range map[string]string{"a/first": "1", "a/second": "2", "a/third": "3"} {
		m.wantSecret(path, value)
	}
	m.put("a/fourth", "4")
	m.ctl("audit", "verify", filepath.Join(m.data("nexus-2"), "audit"), "--peer", "nexus-2")

	// The other peers start with their old data. They end, and their supervisor must not start them
	// again.
	for _, id := range []string{"nexus-1", "nexus-5"} {
		m.must(m.procs[id].Start())
		m.until(id+" ends", func() error {
			if _, _, up := m.procs[id].PID(); up {
				return errors.New("it runs")
			}
			return nil
		})
		m.must(os.RemoveAll(filepath.Join(m.data(id), "raft")))
		m.must(m.procs[id].Start())
		m.ctl("cluster", "join", id, m.links[id])
	}
	m.awaitMembers("~nexus-1", "nexus-2", "~nexus-5")
	// nexus-5 has its complete audit log. nexus-1 lost a part of its log earlier.
	m.ctl("audit", "verify", filepath.Join(m.data("nexus-5"), "audit"), "--peer", "nexus-5")
	m.wantSecret("a/fourth", "4")
}

// With the automatic removal of dead peers, a dead peer is removed, but never below the least
// number of voters.
func TestSlowDeadPeerIsRemoved(t *testing.T) {
	t.Parallel()
	m := newMembership(t, harness.Options{Voters: 4, Args: []string{"--dead-peer-after", "3s", "--drain-grace", "0s"}})
	m.awaitMembers("nexus-1", "nexus-2", "nexus-3", "nexus-4")
	m.procs["nexus-4"].Kill()
	m.awaitMembers("nexus-1", "nexus-2", "nexus-3")
	m.procs["nexus-3"].Kill()
	for began := time.Now(); time.Since(began) < 6*time.Second; {
		if s, err := m.status(); err == nil && len(s.Peers) != 3 {
			t.Fatalf("%d members are left", len(s.Peers))
		}
	}
}
