package cli

import (
	"context"
	"crypto/tls"
	"errors"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

func objectCommand() *cli.Command {
	return &cli.Command{Name: "object", Usage: "use and manage the S3 gateway", Subcommands: []*cli.Command{
		{
			Name:   "credentials",
			Usage:  "print temporary S3 credentials for your identity, for AWS's credential_process",
			Flags:  []cli.Flag{gatewayFlag()},
			Action: printObjectCredentials,
		},
		objectBucketCommand(),
		objectLocateCommand(),
		objectBackendCommand(),
		objectPolicyCommand(),
	}}
}

func gatewayFlag() cli.Flag {
	return &cli.StringSliceFlag{
		Name:    "gateway",
		EnvVars: []string{"SPIKE_GATEWAY_URLS"},
		Usage:   "`ADDRESS` of a gateway's control port, https://host:port; several are tried in order",
	}
}

func printObjectCredentials(c *cli.Context) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		credentials, err := gateway.Credentials(ctx)
		if err != nil {
			return err
		}
		return printJSON(c.App.Writer, credentials) // the SDKs read no other format
	})
}

// withGatewayClient calls do with a client of the gateways, and a context that --timeout bounds.
func withGatewayClient(c *cli.Context, action func(context.Context, *objects.Client) error) error {
	progressBar(c).Start("waiting for the gateway")
	addresses := gatewayAddresses(c)
	return withGatewayTLS(c, addresses, func(config *tls.Config) error {
		gateway := objects.NewClient(addresses, config)
		defer gateway.Close()
		ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
		defer cancel()
		return withGatewayHint(action(ctx, gateway))
	})
}

// gatewayAddresses returns the addresses from --gateway or from the context. withGatewayTLS reports wrong settings.
func gatewayAddresses(c *cli.Context) []string {
	settings, _ := loadConnectionSettings(c)
	return settings.Gateways
}

// withGatewayTLS checks the flags and the addresses, and calls action with the TLS settings for gateways.
func withGatewayTLS(c *cli.Context, addresses []string, action func(*tls.Config) error) error {
	settings, err := loadConnectionSettings(c)
	if err != nil {
		return err
	}
	domains, err := settings.trustDomains()
	if err := errors.Join(err, checkOutputFormat(c)); err != nil {
		return err
	}
	if c.Duration("timeout") <= 0 {
		return usageErrorf("--timeout %s must be a positive duration", c.Duration("timeout"))
	}
	if len(addresses) == 0 {
		return usageErrorf("no gateway address is configured: set SPIKE_GATEWAY_URLS or --gateway; " +
			`after 'spikectl dev up --objects': eval "$(spikectl dev env)"`)
	}
	for _, address := range addresses {
		if _, err := client.ParseAddress(address); err != nil {
			return usageErrorf("--gateway %q is not in the form https://host:port", address)
		}
	}
	if token, err := settings.token(); err != nil {
		return err
	} else if token != "" {
		return hintedError{
			errors.New("a gateway needs an SVID, and does not accept the session of a login"),
			"add --socket or --cert to use an SVID for this command",
		}
	}
	source, err := settings.openIdentity(c, false)
	if err != nil {
		return err
	}
	defer source.Close()
	return action(identity.RequireTLS13(source.ClientTLSConfig(identity.AuthorizeGateway(domains...))))
}

// withGatewayHint replaces the usual hints, which are about Nexus. A gateway's own refusal needs none,
// because its message ends with the next step.
func withGatewayHint(err error) error {
	var e *secret.Error
	switch {
	case !errors.As(err, &e):
		return err
	case e.Cause == nil:
		return hintedError{err, ""}
	case errors.Is(err, identity.ErrNotGateway) || isUntrustedPeerError(err):
		return hintedError{err, "--gateway takes the control port of a gateway, not its S3 port; " +
			"also check --trust-root and your identity (SPIFFE_ENDPOINT_SOCKET)"}
	}
	return hintedError{err, "check that the gateway runs, and its address (--gateway, SPIKE_GATEWAY_URLS)"}
}
