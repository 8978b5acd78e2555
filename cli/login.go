package cli

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/userconfig"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

func loginCommand() *cli.Command {
	return &cli.Command{
		Name:  "login",
		Usage: "log in as a person or a CI job, and manage logins",
		Description: "A person logs in with a browser. A job of GitHub Actions needs --audience, and one of GitLab " +
			"CI the variable " + idTokenEnv + ". Later commands use the session for the same peers.",
		Flags:  loginFlags(),
		Before: refuseLoginFlagsForSubcommand,
		Action: runLogin,
		Subcommands: []*cli.Command{
			{Name: "token", Usage: "print the token of the saved session, as for VAULT_TOKEN", Action: printToken},
			{
				Name:  "explain",
				Usage: "show the claims of a JWT, and to administrators what each rule makes of it",
				Description: "It gets the JWT as a login does, and makes no session. The claims cannot be used to " +
					"log in, so you can send them to an administrator.",
				Flags:  loginFlags(),
				Action: withClient(explainLogin),
			},
			loginRuleCommand(), revokeCommand(),
		},
	}
}

func logoutCommand() *cli.Command {
	return &cli.Command{Name: "logout", Usage: "end your session on all peers, and delete its token", Action: runLogout}
}

// refuseLoginFlagsForSubcommand keeps a flag of the login itself from being ignored.
func refuseLoginFlagsForSubcommand(c *cli.Context) error {
	if flags := c.LocalFlagNames(); len(flags) > 0 && findCommand(c.Command.Subcommands, c.Args().First()) != nil {
		return usageErrorf("--%s is not valid here; see %s %s --help", flags[0], c.Command.HelpName, c.Args().First())
	}
	return nil
}

func runLogin(c *cli.Context) error {
	settings, err := loadConnectionSettings(c)
	if err := cmp.Or(checkOutputFormat(c), checkTimeout(c), checkLoginFlags(c), err); err != nil {
		return err
	}
	cl, done, err := settings.newLoginClient(c, "")
	if err != nil {
		return err
	}
	defer done()
	request, err := obtainJWT(c, settings)
	if err != nil {
		return err
	}
	session, err := requestSession(c, cl, request)
	if err != nil {
		return err
	}
	saved := userconfig.Session{
		Addresses: cl.Peers(), Token: session.Token, SPIFFEID: session.SPIFFEID, Expires: session.Expires,
	}
	if err := saved.Save(); err != nil {
		return hintedError{
			fmt.Errorf("cannot save the session: %w", err),
			"set " + userconfig.DirEnv + " to a directory that you can write",
		}
	}
	if settings.CertFile != "" || settings.environmentToken != "" {
		fmt.Fprintf(c.App.ErrWriter,
			"Warning: commands do not use this session while --cert (SPIKE_CERT) or %s is set\n", tokenEnv)
	}
	return printSession(c, session)
}

// requestSession sends a JWT to the cluster. If several rules accept it, a person at a terminal chooses one.
func requestSession(c *cli.Context, cl *client.Client, request types.LoginRequest) (types.Session, error) {
	progressBar(c).Start("waiting for the cluster")
	heard := startSlowResponseWarning(c)
	session, err := cl.Login(c.Context, request)
	heard()
	refusal, isRefused := errors.AsType[*secret.Error](err)
	switch {
	case isRefused && refusal.Code == secret.CodeDenied:
		return session, hintedError{err, "'spikectl login explain' with the same flags shows the claims of your JWT"}
	case !isRefused || refusal.Reason != types.ReasonSeveralRules:
		return session, err
	case isStdinTerminal(c) && request.Rule == "":
		fmt.Fprintf(c.App.ErrWriter, "%s: ", refusal.Message)
		_, _ = fmt.Fscanln(c.App.Reader, &request.Rule)
		progressBar(c).EndPrompt()
		if request.Rule != "" {
			return requestSession(c, cl, request)
		}
	}
	return session, hintedError{err, "add --rule with one of these names"}
}

// printSession prints all but the token.
func printSession(c *cli.Context, session types.Session) error {
	session.Token = ""
	return printResult(c, session, func(w io.Writer) {
		fmt.Fprintf(w, "identity:  %s\nrole:      %s\nlogin:     %s\nuntil:     %s\n",
			session.SPIFFEID, cmp.Or(session.Role, noRoleText), session.Login, formatTime(session.Expires))
	})
}

// showSession is whoami for a caller with a token. Only the cluster knows whether the session has ended.
func showSession(c *cli.Context, dial clientDialer) error {
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	session, err := cl.Session(ctx)
	if err != nil {
		return err
	}
	return printSession(c, session)
}

func printToken(c *cli.Context) error {
	settings, err := loadConnectionSettings(c)
	if err := cmp.Or(checkOutputFormat(c), err); err != nil {
		return err
	}
	token, err := settings.savedToken()
	switch {
	case err != nil:
		return err
	case len(settings.Addresses) == 0:
		return errNoPeerAddress
	case token == "":
		return hintedError{errors.New("you are not logged in at these peers"), "log in with 'spikectl login'"}
	}
	return printResult(c, map[string]string{"token": token}, func(w io.Writer) { fmt.Fprintln(w, token) })
}

// runLogout ends the session of SPIKE_TOKEN, or else the saved one. It deletes a saved token even if the cluster does
// not respond, because that token would keep an operator from using the agent's identity.
func runLogout(c *cli.Context) error {
	settings, err := loadConnectionSettings(c)
	if err := cmp.Or(checkOutputFormat(c), checkTimeout(c), err); err != nil {
		return err
	}
	if token := settings.environmentToken; token != "" {
		if err := markLocalError(client.CheckToken(token)); err != nil {
			return err
		}
		if err := endSession(c, settings, token); err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "ended the session of %s; unset that variable\n", tokenEnv)
		return nil
	}
	urls, err := settings.peerURLs()
	if err != nil || len(urls) == 0 {
		return cmp.Or(err, errNoPeerAddress)
	}
	sessions, err := userconfig.FindSessions(urls)
	if err == nil && len(sessions) == 0 {
		fmt.Fprintln(c.App.ErrWriter, "you are not logged in at these peers")
	}
	for _, session := range sessions {
		err = cmp.Or(err, endSavedSession(c, settings, session))
	}
	return err
}

func endSavedSession(c *cli.Context, settings connectionSettings, session userconfig.Session) error {
	if err := session.Delete(); err != nil {
		return err
	}
	if settings.Addresses = session.Addresses; time.Now().Before(session.Expires) {
		if err := endSession(c, settings, session.Token); err != nil {
			return hintedError{err, fmt.Sprintf("the token was deleted here, but a copy may work until %s; "+
				"an administrator can end it with 'spikectl login revoke --identity %s'",
				formatTime(session.Expires), session.SPIFFEID)}
		}
	}
	fmt.Fprintf(c.App.ErrWriter, "logged out %s\n", session.SPIFFEID)
	return nil
}

// endSession succeeds also if the session has ended before.
func endSession(c *cli.Context, settings connectionSettings, token string) error {
	cl, done, err := settings.newLoginClient(c, token)
	if err != nil {
		return err
	}
	defer done()
	progressBar(c).Start("waiting for the cluster")
	defer startSlowResponseWarning(c)()
	if err := cl.Logout(c.Context); !isInvalidTokenError(err) {
		return err
	}
	return nil
}

// decodeClaims returns the claims of a JWT without verifying it.
func decodeClaims(jwt string) (claims map[string]json.RawMessage, err error) {
	if parts := strings.Split(jwt, "."); len(parts) == 3 {
		payload, err := base64.RawURLEncoding.DecodeString(parts[1])
		if err == nil && json.Unmarshal(payload, &claims) == nil && claims != nil {
			return claims, nil
		}
	}
	return nil, errors.New("the input is not a signed JWT")
}

func explainLogin(c *cli.Context, dial clientDialer) error {
	settings, err := loadConnectionSettings(c)
	if err := cmp.Or(checkTimeout(c), checkLoginFlags(c), err); err != nil {
		return err
	}
	request, err := obtainJWT(c, settings)
	if err != nil {
		return err
	}
	var explanation struct {
		Claims  map[string]json.RawMessage `json:"claims"`
		Results []types.LoginRuleResult    `json:"results,omitempty"`
	}
	if explanation.Claims, err = decodeClaims(request.JWT); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err == nil {
		explanation.Results, err = cl.ExplainLogin(ctx, request)
	}
	if err != nil && (cl == nil || secret.CodeOf(err) == secret.CodeDenied) {
		fmt.Fprintf(c.App.ErrWriter, "the rules were not checked, which needs the role superuser or admin: %v\n", err)
		err = nil
	}
	return cmp.Or(printResult(c, explanation, func(w io.Writer) {
		rows := [][]string{{"CLAIM", "VALUE (NOT VERIFIED)"}}
		for _, name := range slices.Sorted(maps.Keys(explanation.Claims)) {
			rows = append(rows, []string{name, string(explanation.Claims[name])})
		}
		printTable(w, rows...)
		printRuleResults(w, explanation.Results)
	}), err)
}

func printRuleResults(w io.Writer, results []types.LoginRuleResult) {
	if len(results) == 0 {
		return
	}
	rows := [][]string{{"RULE", "RESULT"}}
	for _, result := range results {
		text := "accepts it as " + result.SPIFFEID
		if result.Problem != "" {
			text = "refuses it: " + result.Problem
		}
		rows = append(rows, []string{result.Rule, text})
	}
	fmt.Fprintln(w)
	printTable(w, rows...)
}
