package cli

import (
	"context"
	"fmt"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/follow"
)

// dialSecretFollower connects a command that follows secrets. --timeout limits each of its updates.
func dialSecretFollower(c *cli.Context, dial clientDialer) (*follow.Follower, context.Context, error) {
	if c.Duration("timeout") <= 0 {
		return nil, nil, usageErrorf("--timeout %s must be a positive duration", c.Duration("timeout"))
	}
	cl, ctx, err := dial()
	return &follow.Follower{Client: cl, UpdateTimeout: c.Duration("timeout")}, ctx, err
}

// runFirstUpdate runs the update that the user waits for.
func runFirstUpdate(
	ctx context.Context, c *cli.Context, f *follow.Follower, update func(follow.SecretReader) error,
) error {
	progressBar(c).Start("waiting for the cluster")
	defer progressBar(c).Stop()
	return f.UpdateOnce(ctx, update)
}

// newUpdateErrorReporter returns a function that tells the user when updates fail, with the consequence, and when they
// work again.
func newUpdateErrorReporter(c *cli.Context, consequence string) func(error) {
	return func(err error) {
		if err == nil {
			fmt.Fprintln(c.App.ErrWriter, "the secrets are up to date again")
			return
		}
		fmt.Fprintf(c.App.ErrWriter, "the update failed and will be retried; %s: %v\n", consequence, err)
	}
}
