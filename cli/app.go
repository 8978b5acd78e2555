// Package cli has the commands of spikectl. They can run inside another program, except "run", which
// takes over the process.
//
// Rules for the output:
//
//   - Data goes to standard output. Progress, warnings, errors and hints go to standard error.
//   - "--format json" and "yaml" print the same document. Tables are for people and may change.
//   - An error says what happened, to which object, and what to do next.
//
// Exit statuses: 0 is success. 1 is a usage error or a local failure. 2 is a refusal or failure
// of the cluster. 3 is a watch that cannot continue from its index.
//
// Secret values are never needed on the command line: key=- reads a value from standard input,
// and key=@file from a file.
package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/urfave/cli/v2"
	"github.com/xrash/smetrics"
	"golang.org/x/term"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

// Exit statuses.
const (
	ExitOK           = 0
	ExitLocalError   = 1 // usage error, or a local failure
	ExitRemoteError  = 2 // the cluster refused or failed
	ExitWatchExpired = 3 // the cluster no longer keeps the changes that a watch was to continue from
)

// cliParserMu is held while the library parses a command line. The library writes to its help flag
// and help command, which all command lines of the process share.
var cliParserMu sync.Mutex

// runBeforeEachAction makes each command call do before its action.
func runBeforeEachAction(commands []*cli.Command, hook func()) {
	for _, c := range commands {
		if action := c.Action; action != nil {
			c.Action = func(ctx *cli.Context) error {
				hook()
				return action(ctx)
			}
		}
		runBeforeEachAction(c.Subcommands, hook)
	}
}

// Main runs spikectl with args (without the program's name) and returns the exit status. Apart
// from its arguments, it uses only the environment.
func Main(ctx context.Context, args []string, in io.Reader, out, errOut io.Writer) int {
	if len(args) == 1 && args[0] == "--version" {
		args = []string{"version"}
	}
	out, errOut, bar := attachProgressBar(escapeIfTerminal(out), escapeIfTerminal(errOut))
	stdout := &stickyErrorWriter{w: out}
	cliParserMu.Lock()
	parsed := sync.OnceFunc(cliParserMu.Unlock)
	defer parsed()
	app := newApp(in, stdout, errOut)
	runBeforeEachAction(app.Commands, parsed)
	err := runApp(ctx, app, args)
	bar.Stop()
	if stdout.err != nil && (err == nil || errors.Is(err, stdout.err) || errors.As(err, new(exitStatusError))) {
		err = hintedError{
			fmt.Errorf("writing to standard output failed: %w", stdout.err),
			"the output is incomplete; a change that the command has made stays in effect",
		}
	}
	if err == nil {
		return ExitOK
	}
	var status exitStatusError
	if errors.As(err, &status) {
		return int(status)
	}
	fmt.Fprintln(errOut, "Error:", hideValues(err.Error(), args))
	var remote *secret.Error
	if errors.As(err, &remote) && remote.Code == secret.CodeUnavailable && remote.Cause != nil {
		fmt.Fprintln(errOut, "Cause:", unwrapURLError(remote.Cause))
	}
	if hint := hintForError(err); hint != "" {
		fmt.Fprintln(errOut, "Hint:", hint)
	}
	if secret.CodeOf(err) == secret.CodeWatchIndexCompacted {
		return ExitWatchExpired
	}
	if (remote != nil || errors.Is(err, errRemote)) && !errors.Is(err, errLocal) {
		return ExitRemoteError
	}
	return ExitLocalError
}

// runApp runs a command line, or prints the help that it asks for.
func runApp(ctx context.Context, app *cli.App, args []string) error {
	if len(args) > 0 && args[0] == "help" {
		return printHelp(app, args[1:])
	}
	args, err := reorderFlags(app, args)
	if help, ok := errors.AsType[helpRequest](err); ok {
		return printHelp(app, help)
	}
	if err != nil {
		return err
	}
	app.Metadata = map[string]any{commandLineKey: args}
	return app.RunContext(ctx, append([]string{"spikectl"}, args...))
}

// unwrapURLError removes the details that the HTTP client adds about the request.
func unwrapURLError(err error) error {
	var request *url.Error
	if errors.As(err, &request) {
		return request.Err
	}
	return err
}

// exitStatusError ends the program without a message, because the command has already printed one.
type exitStatusError int

func (e exitStatusError) Error() string { return fmt.Sprintf("exit status %d", int(e)) }

// errRemote marks failures of the cluster that have no code.
var errRemote = errors.New("remote")

// errLocal marks local failures that have a code.
var errLocal = errors.New("local")

// usageErrorf returns an error about wrong use of a command.
func usageErrorf(format string, args ...any) error { return fmt.Errorf(format, args...) }

// markLocalError marks err as a local failure.
func markLocalError(err error) error {
	if err == nil {
		return nil
	}
	return localError{err}
}

type localError struct{ error }

func (e localError) Unwrap() []error { return []error{e.error, errLocal} }

// hintedError is an error with its own hint, which overrides that of hintForError.
type hintedError struct {
	error
	hint string
}

func (e hintedError) Unwrap() error { return e.error }

// withRoleHint explains a denial of an operation that needs a certain role. No policy can grant
// such an operation. role is one role, or several as "a, b or c".
func withRoleHint(err error, role string) error {
	if secret.CodeOf(err) != secret.CodeDenied || isInvalidTokenError(err) {
		return err
	}
	one, _, _ := strings.Cut(strings.Replace(role, " or ", ",", 1), ",")
	return hintedError{
		&secret.Error{
			Code:    secret.CodeDenied,
			Message: "this operation requires the role " + role + ", which no policy can grant",
			Cause:   err,
		},
		"use an identity with that role (SPIFFE_ENDPOINT_SOCKET); for a cluster started by 'spikectl dev up': " +
			"eval \"$(spikectl dev env --role " + one + ")\"",
	}
}

func hintForError(err error) string {
	var own hintedError
	if errors.As(err, &own) {
		return own.hint
	}
	switch secret.CodeOf(err) {
	case secret.CodeSealed:
		return "see 'spikectl status'; a sealed peer unseals automatically from the Keepers, with " +
			"'spikectl operator restore FILE --identity KEY', or, if an operator sealed it, after " +
			"'spikectl operator unseal'"
	case secret.CodeUnavailable:
		switch remote := (*secret.Error)(nil); {
		case errors.As(err, &remote) && remote.Reason == client.ReasonNoSuchHost:
			return "check --address and SPIKE_NEXUS_API_URLS: this name does not resolve here"
		case errors.As(err, &remote) && remote.Reason == types.ReasonDraining:
			return "list more peers (--address, SPIKE_NEXUS_API_URLS), or undo the drain: " +
				"'spikectl cluster drain ID --undo'"
		case errors.Is(err, http.ErrSchemeMismatch) || errors.As(err, new(tls.RecordHeaderError)):
			return "the server at that address does not speak TLS: check that --address is the API address of a peer"
		case isCertificateRequiredError(err):
			return "the peer accepts no logins or sessions, because the cluster has no login rule or the peer is " +
				"sealed; an operator with an SVID can check both: 'spikectl login rule list'"
		case isUntrustedPeerError(err):
			return "the server belongs to another cluster or trust domain: " +
				"check --address, --trust-root and which identity you use (SPIFFE_ENDPOINT_SOCKET)"
		}
		return "see 'spikectl status', which works without a leader; to elect a leader, a majority of the peers " +
			"must be up"
	case secret.CodeWatchIndexCompacted:
		return "start over: list or read what you need with --format json, then watch --after the \"index\" of that " +
			"response"
	case secret.CodeDenied:
		return "check which identity you use (SPIFFE_ENDPOINT_SOCKET) and the policies ('spikectl policy list')"
	}
	if e := (*secret.Error)(nil); errors.As(err, &e) && e.Reason == secret.ReasonDeleted {
		return deletedVersionHint(e.ReadableVersions)
	}
	switch {
	case errors.Is(err, cluster.ErrDirInUse):
		return "stop the peer first"
	case errors.Is(err, identity.ErrUnavailable):
		return "for a cluster started by 'spikectl dev up': eval \"$(spikectl dev env)\""
	}
	return ""
}

func globalFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringSliceFlag{
			Name:    "address",
			Aliases: []string{"a"},
			EnvVars: []string{"SPIKE_NEXUS_API_URLS", "SPIKE_NEXUS_API_URL"},
			Usage:   "API `ADDRESS` of a peer, https://host:port; several are tried in order",
		},
		&cli.StringFlag{
			Name:    "socket",
			EnvVars: []string{identity.SocketEnv},
			Usage:   "SPIFFE Workload API `ADDRESS`, which provides your identity",
		},
		&cli.StringFlag{
			Name:    "spiffe-id",
			EnvVars: []string{"SPIKE_SPIFFE_ID"},
			Usage:   "SPIFFE `ID` to use if the SPIFFE agent provides several",
		},
		&cli.StringFlag{
			Name:    "cert",
			EnvVars: []string{"SPIKE_CERT"},
			Usage:   "PEM `FILE` with your certificate, instead of the agent's SVID",
		},
		&cli.StringFlag{
			Name:    "key",
			EnvVars: []string{"SPIKE_KEY"},
			Usage:   "PEM `FILE` with the private key of --cert, unless that file has it",
		},
		&cli.StringFlag{
			Name:    "ca",
			EnvVars: []string{"SPIKE_CA"},
			Usage:   "PEM `FILE` with the authorities of the peers, instead of the agent's bundle",
		},
		&cli.StringFlag{
			Name:    "context",
			EnvVars: []string{"SPIKE_CONTEXT"},
			Usage:   "use the settings of the context `NAME`",
		},
		&cli.StringFlag{
			Name:    "trust-root",
			EnvVars: []string{"SPIKE_TRUST_ROOT_NEXUS", "SPIKE_TRUST_ROOT"},
			Value:   defaultTrustRoot,
			Usage:   "trust `DOMAINS` of Nexus peers and gateways",
		},
		&cli.StringFlag{
			Name:    "format",
			Aliases: []string{"o", "f"},
			EnvVars: []string{"SPIKE_FORMAT"},
			Value:   "table",
			Usage:   "output `FORMAT`: table, json or yaml",
		},
		&cli.DurationFlag{
			Name:  "timeout",
			Value: 30 * time.Second,
			Usage: "timeout for the command, as a `DURATION`",
		},
	}
}

func newApp(in io.Reader, out, errOut io.Writer) *cli.App {
	app := &cli.App{
		Name:                 "spikectl",
		Usage:                "run and use a SPIKE HA secrets cluster",
		Version:              version.Release,
		Reader:               in,
		Writer:               out,
		ErrWriter:            synchronizeWriter(errOut),
		HideHelpCommand:      true,
		HideVersion:          true,
		EnableBashCompletion: true,
		ExitErrHandler:       func(*cli.Context, error) {},
		OnUsageError: func(_ *cli.Context, err error, _ bool) error {
			return usageErrorf("%w; see spikectl --help", err)
		},
		Flags: globalFlags(),
		Commands: []*cli.Command{
			secretCommand(), policyCommand(), quotaCommand(), whoamiCommand(), canICommand(), runCommand(),
			templateCommand(),
			cipherCommand(), objectCommand(), statusCommand(), doctorCommand(), clusterCommand(), bootstrapCommand(),
			keyringCommand(), snapshotCommand(), keeperCommand(), operatorCommand(), auditCommand(), spireCommand(),
			importCommand(), exportCommand(),
			loginCommand(), logoutCommand(), contextCommand(),
			devCommand(), completionCommand(), versionCommand(),
		},
		Action: func(c *cli.Context) error {
			if c.NArg() > 0 {
				return unknownCommandError(c.App.Commands, c.Args().First(), "spikectl")
			}
			return printHelp(c.App, nil)
		},
	}
	app.DisableSliceFlagSeparator = true // names may contain commas; flags that take lists use splitCommaList
	applyCommandDefaults(app.Commands, nil)
	return app
}

// applyCommandDefaults sets the common options of all commands. Errors about wrong use are printed only by
// Main. A group without a subcommand prints its help.
func applyCommandDefaults(commands []*cli.Command, parent []string) {
	for _, c := range commands {
		path := append(slices.Clone(parent), c.Name)
		c.OnUsageError, c.HideHelpCommand = onUsageError, true // "help" may be an argument
		if alias, ok := aliasByCommand[c.Name]; ok {
			c.Aliases = append(c.Aliases, alias)
		}
		if label, ok := progressLabelByCommand[strings.Join(path, " ")]; ok {
			c.Action = withProgressBar(label, c.Action)
		}
		for _, f := range c.Flags {
			switch f := f.(type) {
			case *cli.BoolFlag:
				f.DisableDefaultText = true
			case *cli.StringSliceFlag:
				f.KeepSpace = true
			}
		}
		refuseExtraArguments(c)
		if len(c.Subcommands) == 0 {
			addPathOrPeerCompletion(c)
			continue
		}
		applyCommandDefaults(c.Subcommands, path)
		if c.Action != nil { // a command of its own, whose argument may be none of the subcommands
			continue
		}
		c.Action = func(c *cli.Context) error {
			if c.NArg() > 0 && c.Args().First() != "help" {
				return unknownCommandError(c.Command.Subcommands, c.Args().First(), c.Command.HelpName)
			}
			return printHelp(c.App, slices.Concat(path, c.Args().Tail()))
		}
	}
}

// aliasByCommand are the second names of commands, in every group.
var aliasByCommand = map[string]string{"list": "ls", "delete": "rm", "remove": "rm"}

// unknownCommandError returns the error for an unknown command, with the most similar one there is.
func unknownCommandError(commands []*cli.Command, name, group string) error {
	similar, best := "", 0.8 // less is another word
	for _, c := range commands {
		if likeness := smetrics.JaroWinkler(c.Name, name, 0.7, 4); likeness > best {
			similar, best = fmt.Sprintf(" did you mean %q?", c.Name), likeness
		}
	}
	return usageErrorf("unknown command %q;%s see %s --help", hideValue(name), similar, group)
}

func onUsageError(c *cli.Context, err error, _ bool) error {
	const unknown = "flag provided but not defined"
	if text := err.Error(); takesKeyValuePairs(c.Command) &&
		(strings.HasPrefix(text, unknown) || strings.HasPrefix(text, "bad flag syntax")) {
		err = errors.New(unknown + " (it is not shown, because it may be a value)")
	}
	return usageErrorf("%w; see %s --help", err, c.Command.HelpName)
}

// connect returns the client of a command, and a context with the command's time limit. The
// caller must run done at the end.
func connect(c *cli.Context) (*client.Client, context.Context, func(), error) {
	cl, ctx, done, err := connectWithTimeout(c)
	if err != nil {
		return nil, nil, nil, err
	}
	heard := startSlowResponseWarning(c)
	return cl, ctx, func() { heard(); done() }, nil
}

// startSlowResponseWarning prints a note if no peer answers soon. The caller must call heard when one has
// answered.
func startSlowResponseWarning(c *cli.Context) (stopNotice func()) {
	return startSlowWarningWithSuffix(c, fmt.Sprintf(" for up to %s (--timeout)", c.Duration("timeout")))
}

func startSlowWarningWithSuffix(c *cli.Context, until string) (stopNotice func()) {
	printed := make(chan struct{})
	note := time.AfterFunc(slowResponseWarningDelay, func() {
		defer close(printed)
		fmt.Fprintf(c.App.ErrWriter, "no response from the peers yet; retrying%s\n", until)
	})
	return sync.OnceFunc(func() {
		if !note.Stop() {
			<-printed
		}
	})
}

// connectWithTimeout is connect without the note about missing answers.
func connectWithTimeout(c *cli.Context) (*client.Client, context.Context, func(), error) {
	if err := checkTimeout(c); err != nil {
		return nil, nil, nil, err
	}
	ctx, cancel := context.WithDeadline(c.Context, time.Now().Add(c.Duration("timeout")))
	cl, _, done, err := connectWithoutTimeout(c)
	if err != nil {
		cancel()
		return nil, nil, nil, err
	}
	progressBar(c).Start("waiting for the cluster")
	return cl, ctx, func() { done(); cancel() }, nil
}

// connectWithoutTimeout is connect for a command that runs until it is interrupted.
func connectWithoutTimeout(c *cli.Context) (cl *client.Client, ctx context.Context, done func(), err error) {
	settings, token, err := loadSettingsAndToken(c)
	if err != nil {
		return nil, nil, nil, err
	}
	cl, done, err = settings.newClient(c, client.Config{Token: token}, token != "")
	return cl, c.Context, done, err
}

func checkTimeout(c *cli.Context) error {
	if c.Duration("timeout") <= 0 {
		return usageErrorf("--timeout %s must be a positive duration", c.Duration("timeout"))
	}
	return nil
}

// isUntrustedPeerError reports whether this side and the peer do not trust each other's certificates.
func isUntrustedPeerError(err error) bool {
	var alert tls.AlertError
	var remote *net.OpError
	if e := (*secret.Error)(nil); errors.As(err, &e) && e.Cause != nil &&
		strings.Contains(e.Cause.Error(), "x509svid: ") { // go-spiffe has no type for this error
		return true
	}
	return errors.Is(err, identity.ErrNotNexus) || errors.As(err, &alert) ||
		errors.As(err, &remote) && remote.Op == "remote error" ||
		errors.As(err, new(x509.UnknownAuthorityError))
}

// slowResponseWarningDelay is the wait before a note about missing answers. It is longer than an election, and
// short enough that users do not assume a hang.
const slowResponseWarningDelay = 4 * time.Second

// splitCommaList splits the items at commas and removes blank ones.
func splitCommaList(given []string) (list []string) {
	for _, item := range strings.Split(strings.Join(given, ","), ",") {
		if item = strings.TrimSpace(item); item != "" {
			list = append(list, item)
		}
	}
	return list
}

// checkAgentSocket returns an error at once if no process serves the socket. identity.Open would
// wait, because services may start before their agent.
func checkAgentSocket(address string) error {
	if address == "" {
		address = identity.DefaultSocket
	}
	path := strings.TrimPrefix(strings.TrimPrefix(address, "unix:"), "//")
	if !strings.HasPrefix(path, "/") {
		return nil // identity.Open reports the error
	}
	conn, err := net.DialTimeout("unix", path, time.Second)
	if err != nil {
		return fmt.Errorf("%w: no SPIFFE agent is listening on the socket %s; set SPIFFE_ENDPOINT_SOCKET or --socket",
			identity.ErrUnavailable, path)
	}
	return conn.Close()
}

// clientAction is a command that talks to the cluster. It must check its arguments before it calls
// dial, so that users see typing errors at once.
type clientAction func(c *cli.Context, dial clientDialer) error

// clientDialer returns the client of a command, and the context that bounds it.
type clientDialer func() (*client.Client, context.Context, error)

// withClient runs an action and closes its client. If the cluster refuses something, the error begins
// with the command's first argument.
func withClient(action clientAction) cli.ActionFunc { return withConnection(connect, action) }

func withConnection(
	connect func(*cli.Context) (*client.Client, context.Context, func(), error), action clientAction,
) cli.ActionFunc {
	return func(c *cli.Context) (err error) {
		if err := checkOutputFormat(c); err != nil {
			return err
		}
		done := func() {}
		defer func() {
			done()
			err = withSessionHint(c, err)
			switch secret.CodeOf(err) {
			case secret.CodeNotFound, secret.CodeConflict, secret.CodeDenied:
				if thing := c.Args().First(); thing != "" && !strings.Contains(err.Error(), thing) {
					err = fmt.Errorf("%s: %w", thing, err)
				}
			}
		}()
		return action(c, func() (*client.Client, context.Context, error) {
			cl, ctx, end, err := connect(c)
			if err == nil {
				done = end
			}
			return cl, ctx, err
		})
	}
}

// checkArgCount checks the number of positional arguments. It must be from least to most. most < 0
// means any number.
func checkArgCount(c *cli.Context, minArgs, maxArgs int) error {
	n := c.NArg()
	words := strings.TrimSpace(c.Command.HelpName + " " + c.Command.ArgsUsage)
	switch {
	case n < minArgs:
		return usageErrorf("too few arguments; usage: %s", words)
	case maxArgs >= 0 && n > maxArgs:
		return usageErrorf("too many arguments; usage: %s", words)
	}
	return nil
}

// refuseExtraArguments makes a command refuse more arguments than its ArgsUsage names, so that none is ignored.
func refuseExtraArguments(command *cli.Command) {
	action, usage := command.Action, command.ArgsUsage
	if action == nil || strings.Contains(usage, "...") || strings.Contains(usage, "…") {
		return
	}
	command.Action = func(c *cli.Context) error {
		if err := checkArgCount(c, 0, len(strings.Fields(usage))); err != nil {
			return err
		}
		return action(c)
	}
}

func versionCommand() *cli.Command {
	return &cli.Command{Name: "version", Usage: "print the version", Action: func(c *cli.Context) error {
		if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
			return err
		}
		return printResult(c, map[string]string{"version": version.Release}, func(w io.Writer) {
			fmt.Fprintln(w, version.Release)
		})
	}}
}

// isStdinTerminal reports whether standard input is a terminal.
func isStdinTerminal(c *cli.Context) bool {
	in, ok := c.App.Reader.(*os.File)
	return ok && term.IsTerminal(int(in.Fd()))
}

// confirmIrreversible asks the user before an irreversible action, unless --yes is set. Without a terminal,
// it refuses the action.
func confirmIrreversible(c *cli.Context, question string) error {
	return confirmAction(c, question+" This cannot be undone")
}

// confirmAction is confirmIrreversible for a reversible action.
func confirmAction(c *cli.Context, question string) error {
	if c.Bool("yes") {
		return nil
	}
	if in, ok := c.App.Reader.(*os.File); ok {
		if info, err := in.Stat(); err == nil && info.Mode()&os.ModeCharDevice != 0 {
			fmt.Fprintf(c.App.ErrWriter, "%s. Type \"yes\": ", question)
			defer progressBar(c).EndPrompt()
			var answer string
			switch n, _ := fmt.Fscanln(in, &answer); {
			case answer == "yes":
				return nil
			case n > 0:
				return usageErrorf("canceled; nothing was changed")
			}
			fmt.Fprintln(c.App.ErrWriter) // for example, the end of /dev/null
		}
	}
	return usageErrorf("%s: add --yes to confirm", question)
}
