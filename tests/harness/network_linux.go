package harness

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// network implements wires with network namespaces. Each process has a separate namespace and
// address. A bridge in another namespace connects them, and this process too.
//
//   - Cuts are rules of nftables at the bridge. They stop IP but not ARP, because a cut of one
//     direction would otherwise stop both.
//   - Slow, lossy or narrow links go through this process (detour), because the kernel may lack
//     netem. Other links do not.
//
// The namespaces have no names. The thread that starts a process holds its namespace, which ends
// with this thread. So nothing remains, however this process ends.
type network struct {
	prefix        string             // common prefix of all addresses, for example 198.18.7.
	bridgeSpawner *process.Spawner   // starts processes in the namespace of the bridge
	nodes         []*process.Spawner // one for each node, each in a separate namespace
	delayer       *packetDelayer
	nftRules      string // rules of nft in force
	tcRules       string // rules of tc in force
}

// The addresses are in the range for benchmarks (RFC 2544), which is never routed. Each network
// uses 256 of them. The last one belongs to this process. Each node has one address for clients and
// one for the other peers. The latter may change.
const (
	maxNetworks = 512
	hostAddress = 254
	firstLink   = 100
	maxNodes    = 14
)

func newNetwork(links *Links, nodes int) (_ *network, err error) {
	if nodes > maxNodes {
		return nil, fmt.Errorf("%d processes; a network has %d", nodes, maxNodes)
	}
	n := &network{}
	defer func() {
		if err != nil {
			n.close()
		}
	}()
	if n.bridgeSpawner, err = newNamespace(); err != nil {
		return nil, err
	}
	if n.delayer, err = openPacketDelayer(n.bridgeSpawner, links); err != nil {
		return nil, err
	}
	setup := []string{
		"link add hub type bridge mcast_snooping 0", "link set hub up",
		"link set detour master hub up", "link set detour type bridge_slave learning off flood off mcast_flood off " +
			"bcast_flood off",
	}
	for i := range nodes {
		node, err := newNamespace()
		if err != nil {
			return nil, err
		}
		n.nodes = append(n.nodes, node)
		var thread string
		if err := node.Do(func() error {
			thread = fmt.Sprintf("/proc/%d/task/%d/ns/net", os.Getpid(), unix.Gettid())
			return nil
		}); err != nil {
			return nil, err
		}
		setup = append(setup, fmt.Sprintf("link add port%d type veth peer name eth0 address %s netns %s",
			i, mac(i), thread), fmt.Sprintf("link set port%d master hub up", i))
	}
	if err := runWithInput(n.bridgeSpawner, strings.Join(setup, "\n"), "ip", "-batch", "-"); err != nil {
		return nil, err
	}
	if err := n.joinHost(); err != nil {
		return nil, err
	}
	for i := range nodes {
		if err := runWithInput(n.nodes[i],
			fmt.Sprintf("link set lo up\naddress add %s/24 dev eth0\nlink set eth0 up", n.address(i)),
			"ip", "-batch", "-"); err != nil {
			return nil, err
		}
		if err := n.setLinkAddress(i, 0); err != nil {
			return nil, err
		}
		if err := runWithInput(n.bridgeSpawner, fmt.Sprintf("qdisc add dev port%d ingress", i),
			"tc", "-batch", "-"); err != nil {
			return nil, err
		}
	}
	rules := []string{"table bridge links {", "chain forward { type filter hook forward priority 0; policy accept; }"}
	for f := range nodes {
		for t := range nodes {
			rules = append(rules, fmt.Sprintf("counter %s { }", nftCounterName(f, t)))
		}
	}
	return n, runWithInput(n.bridgeSpawner, strings.Join(append(rules, "}"), "\n"), "nft", "-f", "-")
}

// joinHost connects this process to the bridge. The name of the host's interface reserves the
// addresses, because the kernel allows each name only once.
func (n *network) joinHost() error {
	var err error
	for i := range maxNetworks {
		number := (os.Getpid() + i) % maxNetworks
		name := fmt.Sprintf("spike%d", number)
		err = runWithInput(n.bridgeSpawner,
			fmt.Sprintf("link add host type veth peer name %s netns /proc/%d/ns/net\nlink set host master hub up",
				name, os.Getpid()), "ip", "-batch", "-")
		if err == nil {
			n.prefix = fmt.Sprintf("198.%d.%d.", 18+number/256, number%256)
			return runWithInput(nil, fmt.Sprintf("address add %s/24 dev %s\nlink set %s up", n.host(), name, name),
				"ip", "-batch", "-")
		}
		if !strings.Contains(err.Error(), "File exists") {
			return err
		}
	}
	return err
}

// address returns the address of a node for clients.
func (n *network) address(node int) string { return fmt.Sprintf("%s%d", n.prefix, node+1) }

// host returns the address of this process for the nodes.
func (n *network) host() string { return fmt.Sprintf("%s%d", n.prefix, hostAddress) }

// linkAddress returns the address of a node for the other nodes. place counts its moves.
func (n *network) linkAddress(node, place int) string {
	return fmt.Sprintf("%s%d", n.prefix, firstLink+place%10*maxNodes+node)
}

// setLinkAddress gives a node its new address, and removes the previous one.
func (n *network) setLinkAddress(node, place int) error {
	setup := fmt.Sprintf("address add %s/24 dev eth0", n.linkAddress(node, place))
	if place > 0 {
		setup += fmt.Sprintf("\naddress delete %s/24 dev eth0", n.linkAddress(node, place-1))
	}
	return runWithInput(n.nodes[node], setup, "ip", "-batch", "-")
}

func (n *network) apply(rules [][]linkRule) error {
	cut, slow := []string{"flush chain bridge links forward"}, []string{}
	for f := range rules {
		slow = append(slow, fmt.Sprintf("filter delete dev port%d ingress", f))
		for t, r := range rules[f] {
			if r.refused {
				return errors.New("a network of namespaces refuses no connections")
			}
			if r.cut {
				cut = append(cut,
					fmt.Sprintf("add rule bridge links forward ether saddr %s ether daddr %s ether type ip counter "+
						"name %s drop", mac(f), mac(t), nftCounterName(f, t)))
			}
			if r.isShaped() {
				slow = append(slow,
					fmt.Sprintf("filter add dev port%d ingress protocol ip u32 match ether dst %s action mirred "+
						"egress redirect dev detour", f, mac(t)))
			}
		}
	}
	return errors.Join(n.applyIfChanged(&n.nftRules, cut, "nft", "-f", "-"),
		n.applyIfChanged(&n.tcRules, slow, "tc", "-batch", "-"))
}

// applyIfChanged passes lines to a command if they differ from the previous ones.
func (n *network) applyIfChanged(was *string, lines []string, command ...string) error {
	now := strings.Join(lines, "\n")
	if now == *was {
		return nil
	}
	*was = now
	return runWithInput(n.bridgeSpawner, now, command...)
}

func (n *network) stopped(from, to int) (int, error) {
	var list struct {
		Nftables []struct {
			Counter struct {
				Packets int `json:"packets"`
			} `json:"counter"`
		} `json:"nftables"`
	}
	out, err := run(n.bridgeSpawner, "", "nft", "-j", "list", "counter", "bridge", "links", nftCounterName(from, to))
	if err != nil {
		return 0, err
	}
	if err := json.Unmarshal(out, &list); err != nil {
		return 0, err
	}
	packets := 0
	for _, c := range list.Nftables {
		packets += c.Counter.Packets
	}
	return packets, nil
}

// close ends the threads. This also ends the namespaces and everything in them.
func (n *network) close() {
	if n.delayer != nil {
		n.delayer.close()
	}
	for _, s := range append(n.nodes, n.bridgeSpawner) {
		if s != nil {
			s.Close()
		}
	}
}

func mac(node int) string { return fmt.Sprintf("02:00:00:00:00:%02x", node) }

func nftCounterName(from, to int) string { return fmt.Sprintf("cut_%d_%d", from, to) }

// newNamespace creates a network namespace and returns the Spawner that starts processes in it. The
// main thread stays in its namespace, because /proc shows it for the whole process.
func newNamespace() (*process.Spawner, error) {
	s := process.NewSpawner()
	main := false
	err := s.Do(func() error {
		if main = unix.Gettid() == os.Getpid(); main {
			return nil
		}
		return unix.Unshare(unix.CLONE_NEWNET)
	})
	switch {
	case err != nil:
		s.Close()
		return nil, fmt.Errorf("a network namespace (it takes root): %w", err)
	case main:
		defer s.Close() // after another one exists, which cannot get the same thread
		return newNamespace()
	}
	return s, nil
}

func runWithInput(s *process.Spawner, input string, command ...string) error {
	_, err := run(s, input, command...)
	return err
}

// run runs a command in the namespace of s, or in that of the host.
func run(s *process.Spawner, input string, command ...string) (out []byte, err error) {
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdin = strings.NewReader(input)
	var said strings.Builder
	cmd.Stderr = &said
	do := func() error { out, err = cmd.Output(); return err }
	if s == nil {
		err = do()
	} else {
		err = s.Do(do)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, strings.TrimSpace(said.String()))
	}
	return out, nil
}
