package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot/s3"
)

// Ratings of a DoctorFinding.
const (
	RatingGood    = "good"
	RatingWarning = "warning" // the peer runs, but worse than it could
	RatingBad     = "bad"     // the peer does not run, or not safely
)

// DoctorFinding is one result of Diagnose.
type DoctorFinding struct {
	CheckName string `json:"check"`
	Rating    string `json:"rating"`
	Detail    string `json:"detail"`
	Advice    string `json:"advice,omitempty"` // what to do, unless the rating is RatingGood
}

// diagnoseTimeout limits each check of another process or machine.
const diagnoseTimeout = 5 * time.Second

// Diagnose checks whether this machine and these settings suit a peer. The peer may run meanwhile. The
// caller has the user, the network and the files of the peer. Diagnose writes and removes one file in
// the data directory, and small objects in the store of the archive.
func Diagnose(ctx context.Context, cfg Config) []DoctorFinding {
	e := &doctor{ctx: ctx, cfg: cfg}
	e.checkClock()
	e.checkDisk()
	e.checkMemory()
	if e.checkIdentity() {
		defer e.peerTLS.identitySource.Close()
		e.checkPorts()
		e.checkPeers()
		e.checkKeepers()
	}
	e.checkArchive()
	return e.findings
}

type doctor struct {
	ctx      context.Context
	cfg      Config
	peerTLS  peerTLS
	findings []DoctorFinding
}

func (e *doctor) addFinding(check, rating, detail, advice string) {
	e.findings = append(e.findings, DoctorFinding{check, rating, detail, advice})
}

func (e *doctor) checkClock() {
	switch synchronized, known := clockSyncStatus(); {
	case !known:
	case synchronized:
		e.addFinding("clock", RatingGood, "synchronized", "")
	default:
		e.addFinding("clock", RatingWarning, "the system clock is not synchronized",
			"run chrony or systemd-timesyncd: certificates are refused when clocks differ by more than a few seconds")
	}
}

// maxClockSkew is how far two clocks may differ. A certificate of SPIRE is already valid 10 s before it is made,
// so a clock that is a little behind accepts it.
const maxClockSkew = 5 * time.Second

// checkClockSkew compares this machine's clock with that of a Keeper.
func (e *doctor) checkClockSkew(keeper string, keeperTime time.Time) {
	now := time.Now
	if e.cfg.Now != nil {
		now = e.cfg.Now
	}
	ahead, which := now().Sub(keeperTime), "ahead of"
	if ahead < 0 {
		which = "behind"
	}
	if ahead.Abs() > maxClockSkew {
		e.addFinding("clock", RatingWarning,
			fmt.Sprintf("%s %s that of the Keeper %s", ahead.Abs().Round(time.Second), which, keeper),
			"run chrony or systemd-timesyncd on both machines: certificates are rejected outside their validity period")
	}
}

const (
	slowFsyncThreshold = 10 * time.Millisecond
	fsyncSamples       = 32
)

// checkDisk measures how long the disk takes to make a page durable. Each change waits for several such
// writes.
func (e *doctor) checkDisk() {
	file, dir, err := createDiskTestFile(e.cfg.DataDir)
	if err != nil {
		e.addFinding("data directory",
			RatingBad, err.Error(), "let this user write to "+dir+", or choose another --data-dir")
		return
	}
	defer func() {
		_ = file.Close()
		_ = os.Remove(file.Name())
	}()
	var took []time.Duration
	for range fsyncSamples {
		start := time.Now()
		_, err := file.Write(make([]byte, 4096))
		if err = errors.Join(err, file.Sync()); err != nil {
			e.addFinding("disk", RatingBad, err.Error(), "free space in "+dir+", or replace the disk")
			return
		}
		took = append(took, time.Since(start))
	}
	slices.Sort(took)
	median := took[len(took)/2]
	detail := fmt.Sprintf("fsync takes %s (median), at most %s",
		median.Round(10*time.Microsecond), took[len(took)-1].Round(10*time.Microsecond))
	if median > slowFsyncThreshold {
		e.addFinding("disk", RatingWarning, detail,
			"use a local SSD for "+dir+", and do not share it with busy programs: each write waits for several fsyncs")
	} else {
		e.addFinding("disk", RatingGood, detail, "")
	}
	var fs unix.Statfs_t
	need := uint64(e.cfg.InitialSettings.StateLimitBytes) * 5 // three snapshots while one is written, and the log
	if err := unix.Statfs(dir, &fs); err == nil && fs.Bavail*uint64(fs.Bsize) < need {
		e.addFinding("disk", RatingWarning,
			fmt.Sprintf("%.1f GiB are free in %s", float64(fs.Bavail*uint64(fs.Bsize))/(1<<30), dir),
			fmt.Sprintf("a full state needs %.1f GiB there", float64(need)/(1<<30)))
	}
}

// createDiskTestFile creates a file in dir, or in the directory above it that exists: the peer creates the others.
func createDiskTestFile(dir string) (file *os.File, existingDir string, err error) {
	for _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) && dir != filepath.Dir(dir); _, err = os.Stat(dir) {
		dir = filepath.Dir(dir)
	}
	file, err = os.CreateTemp(dir, ".examined-")
	return file, dir, err
}

func (e *doctor) checkMemory() {
	seal.New(seal.Config{Logger: slog.New(slog.DiscardHandler)}) // tries to lock memory
	_, fault := seal.MemoryLockError()
	if fault != nil {
		e.addFinding("memory", RatingWarning, "the system refuses to lock memory: "+fault.Error(),
			"raise RLIMIT_MEMLOCK (LimitMEMLOCK) to 64 KiB or more, or turn swap off: keys could reach swap")
	}
	problem, advice := describeMemoryShortage(e.cfg.MemoryLimitBytes, uint64(e.cfg.InitialSettings.StateLimitBytes))
	if problem != "" {
		e.addFinding("memory", RatingWarning, problem, advice+", or with --state-limit for a new cluster")
	}
	if fault == nil && problem == "" {
		e.addFinding("memory", RatingGood, "memory can be locked for keys, and is large enough for a full state", "")
	}
}

func (e *doctor) checkIdentity() bool {
	var err error
	if e.peerTLS, err = openIdentity(e.ctx, e.cfg, true, min(e.cfg.Identity.FirstSVIDTimeout, diagnoseTimeout),
		nil); err != nil {
		e.addFinding("identity", RatingBad, err.Error(),
			"'spikectl spire entries' shows the entry that this peer needs; "+
				"ports, peers and Keepers are not checked without it")
		return false
	}
	source := e.peerTLS.identitySource
	detail := fmt.Sprintf("%s, valid for %s", source.ID(), time.Until(source.Expiry()).Round(time.Second))
	if source.IsDevelopment() && !e.cfg.IsDevelopmentCluster {
		e.addFinding("identity", RatingBad, detail+", from the authority of a development cluster",
			"use SPIRE: the development authority gives every program the identity that it asks for")
		return true
	}
	e.addFinding("identity", RatingGood, detail, "")
	return true
}

// dialPeer returns nil if the peer id answers at the address.
func (e *doctor) dialPeer(id, address string) error {
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: diagnoseTimeout}, Config: e.peerTLS.ClientTLS(id)}
	ctx, cancel := context.WithTimeout(e.ctx, diagnoseTimeout)
	defer cancel()
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		err = conn.Close()
	}
	return err
}

// checkPorts checks that this peer can listen at its addresses, or does so already.
func (e *doctor) checkPorts() {
	for _, p := range []struct{ flag, address string }{
		{"--listen", e.cfg.API.ListenAddress},
		{"--peer-listen", e.cfg.Cluster.ListenAddress},
		{"--metrics-listen", e.cfg.MetricsListenAddress},
	} {
		if p.address == "" {
			continue
		}
		address := listenAddress(p.address)
		check := "port " + address
		listener, err := net.Listen("tcp", address)
		switch {
		case err == nil:
			_ = listener.Close()
			e.addFinding(check, RatingGood, "free", "")
		case !errors.Is(err, unix.EADDRINUSE):
			e.addFinding(check, RatingBad, err.Error(),
				"give "+p.flag+" an address of this machine, and a port that this user may open")
		case p.flag == "--metrics-listen":
			e.addFinding(check, RatingGood, "in use, probably by this peer", "")
		default:
			if strings.HasPrefix(address, ":") {
				address = "localhost" + address
			}
			if err := e.dialPeer(e.cfg.ID, address); err != nil {
				e.addFinding(check, RatingBad, "another program uses this port", "stop that program, or change "+p.flag)
				continue
			}
			e.addFinding(check, RatingGood, "this peer is running and responds on this port", "")
			if p.flag == "--listen" {
				e.checkLogins(address)
			}
		}
	}
}

// checkLogins reminds the operator of the limit of logins. The running peer responds to a client without a
// certificate only if the cluster has a login rule.
func (e *doctor) checkLogins(apiAddress string) {
	config := e.peerTLS.ClientTLS(e.cfg.ID).Clone()
	config.GetClientCertificate, config.NextProtos = nil, nil
	ctx, cancel := context.WithTimeout(e.ctx, diagnoseTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+apiAddress+types.RouteHealth, nil)
	if err != nil {
		return
	}
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	if response, err := transport.RoundTrip(request); err == nil {
		_ = response.Body.Close()
		e.addFinding("logins", RatingGood,
			"login rules exist; a sealed cluster accepts no login, so one operator must keep a real SVID", "")
	}
}

func (e *doctor) checkPeers() {
	peers, join, _ := e.cfg.parsePeers()
	for _, p := range append(peers, join...) {
		if p.ID == e.cfg.ID {
			continue
		}
		if err := e.dialPeer(p.ID, p.Address); err != nil {
			e.addFinding("peer "+p.ID, RatingWarning, err.Error(),
				"start that peer, or let this machine reach "+p.Address)
			continue
		}
		e.addFinding("peer "+p.ID, RatingGood, "answers at "+p.Address, "")
	}
}

func (e *doctor) checkKeepers() {
	domains, _ := e.cfg.TrustDomains()
	keepers, _ := newKeeperClients(e.cfg, domains, e.peerTLS.identitySource, nil)
	for _, k := range keepers {
		ctx, cancel := context.WithTimeout(e.ctx, diagnoseTimeout)
		status, err := k.Status(ctx)
		if there, err := k.ServerTime(ctx); err == nil {
			e.checkClockSkew(k.Name(), there)
		}
		cancel()
		k.Close()
		switch {
		case errors.Is(err, seal.ErrPeerNotAllowed):
			e.addFinding("Keeper "+k.Name(), RatingGood, "the Keeper responds, but does not know this peer yet", "")
		case err != nil:
			e.addFinding("Keeper "+k.Name(), RatingWarning, err.Error(),
				"start that Keeper, or let this machine reach the address in --keepers: "+
					"a peer that starts needs a majority of the Keepers")
		default:
			e.addFinding("Keeper "+k.Name(), RatingGood, "answers, version "+status.Version, "")
		}
	}
}

func (e *doctor) checkArchive() {
	if e.cfg.Archive.URL == "" {
		e.addFinding("archive", RatingWarning, "no archive is configured",
			"set --archive: without it, the loss of all disks is the loss of all secrets")
		return
	}
	if incarnation, _ := cluster.ReadIncarnation(raftDir(e.cfg.DataDir)); e.cfg.Archive.IsRestoreRehearsal ||
		rehearsal.IsIncarnation(incarnation) {
		e.addFinding("archive", RatingWarning,
			"this peer belongs to a restore rehearsal, which never writes to the archive",
			"for production, restore into another directory without --rehearsal")
		return
	}
	stores := backup.SplitBackendURLs(e.cfg.Archive.URL)
	for _, address := range stores {
		what := "archive"
		if len(stores) > 1 {
			what += " " + backup.BackendName(address)
		}
		e.checkArchiveBackend(what, address)
	}
}

// checkArchiveBackend examines one store of the archive.
func (e *doctor) checkArchiveBackend(checkName, address string) {
	if directory, ok := strings.CutPrefix(address, "file://"); ok {
		file, at, err := createDiskTestFile(directory)
		if err != nil {
			e.addFinding(checkName, RatingBad, err.Error(),
				"let this user write to "+at+", or choose another --archive")
			return
		}
		_ = file.Close()
		_ = os.Remove(file.Name())
		e.addFinding(checkName, RatingGood, "this user may write to "+at, "")
		return
	}
	store, err := backup.ProbeBackend(e.ctx, address)
	const probe = "'spikectl snapshot probe --archive URL' shows what the backend allows"
	switch {
	case err != nil:
		e.addFinding(checkName, RatingBad, err.Error(), "check --archive and its credentials; "+probe)
	case store.CanCreateObjects != s3.ProbeYes || store.CanListObjects != s3.ProbeYes:
		e.addFinding(checkName, RatingBad, "these credentials may not both store and list objects",
			"give them the rights in deploy/s3/writer.json; "+probe)
	case store.ConditionalPut == s3.ProbeNo && !strings.Contains(address, "conditional=false"):
		e.addFinding(checkName, RatingBad, "the backend does not support conditional writes",
			"add conditional=false to the address; "+probe)
	default:
		e.addFinding(checkName, RatingGood, "these credentials may store and list objects", "")
	}
}

// ParseArguments returns the settings that nexus would have with these arguments, in this
// environment.
func ParseArguments(ctx context.Context, arguments []string) (cfg Config, err error) {
	app := NewApp(io.Discard)
	app.Action = parseConfigAction(&cfg)
	return cfg, app.RunContext(ctx, append([]string{"nexus"}, arguments...))
}
