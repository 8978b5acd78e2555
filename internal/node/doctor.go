package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot/s3"
)

// Ratings of a Finding.
const (
	Good    = "good"
	Warning = "warning" // the peer runs, but worse than it could
	Bad     = "bad"     // the peer does not run, or not safely
)

// Finding is one result of Examine.
type Finding struct {
	Check  string `json:"check"`
	Rating string `json:"rating"`
	Detail string `json:"detail"`
	Advice string `json:"advice,omitempty"` // what to do, unless the rating is Good
}

// examinePatience limits each check of another process or machine.
const examinePatience = 5 * time.Second

// Examine checks whether this machine and these settings suit a peer. The peer may run meanwhile. The
// caller has the user, the network and the files of the peer. Examine writes and removes one file in
// the data directory, and small objects in the store of the archive.
func Examine(ctx context.Context, cfg Config) []Finding {
	e := &examination{ctx: ctx, cfg: cfg}
	e.clock()
	e.disk()
	e.memory()
	if e.identity() {
		defer e.links.source.Close()
		e.ports()
		e.peers()
		e.keepers()
	}
	e.archive()
	return e.found
}

type examination struct {
	ctx   context.Context
	cfg   Config
	links security
	found []Finding
}

func (e *examination) add(check, rating, detail, advice string) {
	e.found = append(e.found, Finding{check, rating, detail, advice})
}

func (e *examination) clock() {
	switch synchronised, known := clockState(); {
	case !known:
	case synchronised:
		e.add("clock", Good, "synchronised", "")
	default:
		e.add("clock", Warning, "the system does not synchronise it", "run chrony or systemd-timesyncd: certificates are refused when clocks differ by more than a few seconds")
	}
}

// maxSkew is how far two clocks may differ. A certificate of SPIRE is already valid 10 s before it is made,
// so a clock that is a little behind accepts it.
const maxSkew = 5 * time.Second

// compare compares this machine's clock with that of a Keeper.
func (e *examination) compare(keeper string, there time.Time) {
	now := time.Now
	if e.cfg.Now != nil {
		now = e.cfg.Now
	}
	ahead, which := now().Sub(there), "ahead of"
	if ahead < 0 {
		which = "behind"
	}
	if ahead.Abs() > maxSkew {
		e.add("clock", Warning, fmt.Sprintf("%s %s that of the Keeper %s", ahead.Abs().Round(time.Second), which, keeper),
			"run chrony or systemd-timesyncd on both machines: a certificate that is not valid yet, or no longer, is refused")
	}
}

const (
	slowSync = 10 * time.Millisecond
	syncs    = 32
)

// disk measures how long the disk takes to make a page durable. Each change waits for several such
// writes.
func (e *examination) disk() {
	file, dir, err := writeIn(e.cfg.DataDir)
	if err != nil {
		e.add("data directory", Bad, err.Error(), "let this user write to "+dir+", or choose another --data-dir")
		return
	}
	defer func() {
		_ = file.Close()
		_ = os.Remove(file.Name())
	}()
	var took []time.Duration
	for range syncs {
		start := time.Now()
		_, err := file.Write(make([]byte, 4096))
		if err = errors.Join(err, file.Sync()); err != nil {
			e.add("disk", Bad, err.Error(), "free space in "+dir+", or replace the disk")
			return
		}
		took = append(took, time.Since(start))
	}
	slices.Sort(took)
	median := took[len(took)/2]
	detail := fmt.Sprintf("makes a page durable in %s, at most %s", median.Round(10*time.Microsecond), took[len(took)-1].Round(10*time.Microsecond))
	if median > slowSync {
		e.add("disk", Warning, detail, "use a local SSD for "+dir+", and share it with no busy program: each change waits for several such writes")
	} else {
		e.add("disk", Good, detail, "")
	}
	var fs unix.Statfs_t
	need := uint64(e.cfg.StateLimit) * 5 // three snapshots while one is written, and the log
	if err := unix.Statfs(dir, &fs); err == nil && fs.Bavail*uint64(fs.Bsize) < need {
		e.add("disk", Warning, fmt.Sprintf("%.1f GiB are free in %s", float64(fs.Bavail*uint64(fs.Bsize))/(1<<30), dir), fmt.Sprintf("a full state needs %.1f GiB there", float64(need)/(1<<30)))
	}
}

// writeIn creates a file in dir, or in the directory above it that exists: the peer creates the others.
func writeIn(dir string) (file *os.File, at string, err error) {
	for _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) && dir != filepath.Dir(dir); _, err = os.Stat(dir) {
		dir = filepath.Dir(dir)
	}
	file, err = os.CreateTemp(dir, ".examined-")
	return file, dir, err
}

func (e *examination) memory() {
	seal.New(seal.Config{Logger: slog.New(slog.DiscardHandler)}) // tries to lock memory
	_, fault := seal.MemoryFault()
	if fault != nil {
		e.add("memory", Warning, "the system refuses to lock it: "+fault.Error(),
			"raise RLIMIT_MEMLOCK (LimitMEMLOCK) to 64 KiB or more, or turn swap off: keys could reach swap")
	}
	problem, advice := memoryShortage(e.cfg.MemoryLimit, uint64(e.cfg.StateLimit))
	if problem != "" {
		e.add("memory", Warning, problem, advice+", or with --state-limit for a new cluster")
	}
	if fault == nil && problem == "" {
		e.add("memory", Good, "keys can be locked in it, and no limit is too small for a full state", "")
	}
}

func (e *examination) identity() bool {
	var err error
	if e.links, err = openIdentity(e.ctx, e.cfg, true, min(e.cfg.SVIDTimeout, examinePatience), nil); err != nil {
		e.add("identity", Bad, err.Error(), "'spikectl spire entries' shows the entry that this peer needs; ports, peers and Keepers are not checked without it")
		return false
	}
	source := e.links.source
	detail := fmt.Sprintf("%s, valid for %s", source.ID(), time.Until(source.Expiry()).Round(time.Second))
	if source.Development() && !e.cfg.Development {
		e.add("identity", Bad, detail+", from the authority of a development cluster", "use SPIRE: that authority gives every program the identity that it asks for")
		return true
	}
	e.add("identity", Good, detail, "")
	return true
}

// meets returns nil if the peer id answers at the address.
func (e *examination) meets(id, address string) error {
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: examinePatience}, Config: e.links.Client(id)}
	ctx, cancel := context.WithTimeout(e.ctx, examinePatience)
	defer cancel()
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		err = conn.Close()
	}
	return err
}

// ports checks that this peer can listen at its addresses, or does so already.
func (e *examination) ports() {
	for _, p := range []struct{ flag, address string }{{"--listen", e.cfg.Listen}, {"--peer-listen", e.cfg.PeerListen}, {"--metrics-listen", e.cfg.MetricsListen}} {
		if p.address == "" {
			continue
		}
		address := listenAddress(p.address)
		check := "port " + address
		listener, err := net.Listen("tcp", address)
		switch {
		case err == nil:
			_ = listener.Close()
			e.add(check, Good, "free", "")
		case !errors.Is(err, unix.EADDRINUSE):
			e.add(check, Bad, err.Error(), "give "+p.flag+" an address of this machine, and a port that this user may open")
		case p.flag == "--metrics-listen":
			e.add(check, Good, "in use, by this peer if it runs", "")
		default:
			if strings.HasPrefix(address, ":") {
				address = "localhost" + address
			}
			if err := e.meets(e.cfg.ID, address); err != nil {
				e.add(check, Bad, "another program uses it", "stop that program, or change "+p.flag)
				continue
			}
			e.add(check, Good, "this peer runs, and answers there", "")
		}
	}
}

func (e *examination) peers() {
	peers, join, _ := e.cfg.members()
	for _, p := range append(peers, join...) {
		if p.ID == e.cfg.ID {
			continue
		}
		if err := e.meets(p.ID, p.Address); err != nil {
			e.add("peer "+p.ID, Warning, err.Error(), "start it, or let this machine reach "+p.Address)
			continue
		}
		e.add("peer "+p.ID, Good, "answers at "+p.Address, "")
	}
}

func (e *examination) keepers() {
	domains, _ := e.cfg.Domains()
	keepers, _ := keeperClients(e.cfg, domains, e.links.source, nil)
	for _, k := range keepers {
		ctx, cancel := context.WithTimeout(e.ctx, examinePatience)
		status, err := k.Status(ctx)
		if there, err := k.Clock(ctx); err == nil {
			e.compare(k.Name(), there)
		}
		cancel()
		k.Close()
		switch {
		case errors.Is(err, seal.ErrNotMember):
			e.add("Keeper "+k.Name(), Good, "answers; it does not know this peer yet", "")
		case err != nil:
			e.add("Keeper "+k.Name(), Warning, err.Error(), "start it, or let this machine reach the address in --keepers: a peer that starts needs a majority of the Keepers")
		default:
			e.add("Keeper "+k.Name(), Good, "answers, version "+status.Version, "")
		}
	}
}

func (e *examination) archive() {
	if e.cfg.Archive == "" {
		e.add("archive", Warning, "none is configured", "set --archive: without it, the loss of all disks is the loss of all secrets")
		return
	}
	if incarnation, _ := cluster.IncarnationOf(raftDir(e.cfg.DataDir)); e.cfg.Rehearsal || rehearsal.Is(incarnation) {
		e.add("archive", Warning, "this peer belongs to a rehearsal, which never writes to it",
			"for production, restore into another directory without --rehearsal")
		return
	}
	stores := backup.Stores(e.cfg.Archive)
	for _, address := range stores {
		what := "archive"
		if len(stores) > 1 {
			what += " " + backup.StoreName(address)
		}
		e.store(what, address)
	}
}

// store examines one store of the archive.
func (e *examination) store(what, address string) {
	if directory, ok := strings.CutPrefix(address, "file://"); ok {
		file, at, err := writeIn(directory)
		if err != nil {
			e.add(what, Bad, err.Error(), "let this user write to "+at+", or choose another --archive")
			return
		}
		_ = file.Close()
		_ = os.Remove(file.Name())
		e.add(what, Good, "this user may write to "+at, "")
		return
	}
	store, err := backup.Probe(e.ctx, address)
	const probe = "'spikectl snapshot probe --archive URL' shows all that the store allows"
	switch {
	case err != nil:
		e.add(what, Bad, err.Error(), "check --archive and its credentials; "+probe)
	case store.Create != s3.Yes || store.List != s3.Yes:
		e.add(what, Bad, "these credentials may not both store and list objects", "give them the rights in deploy/s3/writer.json; "+probe)
	case store.Conditional == s3.No && !strings.Contains(address, "conditional=false"):
		e.add(what, Bad, "the store does not refuse a second object of the same name", "write conditional=false in the address; "+probe)
	default:
		e.add(what, Good, "these credentials may store and list objects", "")
	}
}

// ParseArguments returns the settings that nexus would have with these arguments, in this
// environment.
func ParseArguments(ctx context.Context, arguments []string) (cfg Config, err error) {
	app := App(io.Discard)
	app.Action = readInto(&cfg)
	return cfg, app.RunContext(ctx, append([]string{"nexus"}, arguments...))
}
