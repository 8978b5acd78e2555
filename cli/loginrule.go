package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/login"
)

func loginRuleCommand() *cli.Command {
	return &cli.Command{
		Name:  "rule",
		Usage: "manage the rules that turn a JWT into an identity",
		Subcommands: []*cli.Command{
			{
				Name:      "put",
				Usage:     "create or replace a login rule, which ends its sessions",
				ArgsUsage: "NAME",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "provider", Usage: "`KIND`: oidc, github, gitlab, kubernetes, spiffe or jwt"},
					&cli.StringFlag{Name: "issuer", Usage: "`URL` in the claim iss; for spiffe, spiffe://TRUST-DOMAIN"},
					&cli.StringFlag{Name: "audience", Usage: "required `AUDIENCE`; for oidc, the client id"},
					&cli.StringSliceFlag{
						Name: "claim",
						Usage: "required claim, as `NAME=TEXT` or NAME:=JSON; repeat a name for alternatives; " +
							"/A/B names a nested claim",
					},
					&cli.StringFlag{
						Name:  "identity",
						Usage: "`PATH` of the SPIFFE id, in which {NAME} stands for a claim",
					},
					&cli.DurationFlag{
						Name:  "lifetime",
						Value: login.DefaultSessionLifetime,
						Usage: "`DURATION` of a session",
					},
					&cli.StringSliceFlag{Name: "scope", Usage: "`SCOPE` that a person's login asks for, beside openid"},
					&cli.BoolFlag{Name: "allow-device-flow", Usage: "allow --device, which can be phished"},
					&cli.StringFlag{
						Name:  "keys-file",
						Usage: "`FILE` with the provider's JWK set, instead of discovery",
					},
					&cli.StringFlag{Name: "keys-url", Usage: "`URL` of the provider's JWK set, instead of discovery"},
					&cli.StringFlag{
						Name:  "provider-ca",
						Usage: "PEM `FILE` with the authorities of the provider's server",
					},
				},
				Action: withClient(putLoginRule),
			},
			{
				Name:   "list",
				Usage:  "list the login rules; --format json shows all fields",
				Action: withClient(listLoginRules),
			},
			{
				Name:      "delete",
				Usage:     "delete a login rule, which ends its sessions",
				ArgsUsage: "NAME",
				Action:    withClient(deleteLoginRule),
			},
		},
	}
}

func revokeCommand() *cli.Command {
	return &cli.Command{
		Name:  "revoke",
		Usage: "end all sessions of an identity or of a rule, on all peers; new logins stay possible",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "identity", Usage: "end the sessions of this SPIFFE `ID`"},
			&cli.StringFlag{Name: "rule", Usage: "end the sessions of the login rule `NAME`"},
		},
		Action: withClient(revokeSessions),
	}
}

// parseClaim reads one value of --claim.
func parseClaim(text string) (name string, value any, err error) {
	name, valueText, hasValue := strings.Cut(text, "=")
	name, isJSON := strings.CutSuffix(name, ":")
	switch {
	case !hasValue || name == "" || valueText == "": // an empty value is usually an unset variable
		return "", nil, usageErrorf("--claim must have the form NAME=TEXT or NAME:=JSON, with a value")
	case !isJSON:
		return name, valueText, nil
	case json.Unmarshal([]byte(valueText), &value) == nil:
		switch value.(type) {
		case string, bool, float64:
			return name, value, nil
		}
	}
	return "", nil, usageErrorf("--claim %s: after := must follow a number, true, false or a quoted text", name)
}

func loginRuleFromFlags(c *cli.Context) (types.LoginRule, error) {
	lifetime := c.Duration("lifetime")
	rule := types.LoginRule{
		Name:            c.Args().First(),
		Provider:        c.String("provider"),
		Issuer:          c.String("issuer"),
		Audience:        c.String("audience"),
		Claims:          map[string][]any{},
		Identity:        c.String("identity"),
		LifetimeSeconds: uint32(lifetime / time.Second),
		Scopes:          c.StringSlice("scope"),
		AllowDeviceFlow: c.Bool("allow-device-flow"),
		KeysURL:         c.String("keys-url"),
	}
	if lifetime <= 0 || lifetime > login.MaxSessionLifetime || lifetime%time.Second != 0 {
		return rule, usageErrorf("--lifetime must be whole seconds, from 1s to 24h")
	}
	for _, text := range c.StringSlice("claim") {
		name, value, err := parseClaim(text)
		if err != nil {
			return rule, err
		}
		rule.Claims[name] = append(rule.Claims[name], value)
	}
	if c.IsSet("keys-file") {
		keys, err := readInput(c, c.String("keys-file"))
		if rule.Keys = keys; err != nil || !json.Valid(keys) {
			return rule, cmp.Or(err, usageErrorf("--keys-file must hold a JWK set, which is JSON"))
		}
	}
	if c.IsSet("provider-ca") {
		authorities, err := readInput(c, c.String("provider-ca"))
		if rule.CA = string(authorities); err != nil || rule.CA == "" {
			return rule, cmp.Or(err, usageErrorf("--provider-ca names an empty file"))
		}
	}
	return rule, nil
}

func putLoginRule(c *cli.Context, dial clientDialer) error {
	rule, err := loginRuleFromFlags(c)
	if err := cmp.Or(checkArgCount(c, 1, 1), requireFlags(c, "provider", "audience"), err); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.PutLoginRule(ctx, rule)
	if err != nil {
		return withRoleHint(err, "superuser")
	}
	return printResult(c, response, func(w io.Writer) {
		fmt.Fprintf(w, "stored the login rule %s\n", rule.Name)
		if response.ExampleID != "" {
			fmt.Fprintf(w, "example of its ids:   %s\npolicies for that id: %s\n",
				response.ExampleID, cmp.Or(strings.Join(response.MatchingPolicies, ", "), "none"))
		}
	})
}

func listLoginRules(c *cli.Context, dial clientDialer) error {
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	rules, err := cl.ListLoginRules(ctx)
	if err != nil {
		return withRoleHint(err, "superuser or admin")
	}
	return printResult(c, types.LoginRulesResponse{Rules: rules}, func(w io.Writer) {
		rows := [][]string{{"NAME", "PROVIDER", "ISSUER", "AUDIENCE", "IDENTITY", "LIFETIME"}}
		for _, r := range rules {
			lifetime := time.Duration(r.LifetimeSeconds) * time.Second
			rows = append(rows,
				[]string{r.Name, r.Provider, r.Issuer, r.Audience, cmp.Or(r.Identity, "-"), lifetime.String()})
		}
		printTable(w, rows...)
	})
}

func deleteLoginRule(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.DeleteLoginRule(ctx, c.Args().First())
	if err != nil {
		return withRoleHint(err, "superuser")
	}
	return printResult(c, response, func(w io.Writer) {
		fmt.Fprintf(w, "deleted the login rule %s, and ended its sessions\n", c.Args().First())
	})
}

func revokeSessions(c *cli.Context, dial clientDialer) error {
	request := types.RevokeRequest{SPIFFEID: c.String("identity"), Rule: c.String("rule")}
	if (request.SPIFFEID == "") == (request.Rule == "") {
		return usageErrorf("specify either --identity or --rule")
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.RevokeSessions(ctx, request)
	if err != nil {
		return withRoleHint(err, "superuser or admin")
	}
	return printResult(c, response, func(w io.Writer) {
		fmt.Fprintf(w, "ended all sessions of %s; new logins stay possible\n",
			cmp.Or(request.SPIFFEID, "the rule "+request.Rule))
	})
}
