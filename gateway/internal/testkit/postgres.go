package testkit

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// Postgres is a PostgreSQL server that ends with the test.
type Postgres struct {
	t        testing.TB
	bin, dir string
	spawner  *process.Spawner
	server   *exec.Cmd
	standby  *Postgres // nil without one
}

// nobodyUID is the user that runs the server if the test runs as root, which PostgreSQL refuses.
const nobodyUID = 65534

// StartPostgres starts a server. Only tests named TestInterop… may call it.
func StartPostgres(t testing.TB) *Postgres {
	t.Helper()
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if link, err := exec.LookPath("initdb"); err == nil && len(found) == 0 {
		path, _ := filepath.EvalSymlinks(link) // the other programs lie beside the real one
		found = append(found, path)
	}
	if len(found) == 0 {
		t.Fatal("this test needs PostgreSQL (initdb), which is not installed; run tools/install-interop")
	}
	p := newPostgres(t, filepath.Dir(found[len(found)-1]))
	p.run("initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-A", "trust", "-U", "test")
	p.Start()
	return p
}

func newPostgres(t testing.TB, bin string) *Postgres {
	dir, err := os.MkdirTemp("", "pg") // short, because the paths of sockets are limited
	NoError(t, err)
	p := &Postgres{t: t, bin: bin, dir: dir, spawner: process.NewSpawner()}
	t.Cleanup(func() { p.Crash(); p.spawner.Close(); os.RemoveAll(dir) })
	if os.Getuid() == 0 {
		NoError(t, os.Chown(dir, nobodyUID, nobodyUID))
	}
	return p
}

func (p *Postgres) run(program string, args ...string) {
	p.t.Helper()
	if out, err := p.command(program, args...).CombinedOutput(); err != nil {
		p.t.Fatalf("%s: %v\n%s", program, err, out)
	}
}

// StartStandby starts a synchronous standby. The URLs of later databases name both servers.
func (p *Postgres) StartStandby() {
	p.t.Helper()
	p.standby = newPostgres(p.t, p.bin)
	p.standby.run("pg_basebackup", "-h", p.dir, "-U", "test", "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
	p.standby.Start()
	NoError(p.t, errors.Join(p.exec("ALTER SYSTEM SET synchronous_standby_names = '*'"),
		p.exec("SELECT pg_reload_conf()")))
	p.await("SELECT 1 / count(*) FROM pg_stat_replication WHERE sync_state = 'sync'")
}

// FailOver ends the server at once, and promotes its standby.
func (p *Postgres) FailOver() {
	p.t.Helper()
	p.Crash()
	p.standby.run("pg_ctl", "promote", "--wait", "--timeout=120")
}

func (p *Postgres) command(program string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(p.bin, program), append(args, "-D", filepath.Join(p.dir, "data"))...)
	cmd.Dir, cmd.SysProcAttr = p.dir, &syscall.SysProcAttr{Pdeathsig: syscall.SIGQUIT}
	if os.Getuid() == 0 {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: nobodyUID, Gid: nobodyUID}
	}
	return cmd
}

// Start starts the server again after Crash, and waits until it answers.
func (p *Postgres) Start() {
	p.t.Helper()
	p.server = p.command("postgres", "-k", p.dir, "-h", "")
	NoError(p.t, p.spawner.Do(p.server.Start))
	p.await("SELECT 1")
}

// await repeats a statement until it succeeds.
func (p *Postgres) await(statement string) {
	p.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(20 * time.Millisecond) {
		if err := p.exec(statement); err == nil || time.Now().After(deadline) {
			NoError(p.t, err)
			return
		}
	}
}

// Crash ends the server at once. It has to replay its log at the next start.
func (p *Postgres) Crash() {
	if p.server != nil && p.server.Process != nil {
		p.server.Process.Signal(syscall.SIGQUIT)
		p.server.Wait()
	}
}

func (p *Postgres) url(database string) string {
	return fmt.Sprintf("postgres://test@/%s?sslmode=disable&host=%s", database, p.dir)
}

func (p *Postgres) exec(statement string) error {
	conn, err := pgx.Connect(p.t.Context(), p.url("postgres"))
	if err != nil {
		return err
	}
	defer conn.Close(p.t.Context())
	_, err = conn.Exec(p.t.Context(), statement)
	return err
}

// CreateDatabase creates a database, and returns its URL.
func (p *Postgres) CreateDatabase(t testing.TB) string {
	t.Helper()
	name := "d" + strings.ToLower(rand.Text())
	NoError(t, p.exec("CREATE DATABASE "+name))
	if p.standby != nil {
		return p.url(name) + "," + p.standby.dir
	}
	return p.url(name)
}

// DropCommitResponses returns another URL for a database. Behind it, a transaction that contains the text marker
// commits, but its client loses the connection instead of getting the response.
func (p *Postgres) DropCommitResponses(url, marker string) string {
	return p.relay(url, func(client, server net.Conn) {
		var marked atomic.Bool
		go func() {
			defer server.Close()
			forward(server, client, func(sent []byte) bool {
				marked.CompareAndSwap(false, bytes.Contains(sent, []byte(marker)))
				return true
			})
		}()
		forward(client, server, func(response []byte) bool {
			return !marked.Load() || !bytes.Contains(response, []byte("COMMIT"))
		})
	})
}

// WithLatency returns another URL for a database. Behind it, each round trip takes at least some time longer.
func (p *Postgres) WithLatency(url string, roundTrip time.Duration) string {
	return p.relay(url, func(client, server net.Conn) {
		go func() {
			defer server.Close()
			forward(server, client, func([]byte) bool { time.Sleep(roundTrip); return true })
		}()
		forward(client, server, func([]byte) bool { return true })
	})
}

// relay returns a URL whose connections are passed to serve, each with a connection to the server.
func (p *Postgres) relay(url string, serve func(client, server net.Conn)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	NoError(p.t, err)
	p.t.Cleanup(func() { l.Close() })
	go func() {
		for client, err := l.Accept(); err == nil; client, err = l.Accept() {
			go func() {
				defer client.Close()
				if server, err := net.Dial("unix", filepath.Join(p.dir, ".s.PGSQL.5432")); err == nil {
					serve(client, server)
				}
			}()
		}
	}()
	return strings.Replace(url, p.dir, fmt.Sprint("127.0.0.1&port=", l.Addr().(*net.TCPAddr).Port), 1)
}

// forward copies bytes for as long as pass returns true.
func forward(to io.Writer, from io.Reader, pass func([]byte) bool) {
	buffer := make([]byte, 64<<10)
	for n, err := from.Read(buffer); err == nil && pass(buffer[:n]); n, err = from.Read(buffer) {
		to.Write(buffer[:n])
	}
}
