package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/devcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

func devCommand() *cli.Command {
	dir := &cli.StringFlag{
		Name:    "dir",
		Aliases: []string{"d"},
		Value:   devcluster.DefaultDir,
		Usage:   "`DIRECTORY` of the cluster",
	}
	process := func(op, usage string) *cli.Command {
		return &cli.Command{
			Name:      op,
			Usage:     usage,
			ArgsUsage: "NAME...|all",
			Flags:     []cli.Flag{dir},
			Action:    devProcessAction(op),
		}
	}
	return &cli.Command{
		Name:  "dev",
		Usage: "run a whole cluster on this machine, for development",
		Subcommands: []*cli.Command{
			{
				Name:   "up",
				Usage:  "start a new development cluster, or restart a stopped one",
				Flags:  append([]cli.Flag{dir}, devUpFlags()...),
				Action: devUp,
			},
			{
				Name:   "down",
				Usage:  "stop the development cluster and keep its data",
				Flags:  []cli.Flag{dir},
				Action: devDown,
			},
			{Name: "status", Usage: "show the processes and the cluster", Flags: []cli.Flag{dir}, Action: devStatus},
			{
				Name:  "env",
				Usage: "print the environment variables for using the cluster: eval \"$(spikectl dev env)\"",
				Flags: []cli.Flag{dir, &cli.StringFlag{
					Name:  "role",
					Value: "superuser",
					Usage: "`ROLE` to act as: " + strings.Join(devRoles, ", "),
				}},
				Action: devEnv,
			},
			{Name: "identity", Usage: "manage the SPIFFE identities of test applications", Subcommands: []*cli.Command{
				{
					Name:      "add",
					Usage:     "give an application an identity and print its SPIFFE_ENDPOINT_SOCKET",
					ArgsUsage: "workload/NAME|ROLE",
					Action:    devAddIdentity,
					Flags: []cli.Flag{dir, &cli.StringFlag{
						Name: "write",
						Usage: "write its certificate, key and trust bundle as PEM files into `DIRECTORY`; " +
							"they expire within an hour",
					}},
				},
			}},
			{
				Name:      "start",
				Usage:     "start stopped processes, and wait until the peers are ready",
				ArgsUsage: "NAME...|all",
				Action:    devProcessAction("start"),
				Flags: []cli.Flag{dir, &cli.DurationFlag{
					Name:  "wait",
					Value: 30 * time.Second,
					Usage: "maximum `DURATION` to wait; 0 does not wait",
				}},
			},
			process("stop", "stop processes gracefully"),
			process("kill", "kill processes at once (SIGKILL)"),
			{
				Name:   "supervise",
				Hidden: true,
				Flags:  append([]cli.Flag{dir}, devUpFlags()...),
				Action: superviseDevCluster,
			},
		},
	}
}

// devRoles are the roles for 'dev env'. Each has a SPIFFE path.
var devRoles = []string{"superuser", "admin", "operator", "recover", "restore", "auditor", "bootstrap", "lite"}

func spiffePathForRole(role string) (string, bool) {
	switch {
	case role == "bootstrap":
		return "/spike/bootstrap", true
	case role == "lite":
		return "/spike/workload/role/lite", true
	case slices.Contains(devRoles, role):
		return devcluster.SPIFFEPathForRole(role), true
	}
	return "", false
}

func dialDevCluster(c *cli.Context, minArgs, maxArgs int) (*devcluster.ControlClient, error) {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, minArgs, maxArgs)); err != nil {
		return nil, err
	}
	return devcluster.Dial(c.String("dir"))
}

// devStopTimeout is the longest time for 'dev down'. Even stopping every process by force takes
// less.
const devStopTimeout = 90 * time.Second

func devDown(c *cli.Context) error {
	remote, err := dialDevCluster(c, 0, 0)
	if err != nil {
		return err
	}
	fmt.Fprintln(c.App.ErrWriter, "stopping the peers, then the Keepers …")
	ctx, cancel := context.WithTimeout(c.Context, devStopTimeout)
	defer cancel()
	if err := remote.Stop(ctx); err != nil {
		return err
	}
	fmt.Fprintf(c.App.ErrWriter, "all processes are stopped; the data is kept in %s\n", c.String("dir"))
	return nil
}

// devStatusResponse is the document of "dev status".
type devStatusResponse struct {
	devcluster.SupervisorReport
	Cluster *types.Status `json:"cluster"` // null if no peer answers
}

func devStatus(c *cli.Context) error {
	remote, err := dialDevCluster(c, 0, 0)
	if err != nil {
		return err
	}
	var response devStatusResponse
	if response.SupervisorReport, err = remote.Report(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(c.Context, min(5*time.Second, c.Duration("timeout")))
	defer cancel()
	status, failed := remote.Status(ctx)
	if failed == nil {
		response.Cluster = &status
	}
	err = printResult(c, response, func(w io.Writer) {
		rows := [][]string{{"PROCESS", "PID", "STATE", "ADDRESS"}}
		for _, p := range response.Processes {
			pid, state := "-", string(p.State)
			if p.PID != 0 {
				pid = strconv.Itoa(p.PID)
			}
			if p.State == process.ExitedUnexpectedly {
				state = formatProcessExit(p.ExitDetail)
			}
			rows = append(rows, []string{p.Name, pid, state, p.Address})
		}
		printTable(w, rows...)
		if failed == nil {
			fmt.Fprintln(w)
			printStatus(w, status)
		}
	})
	return errors.Join(err, failed)
}

// formatProcessExit describes how a process ended without a dev command. Exit status 0 means that it was
// stopped in another way, so it did not die.
func formatProcessExit(exitReason string) string {
	if exitReason == "exit status 0" {
		return "ended (" + exitReason + ")"
	}
	return string(process.ExitedUnexpectedly) + " (" + exitReason + ")"
}

func devEnv(c *cli.Context) error {
	path, ok := spiffePathForRole(c.String("role"))
	if !ok {
		return usageErrorf(
			"unknown role %q: choose one of %s; 'spikectl dev identity add' creates identities for applications",
			c.String("role"), strings.Join(devRoles, ", "))
	}
	remote, err := dialDevCluster(c, 0, 0)
	if err != nil {
		return err
	}
	socket, shape, err := remote.IdentitySocket(path)
	if err != nil {
		return err
	}
	vaultFiles, err := remote.WriteVaultFiles(path)
	if err != nil {
		return err
	}
	type variable struct{ name, value string }
	variables := []variable{
		{"SPIFFE_ENDPOINT_SOCKET", socket},
		{"SPIKE_NEXUS_API_URLS", strings.Join(shape.APIURLs(), ",")},
		{"SPIKE_NEXUS_API_URL", shape.APIURL(1)},
		{"SPIKE_TRUST_ROOT", localcluster.TrustDomain},
	}
	for _, of := range []string{"NEXUS", "KEEPER", "PILOT", "BOOTSTRAP", "LITE_WORKLOAD"} {
		variables = append(variables, variable{"SPIKE_TRUST_ROOT_" + of, localcluster.TrustDomain})
	}
	variables = append(variables, []variable{
		{"VAULT_ADDR", shape.VaultURL(1)},
		{"VAULT_CACERT", vaultFiles.CACert},
		{"VAULT_CLIENT_CERT", vaultFiles.CertAndKey},
		{"VAULT_CLIENT_KEY", vaultFiles.CertAndKey},
		{"VAULT_TOKEN", "svid"}, // stands for the certificate, and keeps ~/.vault-token from being sent
	}...)
	if shape.WithGateway {
		variables = append(variables, []variable{
			{"SPIKE_GATEWAY_URLS", shape.GatewayAdminURL()},
			{"AWS_ENDPOINT_URL_S3", shape.S3URL()},
			{"AWS_CA_BUNDLE", remote.CACertFile()},
			{"AWS_DEFAULT_REGION", "us-east-1"},
			{"AWS_CONFIG_FILE", remote.AWSConfigFile()},
			{"AWS_PROFILE", devcluster.AWSProfile},
		}...)
	}
	document := map[string]string{}
	for _, v := range variables {
		document[v.name] = v.value
	}
	return printResult(c, document, func(w io.Writer) {
		for _, v := range variables {
			fmt.Fprintf(w, "export %s=%s\n", v.name, shellQuote(v.value))
		}
	})
}

// shellQuote quotes s as one word for a POSIX shell.
func shellQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

func devAddIdentity(c *cli.Context) error {
	remote, err := dialDevCluster(c, 1, 1)
	if err != nil {
		return err
	}
	path, err := identitySPIFFEPath(c.Args().First())
	if err != nil {
		return err
	}
	socket, err := remote.AddIdentity(path)
	if err != nil {
		return err
	}
	if dir := c.String("write"); dir != "" {
		return writeIdentityPEMFiles(c, socket, dir)
	}
	id := "spiffe://" + localcluster.TrustDomain + path
	return printResult(c, map[string]string{"spiffeId": id, "socket": socket}, func(w io.Writer) {
		fmt.Fprintln(w, socket)
		fmt.Fprintf(c.App.ErrWriter, "%s: run it with SPIFFE_ENDPOINT_SOCKET=%s\n", id, shellQuote(socket))
	})
}

// writeIdentityPEMFiles writes the identity of a socket into PEM files with the same names as those of
// spiffe-helper.
func writeIdentityPEMFiles(c *cli.Context, socket, dir string) error {
	x509, err := workloadapi.FetchX509Context(c.Context, workloadapi.WithAddr(socket))
	if err != nil {
		return err
	}
	svid := x509.DefaultSVID()
	certificate, key, err := svid.Marshal()
	if err != nil {
		return err
	}
	bundle, err := x509.Bundles.GetX509BundleForTrustDomain(svid.ID.TrustDomain())
	if err != nil {
		return err
	}
	roots, err := bundle.Marshal()
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	names := []string{
		filepath.Join(dir, "svid.pem"), filepath.Join(dir, "svid_key.pem"), filepath.Join(dir, "svid_bundle.pem"),
	}
	for i, content := range [][]byte{certificate, key, roots} {
		if err := os.WriteFile(names[i], content, 0o600); err != nil {
			return err
		}
	}
	return printResult(c, map[string]any{"spiffeId": svid.ID.String(), "files": names}, func(w io.Writer) {
		for _, name := range names {
			fmt.Fprintln(w, name)
		}
	})
}

// identitySPIFFEPath returns the path for a role, a path, or a whole SPIFFE id of the development
// trust domain.
func identitySPIFFEPath(s string) (string, error) {
	if path, ok := spiffePathForRole(s); ok {
		return path, nil
	}
	path, whole := strings.CutPrefix(s, "spiffe://"+localcluster.TrustDomain)
	path = "/" + strings.TrimPrefix(path, "/")
	if strings.Contains(path, "//") || !whole && strings.Count(path, "/") < 2 {
		return "", usageErrorf("the identity must be workload/NAME or one of these roles: %s",
			strings.Join(devRoles, ", "))
	}
	return path, nil
}

var devResultMessageByOp = map[string]string{"start": "runs", "stop": "is stopped", "kill": "is killed"}

func devProcessAction(op string) cli.ActionFunc {
	return func(c *cli.Context) error {
		remote, err := dialDevCluster(c, 1, maxDevProcesses)
		if err != nil {
			return err
		}
		names, err := selectedDevProcesses(c, remote, op)
		if err != nil {
			return err
		}
		list := make([]process.Info, len(names))
		for i, name := range names { // start all first: some need others to serve
			if list[i], err = remote.ControlProcess(op, name); err != nil {
				return err
			}
		}
		ctx, cancel := context.WithTimeout(c.Context, c.Duration("wait"))
		defer cancel()
		for _, p := range list {
			serves := ""
			if op == "start" && !strings.HasPrefix(p.Name, "keeper-") && c.Duration("wait") > 0 {
				if serves = " and serves"; remote.AwaitProcess(ctx, p) != nil {
					serves = ", but is not ready yet: see 'spikectl dev status'"
				}
			}
			err := printResult(c, p, func(io.Writer) {
				pid := ""
				if p.PID != 0 {
					pid = fmt.Sprintf(" (pid %d)", p.PID)
				}
				fmt.Fprintf(c.App.ErrWriter, "%s %s%s%s\n", p.Name, devResultMessageByOp[op], pid, serves)
			})
			if err != nil {
				return err
			}
		}
		return nil
	}
}

// maxDevProcesses is more than the number of processes in a development cluster.
const maxDevProcesses = 64

// selectedDevProcesses returns the names of the processes that the arguments select. To start "all" means to start
// those that are not running.
func selectedDevProcesses(c *cli.Context, remote *devcluster.ControlClient, op string) ([]string, error) {
	if !slices.Equal(c.Args().Slice(), []string{"all"}) {
		return c.Args().Slice(), nil
	}
	report, err := remote.Report()
	var names []string
	for _, p := range report.Processes {
		if op != "start" || p.State != process.Running {
			names = append(names, p.Name)
		}
	}
	if err == nil && len(names) == 0 {
		fmt.Fprintln(c.App.ErrWriter, "all processes are already running")
	}
	return names, err
}

// programName returns the name by which the user started this program, for commands to copy.
func programName() string {
	if name := os.Args[0]; filepath.Base(name) == "spikectl" {
		return name
	}
	return "spikectl"
}
