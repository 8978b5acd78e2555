package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

const noRoleText = "none: access is determined by policies"

func whoamiCommand() *cli.Command {
	return &cli.Command{
		Name:  "whoami",
		Usage: "show which identity you have, and its role",
		Action: func(c *cli.Context) error {
			if err := checkArgCount(c, 0, 0); err != nil {
				return err
			}
			if err := checkOutputFormat(c); err != nil {
				return err
			}
			settings, token, err := loadSettingsAndToken(c)
			if err != nil {
				return err
			}
			if token != "" {
				return withClient(showSession)(c)
			}
			source, err := settings.openIdentity(c, false)
			if err != nil {
				return err
			}
			defer source.Close()
			id := source.ID()
			domain := []string{id.TrustDomain().Name()}
			caller := secret.TrustDomains{
				Nexus:     domain,
				Keeper:    domain,
				Pilot:     domain,
				Bootstrap: domain,
				Lite:      domain,
			}.ParseCaller(domain[0], id.Path())
			response := struct {
				ID      string    `json:"spiffeId"`
				Role    string    `json:"role,omitempty"`
				Expires time.Time `json:"expires"`
			}{id.String(), string(caller.Role), source.Expiry()}
			renewal := ", then renewed"
			if settings.CertFile != "" {
				renewal = ""
			}
			return printResult(c, response, func(w io.Writer) {
				fmt.Fprintf(w, "identity:  %s\nrole:      %s\nuntil:     %s%s\n",
					response.ID, cmp.Or(response.Role, noRoleText), formatTime(response.Expires), renewal)
			})
		},
	}
}

func canICommand() *cli.Command {
	return &cli.Command{
		Name:      "can-i",
		Usage:     "check whether you have a permission on a path; exit status 2 means no",
		ArgsUsage: "read|write|list|execute|super PATH",
		Flags: []cli.Flag{&cli.StringFlag{
			Name:  "as",
			Usage: "check for this SPIFFE `ID` instead; requires permission to read policies",
		}},
		Action: withClient(runCanI),
	}
}

func runCanI(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 2, 2); err != nil {
		return err
	}
	verb, path := c.Args().Get(0), c.Args().Get(1)
	if _, err := secret.ParsePermissions([]string{verb}); err != nil {
		return usageErrorf("%q is not one of read, write, list, execute, super", verb)
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.Rights(ctx, c.String("as"), path)
	if err != nil {
		return err
	}
	at := slices.IndexFunc(response.Rights, func(r types.Right) bool { return r.Permission == verb })
	allowed, by := at >= 0, ""
	if allowed {
		by = response.Rights[at].GrantedBy
	}
	err = printResult(c, struct {
		Allowed   bool   `json:"allowed"`
		GrantedBy string `json:"by,omitempty"`
	}{allowed, by}, func(w io.Writer) {
		switch {
		case !allowed:
			fmt.Fprintln(w, "no")
		case by != "":
			fmt.Fprintln(w, "yes:", by)
		default:
			fmt.Fprintln(w, "yes")
		}
	})
	if err == nil && !allowed {
		return exitStatusError(ExitRemoteError)
	}
	return err
}
