package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// echoSocketEnv names the variable that makes this program the floor. Its value is the Workload API's
// address.
const echoSocketEnv = "SPIKE_BENCH_ECHO"

func allowAnyID(spiffeid.ID) error { return nil }

func openIdentity(ctx context.Context, socket string) (*identity.SVIDSource, error) {
	return identity.Open(ctx, identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  30 * time.Second,
		Logger:            slog.New(slog.DiscardHandler),
	})
}

// serveEcho serves bodies as they came, over mutual TLS, until standard input ends.
func serveEcho(socket string) error {
	source, err := openIdentity(context.Background(), socket)
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println(listener.Addr())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	server := http.Server{
		TLSConfig: source.ServerTLSConfig(allowAnyID, "http/1.1"),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Length", strconv.FormatInt(r.ContentLength, 10))
			io.Copy(w, r.Body)
		}),
	}
	return server.ServeTLS(listener, "", "")
}

// startEchoBaseline runs the echo in a process of its own, so that the system counts its time apart.
func startEchoBaseline(ctx context.Context, socket string, config *tls.Config) (s *server, pid int, err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, 0, err
	}
	cmd := exec.CommandContext(ctx, self)
	cmd.Env, cmd.Stderr = append(os.Environ(), echoSocketEnv+"="+socket), os.Stderr
	if _, err := cmd.StdinPipe(); err != nil { // it ends with this process
		return nil, 0, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, 0, err
	}
	if err := cmd.Start(); err != nil {
		return nil, 0, err
	}
	address, err := bufio.NewReader(stdout).ReadString('\n')
	if err != nil {
		return nil, 0, errors.Join(errors.New("the floor does not start"), err)
	}
	return &server{address: strings.TrimSpace(address), config: config}, cmd.Process.Pid, nil
}

// cpuTimeFunc returns a function that tells the processor time of some processes.
func cpuTimeFunc(pids ...int) func() time.Duration {
	return func() time.Duration { return harness.CPUTime(pids...) }
}
