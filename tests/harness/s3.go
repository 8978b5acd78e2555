package harness

import (
	"context"
	"fmt"
	"net"
	"os"

	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// startS3 starts the S3 server with a proxy before it. It returns the arguments that make a peer
// archive there. The proxy is in this process. Peers in namespaces reach it at the address of this
// process on their bridge.
func (c *Cluster) startS3(ctx context.Context) (args []string, err error) {
	if !c.o.S3Archive {
		return nil, nil
	}
	host := "127.0.0.1"
	if c.network != nil {
		host = c.network.host()
	}
	dir := c.path("store")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if c.s3Server, err = s3server.Run(dir, net.ParseIP(host)); err != nil {
		return nil, err
	}
	if c.S3Proxy, err = c.s3Server.StartProxy(net.JoinHostPort(host, "0"), 1); err != nil {
		return nil, fmt.Errorf("the proxy of the S3 server: %w", err)
	}
	address, err := c.S3Proxy.MakeBucket(ctx, "archive")
	if err != nil {
		return nil, fmt.Errorf("the bucket: %w", err)
	}
	c.ArchiveURL = address
	return []string{"--archive", address}, nil
}

func (c *Cluster) stopS3() {
	if c.S3Proxy != nil {
		c.S3Proxy.Close()
	}
	if c.s3Server != nil {
		c.s3Server.Close()
	}
}
