package devcluster

import (
	"context"
	"strings"

	"github.com/spike-ha/spike-ha/internal/localcluster"
)

// prepareProcesses starts the authority, with the identities that the user added, and prepares the
// processes.
func (s *Supervisor) prepareProcesses(ctx context.Context) (err error) {
	shape := s.layout
	s.localCluster, err = localcluster.Open(ctx, localcluster.Options{
		Dir:       s.dir.dir,
		SocketDir: shape.SocketDir,
		BinDir:    s.options.BinDir,
		CAFile:    s.dir.path("development-authority.pem"),
	})
	if err != nil {
		return err
	}
	for _, path := range shape.AddedSPIFFEPaths {
		if _, err := s.localCluster.Authority.AddIdentity(path); err != nil {
			return err
		}
	}
	var keepers, links []string
	for i := 1; i <= shape.Keepers; i++ {
		keepers = append(keepers, shape.address(i, keeperPortOffset))
	}
	for i := 1; i <= shape.Peers; i++ {
		links = append(links, localcluster.PeerName(i-1)+"="+shape.address(i, peerPortOffset))
	}
	var peers []localcluster.Peer
	for i := 1; i <= shape.Peers; i++ {
		peers = append(peers, localcluster.Peer{
			APIAddress:     shape.address(i, apiPortOffset),
			MetricsAddress: shape.address(i, metricsPortOffset),
			DataDir:        s.dir.path("data", localcluster.PeerName(i-1)),
			ExtraArgs: []string{
				"--peer-listen", shape.address(i, peerPortOffset), "--peers", strings.Join(links, ","),
				"--archive", "file://" + s.dir.path("archive"),
				"--vault-listen", shape.address(i, vaultPortOffset),
				"--drain-grace", "0s",
			},
		}) // there is no load balancer that would need time
	}
	if err := s.localCluster.CreateProcesses(keepers, peers); err != nil {
		return err
	}
	if shape.WithGateway {
		if err := s.prepareGateway(); err != nil {
			return err
		}
	}
	for _, c := range s.childProcesses() {
		c.OnStateChange, c.OnUnexpectedExit = s.saveProcessList, s.reportUnexpectedExit
	}
	return nil
}
