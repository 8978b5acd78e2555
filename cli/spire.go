package cli

import (
	"bytes"
	"fmt"
	"os/exec"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/secret"
)

func spireCommand() *cli.Command {
	return &cli.Command{Name: "spire", Usage: "register a cluster with SPIRE", Subcommands: []*cli.Command{
		{
			Name:  "entries",
			Usage: "print the commands that register every process of a cluster, or run them with --create",
			Description: "{name} stands for the name of the peer or Keeper, and {kind} for nexus or keeper.\n" +
				"On Kubernetes: --selector k8s:ns:spike --selector k8s:pod-name:{name}",
			Flags: []cli.Flag{
				&cli.StringSliceFlag{Name: "peer", Usage: "`NAMES` of the peers"},
				&cli.StringSliceFlag{Name: "keeper", Usage: "`NAMES` of the Keepers"},
				&cli.StringSliceFlag{
					Name: "role",
					Usage: "`ROLE=SELECTOR` of people and jobs: bootstrap, superuser, admin, operator, recover, " +
						"restore, auditor or lite; superuser=unix:user:anna",
				},
				&cli.StringFlag{
					Name:  "parent",
					Usage: "SPIFFE `ID` of the node, such as spiffe://spike.ist/host/{name}",
				},
				&cli.StringSliceFlag{
					Name:  "selector",
					Value: cli.NewStringSlice("systemd:id:spike-{kind}@{name}.service"),
					Usage: "`SELECTOR` of a peer or Keeper; all given ones must match",
				},
				&cli.StringSliceFlag{
					Name: "dns",
					Usage: "DNS `NAME` in the certificates of peers, which clients without SPIFFE compare with the " +
						"address: {name}.example.org",
				},
				&cli.BoolFlag{Name: "create", Usage: "run the commands; existing entries are left unchanged"},
				&cli.StringFlag{Name: "server-socket", Usage: "`PATH` of the SPIRE server's socket"},
			},
			Action: spireEntries,
		},
	}}
}

func spireEntries(c *cli.Context) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	commands, err := spireEntryCommands(c)
	if err != nil {
		return err
	}
	for _, command := range commands {
		if !c.Bool("create") {
			line := "spire-server"
			for _, word := range command {
				line += " " + shellQuoteIfNeeded(word)
			}
			fmt.Fprintln(c.App.Writer, line)
			continue
		}
		out, err := exec.CommandContext(c.Context, "spire-server", command...).CombinedOutput()
		id := command[slices.Index(command, "-spiffeID")+1]
		switch {
		case err == nil:
			fmt.Fprintln(c.App.ErrWriter, "registered:", id)
		case bytes.Contains(out, []byte("AlreadyExists")):
			fmt.Fprintln(c.App.ErrWriter, "registered already:", id)
		default:
			return markLocalError(fmt.Errorf("the SPIRE entry for %s is not registered: %w: %s",
				id, err, bytes.TrimSpace(out)))
		}
	}
	return nil
}

// spireEntryCommands returns the arguments of spire-server for each entry.
func spireEntryCommands(c *cli.Context) (commands [][]string, err error) {
	peers, keepers, roles := splitCommaList(c.StringSlice("peer")), splitCommaList(c.StringSlice("keeper")),
		c.StringSlice("role")
	if len(peers)+len(keepers)+len(roles) == 0 {
		return nil, usageErrorf("nothing to register: specify --peer, --keeper or --role")
	}
	if c.String("parent") == "" {
		return nil, usageErrorf("--parent is missing: the SPIFFE id of the node, as 'spire-server agent list' shows it")
	}
	domain, err := spiffeid.TrustDomainFromString(c.String("trust-root"))
	if err != nil {
		return nil, usageErrorf("--trust-root %q is not a trust domain", c.String("trust-root"))
	}
	add := func(path, kind, name string, selectors, dns []string) error {
		fill := strings.NewReplacer("{name}", name, "{kind}", kind).Replace
		id, err := spiffeid.FromPath(domain, path)
		if err != nil {
			return usageErrorf("%q cannot be part of a SPIFFE id: %w", name, err)
		}
		parent, err := spiffeid.FromString(fill(c.String("parent")))
		if err != nil {
			return usageErrorf("--parent %q is not a SPIFFE id: %w", c.String("parent"), err)
		}
		command := []string{"entry", "create", "-parentID", parent.String(), "-spiffeID", id.String()}
		for _, s := range selectors {
			if kind, value, ok := strings.Cut(s, ":"); !ok || kind == "" || value == "" {
				return usageErrorf("the selector %q is not TYPE:VALUE, such as unix:user:anna", s)
			}
			command = append(command, "-selector", fill(s))
		}
		for _, d := range dns {
			command = append(command, "-dns", fill(d))
		}
		if socket := c.String("server-socket"); socket != "" {
			command = append(command, "-socketPath", socket)
		}
		commands = append(commands, command)
		return nil
	}
	for _, name := range peers {
		if err := add("/spike/nexus/"+name, "nexus", name, c.StringSlice("selector"),
			splitCommaList(c.StringSlice("dns"))); err != nil {
			return nil, err
		}
	}
	for _, name := range keepers {
		if err := add("/spike/keeper/"+name, "keeper", name, c.StringSlice("selector"), nil); err != nil {
			return nil, err
		}
	}
	for _, r := range roles {
		role, selector, ok := strings.Cut(r, "=")
		path := secret.RolePath(secret.Role(role))
		if !ok || path == "" {
			return nil, usageErrorf("--role %q is not ROLE=SELECTOR such as superuser=unix:user:anna", r)
		}
		if err := add(path, role, role, []string{selector}, nil); err != nil {
			return nil, err
		}
	}
	return commands, nil
}
