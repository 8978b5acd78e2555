package cli

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/userconfig"
	"github.com/spike-ha/spike-ha/client"
)

var contextNamePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

func contextCommand() *cli.Command {
	return &cli.Command{
		Name:  "context",
		Usage: "keep the settings of each cluster under a name",
		Description: "--context (SPIKE_CONTEXT) selects a context, which then beats the environment. Otherwise the " +
			"current context is used, unless a flag or a variable gives an address.",
		Subcommands: []*cli.Command{
			{
				Name:      "set",
				Usage:     "create or change a context",
				ArgsUsage: "NAME",
				Description: "It stores --address, --trust-root, --socket, --spiffe-id, --cert, --key, --ca and " +
					"--gateway, but not their variables. Other settings of the context stay. An empty value " +
					"removes a setting, except for --gateway.",
				Flags: []cli.Flag{
					&cli.StringSliceFlag{Name: "gateway", Usage: "control `ADDRESS` of a gateway, https://host:port"},
				},
				Action: changeContexts(setContext),
			},
			{
				Name:      "use",
				Usage:     "make a context the current one",
				ArgsUsage: "NAME",
				Action:    changeContexts(useContext),
			},
			{Name: "list", Usage: "list the contexts; * marks the current one", Action: listContexts},
			{Name: "delete", Usage: "delete a context", ArgsUsage: "NAME", Action: changeContexts(deleteContext)},
		},
	}
}

func unknownContextError(name string) error {
	return hintedError{fmt.Errorf("there is no context %q", name), "see 'spikectl context list'"}
}

// changeContexts returns an action that saves the contexts after change, and lists them.
func changeContexts(change func(c *cli.Context, contexts *userconfig.Contexts, name string) error) cli.ActionFunc {
	return func(c *cli.Context) error {
		if err := cmp.Or(checkArgCount(c, 1, 1), checkOutputFormat(c)); err != nil {
			return err
		}
		contexts, err := userconfig.LoadContexts()
		if err != nil {
			return err
		}
		if err := change(c, &contexts, c.Args().First()); err != nil {
			return err
		}
		if err := contexts.Save(); err != nil {
			return err
		}
		return listContexts(c)
	}
}

func setContext(c *cli.Context, contexts *userconfig.Contexts, name string) (err error) {
	saved := contexts.ByName[name]
	applyCommandLine(c, &saved)
	switch {
	case !contextNamePattern.MatchString(name):
		return usageErrorf("the name of a context must have 1 to 64 letters, digits, '.', '-' and '_'")
	case len(saved.Addresses) == 0:
		return usageErrorf("--address is missing")
	case saved.KeyFile != "" && saved.CertFile == "":
		return usageErrorf("--key is the private key of --cert, which is missing")
	}
	for _, address := range slices.Concat(saved.Addresses, saved.Gateways) {
		if _, err := client.ParseAddress(address); err != nil {
			return usageErrorf("the address %q is not in the form https://host:port", address)
		}
	}
	if _, err := (connectionSettings{Context: saved}).trustDomains(); err != nil && saved.TrustRoot != "" {
		return err
	}
	for _, file := range []*string{&saved.CertFile, &saved.KeyFile, &saved.CAFile} {
		if *file == "" {
			continue
		}
		if *file, err = filepath.Abs(*file); err != nil {
			return err
		}
	}
	contexts.ByName[name] = saved
	return nil
}

func useContext(c *cli.Context, contexts *userconfig.Contexts, name string) error {
	if _, exists := contexts.ByName[name]; !exists {
		return unknownContextError(name)
	}
	contexts.Current = name
	if c.String("context") != "" || len(splitCommaList(c.StringSlice("address"))) > 0 {
		fmt.Fprintln(c.App.ErrWriter,
			"Warning: the current context is not used while SPIKE_CONTEXT or SPIKE_NEXUS_API_URL(S) is set")
	}
	return nil
}

func deleteContext(_ *cli.Context, contexts *userconfig.Contexts, name string) error {
	if _, exists := contexts.ByName[name]; !exists {
		return unknownContextError(name)
	}
	delete(contexts.ByName, name)
	if contexts.Current == name {
		contexts.Current = ""
	}
	return nil
}

func listContexts(c *cli.Context) error {
	contexts, err := userconfig.LoadContexts()
	if err := cmp.Or(checkOutputFormat(c), err); err != nil {
		return err
	}
	return printResult(c, contexts, func(w io.Writer) {
		rows := [][]string{{"CURRENT", "NAME", "ADDRESSES"}}
		for _, name := range slices.Sorted(maps.Keys(contexts.ByName)) {
			mark := ""
			if name == contexts.Current {
				mark = "*"
			}
			rows = append(rows, []string{mark, name, strings.Join(contexts.ByName[name].Addresses, ",")})
		}
		printTable(w, rows...)
	})
}
