package cli

import (
	"context"
	"errors"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// waitRetryInterval is the pause between two attempts of --wait.
const waitRetryInterval = time.Second

// waitFlag is the flag of a command whose step may take time. The command uses connectForWaitFlag and
// waited.
func waitFlag(until string) cli.Flag {
	return &cli.DurationFlag{Name: "wait", Usage: "retry until " + until + ", for at most this `DURATION`"}
}

// connectForWaitFlag is connect, or with --wait connectWithoutTimeout, because then --timeout bounds each attempt
// and not the command.
func connectForWaitFlag(c *cli.Context) (*client.Client, context.Context, func(), error) {
	switch wait := c.Duration("wait"); {
	case wait < 0:
		return nil, nil, nil, usageErrorf("--wait %s must not be negative", wait)
	case wait > 0:
		return connectWithoutTimeout(c)
	}
	return connect(c)
}

// retryUntilDone makes one attempt, and with --wait further ones until one is done. It returns the error of
// the last attempt. An error that does not pass by itself ends it early.
func retryUntilDone(ctx context.Context, c *cli.Context, attempt func(context.Context) (done bool, err error)) error {
	progressBar(c).Start("waiting for the cluster")
	until := time.Now().Add(c.Duration("wait"))
	for {
		bounded, cancel := context.WithTimeout(ctx, c.Duration("timeout"))
		done, err := attempt(bounded)
		cancel()
		if done || err != nil && !isTransientError(err) || time.Now().Add(waitRetryInterval).After(until) {
			return err
		}
		if !wait.Sleep(ctx, waitRetryInterval) {
			return err
		}
	}
}

// isTransientError reports whether the error may disappear by itself.
func isTransientError(err error) bool {
	var e *secret.Error
	if !errors.As(err, &e) {
		return errors.Is(err, context.DeadlineExceeded)
	}
	switch e.Code {
	case secret.CodeOutcomeUnknown, secret.CodeUnavailable, secret.CodeOverloaded, secret.CodeSealed:
		return true
	}
	return e.Reason == types.ReasonNotCaughtUp || e.Reason == types.ReasonChangeInProgress
}
