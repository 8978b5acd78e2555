// Package devcluster runs a whole cluster on one machine, for development. The Nexus peers and
// the Keepers are separate processes. A development authority gives each its identity.
//
// One directory (mode 0700) holds the data and the log of each process, the authority's key,
// the recovery shares, and a description of the cluster. A Supervisor owns the directory while
// it runs. Other programs of the same user reach the Supervisor through a control socket
// (Dial).
//
// The user must trust every program that runs as the same user. The authority does not attest
// its clients, and the recovery shares, which open the cluster, are stored next to its data. So
// the cluster can start again after a full stop, although Keepers hold their shares only in
// memory. A real cluster must never do this.
//
// The package guarantees:
//
//   - A directory has at most one Supervisor (flock).
//   - The processes end with their Supervisor. On Linux, the kernel ensures it.
//   - A Supervisor signals only its own processes, and those that a crashed one has left.
package devcluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/spike-ha/spike-ha/internal/durable"
)

const (
	// DefaultBasePort gives nexus-1 SPIKE's usual port.
	DefaultBasePort = 8553
	// PickFreePorts is the base port that selects free ports.
	PickFreePorts = 0
	// KeepRecordedPorts is the base port that keeps the cluster's ports. A new cluster gets the default.
	KeepRecordedPorts = -1
	// DefaultDir is the default directory of a cluster.
	DefaultDir = ".spike-dev"

	maxProcessesPerKind = 9 // of each kind; there are enough ports for ten, but not enough room on the screen
)

// DevelopmentWarning is the text that programs print when they start a development cluster, together with
// devca.DevelopmentWarning.
const DevelopmentWarning = "WARNING: this development cluster keeps its recovery shares next to its data (%s), to " +
	"unseal itself " +
	"after a full stop. Everyone who can read that directory can read every secret. A real cluster must never do this."

// Layout describes a cluster. It stays in the directory while the cluster is stopped.
type Layout struct {
	Format   int `json:"format"`
	Peers    int `json:"peers"`
	Keepers  int `json:"keepers"`
	BasePort int `json:"basePort"`
	// SocketDir is the directory of all sockets. It is outside the cluster's directory if that has a
	// path too long for sockets.
	SocketDir string `json:"sockets"`
	// AddedSPIFFEPaths are the SPIFFE paths that the user added. They are served again after each start.
	AddedSPIFFEPaths []string `json:"identities,omitempty"`
	// WithGateway is set if the latest start included the S3 gateway and its stores.
	WithGateway bool `json:"objects,omitempty"`
}

// Ports of peer i and Keeper i, relative to BasePort + 10·(i-1). With the default base port,
// nexus-1 has 8553 and 8555, and keeper-1 has 8554, as in SPIKE.
const (
	apiPortOffset = iota
	keeperPortOffset
	peerPortOffset
	metricsPortOffset
	backendPortOffset      // of store i
	s3PortOffset           // of the gateway, with i = 1
	gatewayAdminPortOffset // likewise
	reservationPortOffset  // held by the supervisor: see reservePortRange
	vaultPortOffset
	portsPerProcessIndex = 10
)

func (s Layout) address(i, portOffset int) string {
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(s.BasePort+portsPerProcessIndex*(i-1)+portOffset))
}

// APIURL returns the address of peer i's API. Peers are numbered from 1.
func (s Layout) APIURL(i int) string { return "https://" + s.address(i, apiPortOffset) }

// APIURLs returns the addresses of all peers' APIs.
func (s Layout) APIURLs() (list []string) {
	for i := 1; i <= s.Peers; i++ {
		list = append(list, s.APIURL(i))
	}
	return list
}

// addressesWithPurpose returns every address with its purpose.
func (s Layout) addressesWithPurpose() (list [][2]string) {
	for i := 1; i <= s.Peers; i++ {
		list = append(list, [2]string{s.address(i, apiPortOffset), fmt.Sprintf("the API of nexus-%d", i)},
			[2]string{s.address(i, peerPortOffset), fmt.Sprintf("the peer link of nexus-%d", i)},
			[2]string{s.address(i, vaultPortOffset), fmt.Sprintf("Vault's API at nexus-%d", i)},
			[2]string{s.address(i, metricsPortOffset), fmt.Sprintf("the metrics of nexus-%d", i)})
	}
	for i := 1; i <= s.Keepers; i++ {
		list = append(list, [2]string{s.address(i, keeperPortOffset), fmt.Sprintf("keeper-%d", i)})
	}
	if s.WithGateway {
		for i, store := range devBackends {
			list = append(list, [2]string{s.address(i+1, backendPortOffset), "the store " + store.name})
		}
		list = append(list, [2]string{s.address(1, s3PortOffset), "the S3 port of the gateway"},
			[2]string{s.address(1, gatewayAdminPortOffset), "the control port of the gateway"})
	}
	return list
}

// PortInUseError means that another program uses a port of the cluster.
type PortInUseError struct {
	Address  string
	Purpose  string // purpose of the port
	BasePort int
}

func (e *PortInUseError) Error() string {
	return fmt.Sprintf("the port %s, needed for %s, is already in use: "+
		"choose another range with --base-port (0 finds a free one; with make: 'make dev BASE_PORT=0')", e.Address,
		e.Purpose)
}

// checkPorts returns an error if a port is not free. It opens each port for a moment.
func (s Layout) checkPorts() error {
	for _, p := range s.addressesWithPurpose() {
		l, err := net.Listen("tcp", p[0])
		if errors.Is(err, syscall.EADDRINUSE) {
			return &PortInUseError{Address: p[0], Purpose: p[1], BasePort: s.BasePort}
		}
		if err != nil {
			return fmt.Errorf("failed to open the port for %s: %w", p[1], err)
		}
		l.Close()
	}
	return nil
}

// readLayout reads the description of the cluster in dir. A missing description is not an error.
func readLayout(dir string) (s Layout, exists bool, err error) {
	raw, err := os.ReadFile(filepath.Join(dir, layoutFile))
	if errors.Is(err, fs.ErrNotExist) {
		return s, false, nil
	}
	if err != nil {
		return s, false, err
	}
	if err := json.Unmarshal(raw, &s); err != nil || s.Format != layoutFormat {
		return s, false, fmt.Errorf(
			"%s is damaged or was written by another version of spikectl: remove the directory to start over",
			filepath.Join(dir, layoutFile))
	}
	return s, true, nil
}

const (
	layoutFormat = 1
	layoutFile   = "cluster.json"
)

func (s Layout) save(dir string) error { return writeJSON(filepath.Join(dir, layoutFile), s) }

// writeJSON is writeFile for a JSON document.
func writeJSON(name string, value any) error {
	raw, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	return durable.Replace(name, append(raw, '\n'))
}
