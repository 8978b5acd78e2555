package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/devcluster"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
)

func devUpFlags() []cli.Flag {
	return []cli.Flag{
		&cli.IntFlag{Name: "peers", Value: 3, Usage: "`NUMBER` of Nexus peers"},
		&cli.IntFlag{Name: "keepers", Value: 3, Usage: "`NUMBER` of Keepers"},
		&cli.IntFlag{
			Name:  "base-port",
			Value: devcluster.DefaultBasePort,
			Usage: "first `PORT`; nexus-I serves its API at PORT + 10·(I-1), followed by the ports of keeper-I, Raft " +
				"and metrics; 0 picks free ports",
		},
		&cli.BoolFlag{Name: "objects", Usage: "also start the S3 gateway and five small stores"},
		&cli.BoolFlag{
			Name:  "detach",
			Usage: "return when the cluster is ready, and leave it running in the background",
		},
		&cli.BoolFlag{Name: "demo", Usage: "a guided tour: kill the leader, kill every peer, and see it all come back"},
		&cli.DurationFlag{
			Name:  "wait",
			Value: 90 * time.Second,
			Usage: "maximum `DURATION` to wait until the cluster is ready",
		},
	}
}

// devOptions reads the flags. Options that are not set keep the values of the directory.
func devOptions(c *cli.Context, logf func(string, ...any)) (o devcluster.Options, err error) {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 0, 0)); err != nil {
		return o, err
	}
	self, err := os.Executable()
	if err != nil {
		return o, err
	}
	o = devcluster.Options{
		Dir:         c.String("dir"),
		BasePort:    devcluster.KeepRecordedPorts,
		BinDir:      filepath.Dir(self),
		WithGateway: c.Bool("objects"),
		Logf:        logf,
	}
	for _, n := range []struct {
		flag string
		to   *int
	}{{"peers", &o.PeerCount}, {"keepers", &o.KeeperCount}} {
		if c.IsSet(n.flag) {
			if *n.to = c.Int(n.flag); *n.to < 1 {
				return o, usageErrorf("--%s must be at least 1", n.flag)
			}
		}
	}
	if c.IsSet("base-port") {
		o.BasePort = c.Int("base-port")
	}
	return o, nil
}

func devUp(c *cli.Context) error {
	// Messages come from many goroutines. The lock keeps each in one piece.
	var mu sync.Mutex
	say := func(format string, args ...any) {
		mu.Lock()
		defer mu.Unlock()
		fmt.Fprintf(c.App.ErrWriter, format+"\n", args...)
	}
	o, err := devOptions(c, say)
	if err != nil {
		return err
	}
	switch {
	case c.Bool("demo") && c.Bool("detach"):
		return usageErrorf("--demo cannot be combined with --detach, because the demo stops its cluster at the end")
	case c.Bool("demo") && o.WithGateway:
		return usageErrorf("--demo cannot be combined with --objects")
	case c.Bool("demo"):
		return runDevDemo(c, o)
	case c.Bool("detach"):
		return startDetachedCluster(c, say)
	}
	s, err := devcluster.Open(c.Context, o)
	if err != nil {
		return err
	}
	printDevWarnings(say, o.Dir)
	ctx, cancel := context.WithTimeout(c.Context, c.Duration("wait"))
	defer cancel()
	status, err := s.BringUp(ctx)
	if err != nil && c.Context.Err() == nil {
		return errors.Join(err, s.Close(nil))
	}
	if err == nil {
		err = printResult(c, status, func(w io.Writer) {
			printWelcome(c, w, status, s.Layout())
			fmt.Fprintln(w, "\nCtrl-C stops it.")
		})
		select {
		case <-c.Context.Done():
		case <-s.StopRequested():
		}
	} else {
		err = nil // interrupted by the user
	}
	say("\nstopping the peers, then the Keepers … (press Ctrl-C again to force)")
	err = errors.Join(err, s.Close(notifyOnNextInterrupt()))
	say("all processes are stopped; the data is kept in %s", o.Dir)
	return err
}

func printDevWarnings(logf func(string, ...any), dir string) {
	logf("%s", devca.DevelopmentWarning)
	logf(devcluster.DevelopmentWarning, filepath.Join(dir, "recovery"))
	logf("")
}

// notifyOnNextInterrupt returns a channel that is closed at the next Ctrl-C.
func notifyOnNextInterrupt() <-chan struct{} {
	signals, hurry := make(chan os.Signal, 1), make(chan struct{})
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	go func() { <-signals; close(hurry) }()
	return hurry
}

// startDetachedCluster starts a supervisor in its own session. It prints the supervisor's messages until
// the cluster serves.
func startDetachedCluster(c *cli.Context, logf func(string, ...any)) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	dir := c.String("dir")
	words, theirs, err := os.Pipe()
	if err != nil {
		return err
	}
	defer words.Close()
	args := []string{"dev", "supervise", "--dir", dir, "--wait", c.Duration("wait").String()}
	for _, name := range []string{"peers", "keepers", "base-port"} {
		if c.IsSet(name) {
			args = append(args, "--"+name, strconv.Itoa(c.Int(name)))
		}
	}
	if c.Bool("objects") {
		args = append(args, "--objects")
	}
	supervisor := exec.Command(self, args...)
	supervisor.ExtraFiles = []*os.File{theirs} // descriptor 3 in the supervisor
	supervisor.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	err = supervisor.Start()
	theirs.Close()
	if err != nil {
		return err
	}
	stopped := context.AfterFunc(c.Context, func() { supervisor.Process.Signal(syscall.SIGTERM) })
	defer stopped()
	progressBar(c).Start("starting the cluster")
	if err := relaySupervisorOutput(words, logf, func() { printDevWarnings(logf, dir) }); err != nil {
		supervisor.Wait()
		return err
	}
	if err := supervisor.Process.Release(); err != nil {
		return err
	}
	remote, err := devcluster.Dial(dir)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
	defer cancel()
	status, err := remote.Status(ctx)
	if err != nil {
		return err
	}
	report, err := remote.Report()
	if err != nil {
		return err
	}
	return printResult(c, status, func(w io.Writer) {
		printWelcome(c, w, status, report.Layout)
		fmt.Fprintf(w, "\nIt runs in the background: %s dev down%s stops it.\n", programName(), dirFlagSuffix(c))
	})
}

// Prefixes of a supervisor's messages to the program that started it. Each message is one line.
const (
	supervisorProgressPrefix = "progress: "
	supervisorFailedPrefix   = "failed: "
	supervisorReadyLine      = "serving"
)

// relaySupervisorOutput prints the supervisor's messages. It calls started before the first progress message.
func relaySupervisorOutput(output io.Reader, logf func(string, ...any), started func()) error {
	lines := bufio.NewScanner(output)
	first := sync.OnceFunc(started)
	for lines.Scan() {
		line := lines.Text()
		if line == supervisorReadyLine {
			return nil
		}
		if what, ok := strings.CutPrefix(line, supervisorFailedPrefix); ok {
			what, err := strconv.Unquote(what)
			return errors.Join(errors.New(what), err)
		}
		first()
		logf("%s", strings.TrimPrefix(line, supervisorProgressPrefix))
	}
	return errors.New(
		"the supervisor exited before the cluster was ready; see logs/supervisor.log in the cluster directory")
}

// superviseDevCluster is the supervisor of "dev up --detach". It writes its log into the directory.
// Until the cluster serves, it also reports its progress to descriptor 3.
func superviseDevCluster(c *cli.Context) error {
	starter := os.NewFile(3, "starter")
	// Without a starter, the runtime may have opened a file as this descriptor.
	if info, err := starter.Stat(); err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		return usageErrorf("this command is internal; run 'spikectl dev up --detach' instead")
	}
	syscall.CloseOnExec(3)
	var mu sync.Mutex
	rising := true
	log := io.Discard
	say := func(format string, args ...any) {
		mu.Lock()
		defer mu.Unlock()
		fmt.Fprintf(log, time.Now().UTC().Format(time.RFC3339)+" "+format+"\n", args...)
		if rising {
			fmt.Fprintf(starter, supervisorProgressPrefix+format+"\n", args...)
		}
	}
	fail := func(err error) error {
		mu.Lock()
		defer mu.Unlock()
		fmt.Fprintln(starter, supervisorFailedPrefix+strconv.Quote(err.Error()))
		fmt.Fprintln(log, err)
		return exitStatusError(ExitLocalError)
	}
	o, err := devOptions(c, say)
	if err != nil {
		return fail(err)
	}
	s, err := devcluster.Open(c.Context, o)
	if err != nil {
		return fail(err)
	}
	// Only now is it certain that no other supervisor uses the directory.
	file, err := os.OpenFile(filepath.Join(o.Dir, "logs", "supervisor.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return fail(errors.Join(err, s.Close(nil)))
	}
	defer file.Close()
	mu.Lock()
	log = file
	mu.Unlock()
	ctx, cancel := context.WithTimeout(c.Context, c.Duration("wait"))
	defer cancel()
	if _, err := s.BringUp(ctx); err != nil {
		return fail(errors.Join(err, s.Close(nil)))
	}
	mu.Lock()
	rising = false
	mu.Unlock()
	say("the cluster is ready")
	mu.Lock()
	fmt.Fprintln(starter, supervisorReadyLine)
	starter.Close()
	mu.Unlock()
	select {
	case <-c.Context.Done():
	case <-s.StopRequested():
	}
	say("stopping")
	err = s.Close(notifyOnNextInterrupt())
	say("stopped")
	return err
}

// dirFlagSuffix returns --dir for commands to copy, if the user has set it.
func dirFlagSuffix(c *cli.Context) string {
	if !c.IsSet("dir") {
		return ""
	}
	return " --dir " + shellQuoteIfNeeded(c.String("dir"))
}

// shellQuoteIfNeeded quotes s only if a shell would otherwise change it.
func shellQuoteIfNeeded(s string) string {
	if strings.Trim(s, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._/-+:,@%") == "" && s != "" {
		return s
	}
	return shellQuote(s)
}

// printWelcome prints the state of the cluster and commands to try.
func printWelcome(c *cli.Context, w io.Writer, status types.Status, layout devcluster.Layout) {
	printStatus(w, status)
	fmt.Fprintf(w, "\nVault's API is at %s, for clients such as 'vault kv put secret/a b=c'.\n", layout.VaultURL(1))
	self, dir := shellQuoteIfNeeded(programName()), dirFlagSuffix(c)
	fmt.Fprintf(w, `
Try this, in another shell:

  eval "$(%[1]s dev env%[2]s)"
  %[1]s secret put tenants/acme/db user=app password=s3cr3t
  %[1]s secret get tenants/acme/db password
  %[1]s policy create --name acme --spiffeid-pattern exact:spiffe://spike.ist/workload/acme \
      --path-pattern prefix:tenants/acme/ --permissions read,list
  SPIFFE_ENDPOINT_SOCKET=$(%[1]s dev identity add workload/acme%[2]s) %[1]s secret get tenants/acme/db
  %[1]s dev kill %[3]s%[2]s && %[1]s status && %[1]s dev start %[3]s%[2]s
`, self, dir, status.Leader)
	if c.Bool("objects") {
		fmt.Fprintf(w, "  aws s3 mb s3://photos && aws s3 ls\n  %s object store status\n", self)
	}
}
