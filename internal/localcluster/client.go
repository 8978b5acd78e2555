package localcluster

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
)

// NewClient returns a client for the peers at addresses. Its identity comes from a socket of the
// development authority. The caller must call done at the end.
func NewClient(
	ctx context.Context, socket string, addresses []string, options ...func(*client.Config),
) (_ *client.Client, closeClient func(), err error) {
	source, err := identity.Open(ctx, identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  30 * time.Second,
		Logger:            slog.New(slog.DiscardHandler),
	})
	if err != nil {
		return nil, nil, err
	}
	config := client.Config{
		Addresses:      addresses,
		AttemptTimeout: 5 * time.Second,
		TLS:            source.ClientTLSConfig(authorizePeer),
	}
	for _, change := range options {
		change(&config)
	}
	cl, err := client.New(config)
	if err != nil {
		source.Close()
		return nil, nil, err
	}
	return cl, func() { cl.Close(); source.Close() }, nil
}

func authorizePeer(id spiffeid.ID) error {
	if id.TrustDomain().Name() != TrustDomain || !strings.HasPrefix(id.Path(), "/spike/nexus/") {
		return errors.New("the server is not a peer of this cluster")
	}
	return nil
}

// RetryUntilSuccess repeats check until it returns nil or ctx ends. After ctx has ended, RetryUntilSuccess returns the
// last error from before the end.
func RetryUntilSuccess(ctx context.Context, check func() error) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	var last error
	for {
		err := check()
		if err == nil {
			return nil
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return last
		}
	}
}
