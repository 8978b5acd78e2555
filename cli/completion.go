package cli

import (
	"context"
	_ "embed"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
)

var (
	//go:embed completion.bash
	bashCompletionScript string
	//go:embed completion.zsh
	zshCompletionScript string
	//go:embed completion.fish
	fishCompletionScript string
)

// CompletionScript returns the script that completes command lines of spikectl in bash, zsh or fish.
func CompletionScript(shell string) (string, error) {
	switch shell {
	case "bash":
		return bashCompletionScript, nil
	case "zsh":
		return zshCompletionScript, nil
	case "fish":
		return fishCompletionScript, nil
	}
	return "", usageErrorf("completion is available for bash, zsh and fish, not for %q", shell)
}

// ManPage returns the manual page of spikectl, in the format of man.
func ManPage() (string, error) { return newApp(nil, io.Discard, io.Discard).ToManWithSection(1) }

func completionCommand() *cli.Command {
	return &cli.Command{
		Name:      "completion",
		Usage:     "print a shell completion script: source <(spikectl completion bash)",
		ArgsUsage: "bash|zsh|fish",
		Action: func(c *cli.Context) error {
			if err := checkArgCount(c, 1, 1); err != nil {
				return err
			}
			script, err := CompletionScript(c.Args().First())
			if err == nil {
				_, err = io.WriteString(c.App.Writer, script)
			}
			return err
		},
	}
}

// completionWordEnv has the word that a shell wants completed.
const completionWordEnv = "SPIKE_COMPLETE"

// addPathOrPeerCompletion makes a command complete the names that it takes as its argument: paths of secrets or
// ids of peers. Without a cluster it completes nothing.
func addPathOrPeerCompletion(cmd *cli.Command) {
	names := map[string]func(context.Context, *client.Client) []string{
		"PATH":     completeSecretPaths,
		"[PATH":    completeSecretPaths,
		"[PREFIX]": completeSecretPaths,
		"ID":       completePeerIDs,
		"[ID]":     completePeerIDs,
	}
	kind, _, _ := strings.Cut(strings.ReplaceAll(cmd.ArgsUsage, "|", " "), " ")
	find, ok := names[kind]
	if !ok || cmd.BashComplete != nil {
		return
	}
	rest := cli.DefaultCompleteWithFlags(cmd)
	cmd.BashComplete = func(c *cli.Context) {
		if c.NArg() > 0 || strings.HasPrefix(os.Getenv(completionWordEnv), "-") {
			rest(c)
			return
		}
		cl, ctx, done, err := connectWithTimeout(c)
		if err != nil {
			return
		}
		defer done()
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		for _, name := range find(ctx, cl) {
			fmt.Fprintln(c.App.Writer, name)
		}
	}
}

// completeSecretPaths returns the names one level below the folder that the word names.
func completeSecretPaths(ctx context.Context, cl *client.Client) []string {
	word := os.Getenv(completionWordEnv)
	response, err := cl.List(ctx, types.ListRequest{
		Prefix:  word[:strings.LastIndexByte(word, '/')+1],
		Folders: true,
		Limit:   1000,
	})
	if err != nil {
		return nil
	}
	return response.Keys
}

func completePeerIDs(ctx context.Context, cl *client.Client) (ids []string) {
	status, err := cl.Status(ctx)
	if err != nil {
		return nil
	}
	for _, p := range status.Peers {
		ids = append(ids, p.ID)
	}
	return ids
}
