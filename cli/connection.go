package cli

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/userconfig"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	tokenEnv         = "SPIKE_TOKEN"
	defaultTrustRoot = "spike.ist"
	// commandLineKey is the key of the arguments in the application's metadata.
	commandLineKey = "command line"

	endedSessionHint = "log in again with 'spikectl login', or return to your other identity with 'spikectl logout'"
)

var errNoPeerAddress = errors.New("no peer address is configured: set SPIKE_NEXUS_API_URLS or --address, or use a " +
	"context; for a cluster started by 'spikectl dev up': eval \"$(spikectl dev env)\"")

// connectionSettings say which cluster a command uses, and with which identity. docs/logins.md has the rules.
type connectionSettings struct {
	userconfig.Context
	// environmentToken is SPIKE_TOKEN, unless that belongs to another cluster.
	environmentToken string
	// hasSocketFlag is set by --socket, and hasContextSocket by a context. Neither is set by the environment.
	hasSocketFlag, hasContextSocket bool
}

// isOnCommandLine reports whether a flag was typed. The library does not tell that from a flag's variable.
func isOnCommandLine(c *cli.Context, flagNames ...string) bool {
	args, _ := c.App.Metadata[commandLineKey].([]string)
	for _, arg := range args {
		if arg == "--" {
			break
		}
		name, _, _ := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		if strings.HasPrefix(arg, "-") && slices.Contains(flagNames, name) {
			return true
		}
	}
	return false
}

// textSettingsByFlag returns the settings that are one text.
func textSettingsByFlag(s *userconfig.Context) map[string]*string {
	return map[string]*string{
		"trust-root": &s.TrustRoot, "socket": &s.Socket, "spiffe-id": &s.SPIFFEID,
		"cert": &s.CertFile, "key": &s.KeyFile, "ca": &s.CAFile,
	}
}

// applyCommandLine overrides settings with the flags that were typed.
func applyCommandLine(c *cli.Context, s *userconfig.Context) {
	if isOnCommandLine(c, "address", "a") {
		s.Addresses = splitCommaList(c.StringSlice("address"))
	}
	if isOnCommandLine(c, "gateway") {
		s.Gateways = splitCommaList(c.StringSlice("gateway"))
	}
	for flag, setting := range textSettingsByFlag(s) {
		if isOnCommandLine(c, flag) {
			*setting = c.String(flag)
		}
	}
}

// loadConnectionSettings combines the flags, a context and the environment.
func loadConnectionSettings(c *cli.Context) (connectionSettings, error) {
	s := connectionSettings{environmentToken: os.Getenv(tokenEnv), hasSocketFlag: isOnCommandLine(c, "socket")}
	s.Addresses, s.Gateways = splitCommaList(c.StringSlice("address")), splitCommaList(c.StringSlice("gateway"))
	if len(s.Addresses) == 0 { // the first variable is set, but empty
		s.Addresses = splitCommaList([]string{os.Getenv("SPIKE_NEXUS_API_URL")})
	}
	for flag, setting := range textSettingsByFlag(&s.Context) {
		*setting = c.String(flag)
	}
	if name := c.String("context"); name != "" || len(s.Addresses)+len(s.Gateways) == 0 {
		if err := s.applyContext(name); err != nil {
			return s, err
		}
	}
	if s.hasSocketFlag && !isOnCommandLine(c, "cert") { // the flag beats a certificate from elsewhere
		s.CertFile, s.KeyFile = "", ""
	}
	if isOnCommandLine(c, "cert") { // a key from elsewhere belongs to another certificate
		s.KeyFile = ""
	}
	applyCommandLine(c, &s.Context)
	if s.KeyFile != "" && s.CertFile == "" {
		return s, usageErrorf("--key (SPIKE_KEY) is the private key of --cert, which is missing; " +
			"to select a named key for encryption, use --key-name")
	}
	return s, nil
}

// applyContext overrides the settings with a context. The name "" stands for the current one, if there is one.
func (s *connectionSettings) applyContext(name string) error {
	contexts, err := userconfig.LoadContexts()
	if name = cmp.Or(name, contexts.Current); err != nil || name == "" {
		return err
	}
	saved, exists := contexts.ByName[name]
	if !exists {
		return unknownContextError(name)
	}
	if os.Getenv("SPIKE_NEXUS_API_URLS")+os.Getenv("SPIKE_NEXUS_API_URL")+os.Getenv("SPIKE_GATEWAY_URLS") != "" {
		// The environment describes another cluster, so none of it may be used.
		s.Context, s.environmentToken = userconfig.Context{TrustRoot: defaultTrustRoot}, ""
		s.Socket = identity.DefaultSocket
	}
	if s.hasContextSocket = saved.Socket != ""; s.hasContextSocket || saved.CertFile != "" {
		s.CertFile, s.KeyFile, s.SPIFFEID = "", "", ""
	}
	s.Addresses, s.Gateways = saved.Addresses, saved.Gateways
	savedByFlag := textSettingsByFlag(&saved)
	for flag, setting := range textSettingsByFlag(&s.Context) {
		*setting = cmp.Or(*savedByFlag[flag], *setting)
	}
	return nil
}

// peerURLs returns the addresses in the form in which sessions have them.
func (s connectionSettings) peerURLs() (urls []string, err error) {
	for _, address := range s.Addresses {
		url, err := client.ParseAddress(address)
		if err != nil {
			return nil, markLocalError(err)
		}
		urls = append(urls, url)
	}
	return urls, nil
}

// savedToken returns the token of the session with these peers, or "". A session that cannot be used is an error, so
// that no command runs with another identity by surprise.
func (s connectionSettings) savedToken() (string, error) {
	urls, err := s.peerURLs()
	if err != nil {
		return "", err
	}
	sessions, err := userconfig.FindSessions(urls)
	if err != nil || len(sessions) == 0 {
		return "", err
	}
	session := sessions[0]
	if at := slices.IndexFunc(urls, func(url string) bool { return !session.HasAddress(url) }); at >= 0 {
		return "", hintedError{
			fmt.Errorf("your session is for %s, and is not sent to %s",
				strings.Join(session.Addresses, ", "), urls[at]),
			endedSessionHint,
		}
	}
	if !time.Now().Before(session.Expires) {
		return "", hintedError{
			fmt.Errorf("your session as %s expired at %s", session.SPIFFEID, formatTime(session.Expires)),
			endedSessionHint,
		}
	}
	return session.Token, nil
}

// token returns the token that identifies the caller, or "" if a certificate does.
func (s connectionSettings) token() (string, error) {
	switch {
	case s.CertFile != "" || s.hasSocketFlag:
		return "", nil
	case s.environmentToken == "":
		return s.savedToken()
	}
	return s.environmentToken, markLocalError(client.CheckToken(s.environmentToken))
}

// trustDomains returns the domains that --trust-root names.
func (s connectionSettings) trustDomains() ([]string, error) {
	var domains []string
	for name := range strings.SplitSeq(s.TrustRoot, ",") {
		domain, err := spiffeid.TrustDomainFromString(strings.TrimSpace(name))
		if err != nil {
			return nil, usageErrorf("--trust-root %q is not a trust domain", name)
		}
		domains = append(domains, domain.Name())
	}
	return domains, nil
}

// openIdentity returns the authorities, and the certificate unless isAnonymous is set. The caller must close it.
func (s connectionSettings) openIdentity(c *cli.Context, isAnonymous bool) (*identity.SVIDSource, error) {
	if isAnonymous {
		s.CertFile, s.KeyFile = "", ""
	}
	usesAgentSVID := !isAnonymous && s.CertFile == ""
	if usesAgentSVID && s.CAFile != "" && !s.hasSocketFlag && !s.hasContextSocket {
		return nil, hintedError{
			errors.New("you are not logged in, and --ca (SPIKE_CA) alone gives no client certificate"),
			"log in with 'spikectl login', or add --cert or --socket",
		}
	}
	if usesAgentSVID || s.CAFile == "" {
		if err := checkAgentSocket(s.Socket); err != nil && usesAgentSVID {
			return nil, err
		} else if err != nil {
			return nil, hintedError{err, "without an agent, --ca (SPIKE_CA) must name the authorities of the peers"}
		}
	}
	return identity.OpenClient(c.Context, identity.ClientOptions{
		Options: identity.Options{
			WorkloadAPISocket:  s.Socket,
			FirstSVIDTimeout:   min(10*time.Second, c.Duration("timeout")),
			IsOwnID:            func(id spiffeid.ID) bool { return s.SPIFFEID == "" || s.SPIFFEID == id.String() },
			FailIfUnregistered: true,
		},
		CertFile:    s.CertFile,
		KeyFile:     s.KeyFile,
		CAFile:      s.CAFile,
		IsAnonymous: isAnonymous,
	})
}

// newClient completes config, and returns a client of the peers. The caller must run done at the end.
func (s connectionSettings) newClient(
	c *cli.Context, config client.Config, isAnonymous bool,
) (cl *client.Client, done func(), err error) {
	domains, err := s.trustDomains()
	if err != nil {
		return nil, nil, err
	}
	if len(s.Addresses) == 0 {
		return nil, nil, errNoPeerAddress
	}
	source, err := s.openIdentity(c, isAnonymous)
	if err != nil {
		return nil, nil, err
	}
	config.Addresses, config.TLS = s.Addresses, source.ClientTLSConfig(identity.AuthorizeNexus(domains...))
	if cl, err = client.New(config); err != nil {
		source.Close()
		return nil, nil, markLocalError(err)
	}
	return cl, func() { cl.Close(); source.Close() }, nil
}

// newLoginClient returns a client without a certificate. --timeout bounds each call, because a person may take long
// between two calls. token may be "".
func (s connectionSettings) newLoginClient(c *cli.Context, token string) (cl *client.Client, done func(), err error) {
	return s.newClient(c, client.Config{Token: token, Timeout: c.Duration("timeout")}, true)
}

// loadSettingsAndToken returns the settings of a command, and its token or "".
func loadSettingsAndToken(c *cli.Context) (settings connectionSettings, token string, err error) {
	if settings, err = loadConnectionSettings(c); err == nil {
		token, err = settings.token()
	}
	return settings, token, err
}

// isInvalidTokenError reports whether the cluster has refused the token of a request.
func isInvalidTokenError(err error) bool {
	e, ok := errors.AsType[*secret.Error](err)
	return ok && e.Reason == types.ReasonInvalidToken
}

// withSessionHint explains a denial to a caller with a token, for which the usual hints about the socket are wrong.
func withSessionHint(c *cli.Context, err error) error {
	if secret.CodeOf(err) != secret.CodeDenied {
		return err
	}
	settings, token, _ := loadSettingsAndToken(c)
	switch {
	case token == "":
		return err
	case !isInvalidTokenError(err):
		return hintedError{err, "this command used the session of your login, which 'spikectl whoami' shows; " +
			"to use an SVID instead, add --socket or --cert"}
	case settings.environmentToken != "":
		return hintedError{err, "the token is from " + tokenEnv + ": replace or unset that variable"}
	}
	return hintedError{err, endedSessionHint}
}

// isCertificateRequiredError reports whether a peer has refused a handshake without a certificate.
func isCertificateRequiredError(err error) bool {
	e, ok := errors.AsType[*secret.Error](err)
	// Package tls has no exported type for an alert that it receives.
	return ok && e.Cause != nil && strings.Contains(e.Cause.Error(), "tls: certificate required")
}
