package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// fileDamageNemeses change the files of one peer while it is stopped. After its start, the peer must report
// the damage and end, so that an operator gives it new data. Otherwise it must have all its
// previous data.
func fileDamageNemeses() (list []Nemesis) {
	for _, kind := range []struct{ name, what, files string }{
		{"log", "the Raft log, with term and vote", "raft/log.db"},
		{"snapshot", "a snapshot", "raft/snapshots/*/*"},
		{"marker", "the mark of which cluster a peer is of", "raft/marker"},
		{"audit", "an audit file", "audit/*"},
	} {
		list = append(list, Nemesis{
			Name:  "damage-" + kind.name,
			About: "bits flipped in " + kind.what + ", or its end cut off, while a voter is dead",
			Prepare: func(o *harness.Options) {
				// The limits are small, so that there are snapshots and several audit files.
				o.Args = append(o.Args, "--snapshot-bytes", "32768", "--audit-file-bytes", "262144")
				// A peer that gets a contradicting snapshot ends, and continues after a restart.
				o.Supervise = true
			},
			Inject: func(ctx context.Context, t *Target) (Fault, error) { return t.damageFiles(ctx, kind.files) },
		})
	}
	return list
}

func (t *Target) damageFiles(ctx context.Context, files string) (Fault, error) {
	victim := t.voters()[0]
	there := func() (found []string, err error) {
		err = harness.Poll(ctx, func() error {
			found, err = filepath.Glob(filepath.Join(t.DataDir(victim), files))
			found = slices.DeleteFunc(found, isPartialSnapshot)
			if err == nil && len(found) == 0 {
				err = fmt.Errorf("%s has no %s", harness.PeerName(victim), files)
			}
			return err
		})
		return found, err
	}
	if _, err := there(); err != nil { // the first snapshot takes a while
		return Fault{}, err
	}
	if err := killAll(t.Peer(victim)); err != nil {
		return Fault{}, err
	}
	undo := Fault{Undo: func(ctx context.Context) error { return t.repairPeer(ctx, victim, files) }}
	raft := filepath.Join(t.DataDir(victim), "raft")
	before, err := inspect(ctx, raft)
	if err != nil {
		return undo, err
	}
	found, err := there()
	if err != nil {
		return undo, err
	}
	file := found[t.Random.IntN(len(found))]
	if filepath.Dir(files) == "audit" {
		t.LostAuditLogs[victim] = true
	}
	how, err := damageFile(file, t.Random)
	if err != nil {
		return undo, err
	}
	name, _ := filepath.Rel(t.DataDir(victim), file)
	harm := Fault{
		Description: fmt.Sprintf("%s of %s: %s", name, harness.PeerName(victim), how),
		Running:     t.peers(victim),
		Undo:        undo.Undo,
	}
	after, refused := inspect(ctx, raft)
	since := t.Recorder.Now()
	if err := startAll(t.Peer(victim)); err != nil {
		return undo, err
	}
	refuses, err := t.awaitExitOrResponse(ctx, victim, since)
	if err != nil {
		return harm, err
	}
	verdict := "it has what it had"
	if refuses {
		verdict = "it refused"
		harm.Silenced = []int{victim}
	}
	harm.Description += ", " + verdict
	harm.Check = func(context.Context) error {
		if now := t.Peer(victim).Info(); refused == nil && before.IsNewerThan(after) {
			return fmt.Errorf("%s had entry %d of term %d and forgot it: its log ends at %d of term %d",
				harness.PeerName(victim), before.LastIndex, before.LastTerm, after.LastIndex, after.LastTerm)
		} else if now.State == process.ExitedUnexpectedly && now.ExitDetail != "exit status 65" {
			return fmt.Errorf("%s ended with %s: a supervisor would start it again for ever",
				harness.PeerName(victim), now.ExitDetail)
		}
		return nil
	}
	return harm, nil
}

// isPartialSnapshot reports whether a file belongs to a snapshot that was being written. Such a file may
// be empty, and no peer reads it.
func isPartialSnapshot(file string) bool { return filepath.Ext(filepath.Dir(file)) == ".tmp" }

// awaitExitOrResponse waits until a peer has ended by itself, or has answered a request that was made after
// since. It reports whether the peer has ended.
func (t *Target) awaitExitOrResponse(ctx context.Context, peer int, since time.Duration) (ended bool, err error) {
	err = harness.Poll(ctx, func() error {
		ended = t.Peer(peer).Info().State == process.ExitedUnexpectedly
		if ended || t.Recorder.SuccessesByPeer(since)[peer] > 0 {
			return nil
		}
		return fmt.Errorf("%s neither ends nor answers", harness.PeerName(peer))
	})
	return ended, err
}

// inspect reports the content of Raft's files. It reads a copy, because opening the files changes
// them, and would hide the last write.
func inspect(ctx context.Context, raft string) (cluster.DataDirReport, error) {
	dir, err := os.MkdirTemp("", "jepsen")
	if err != nil {
		return cluster.DataDirReport{}, err
	}
	defer os.RemoveAll(dir)
	if err := os.CopyFS(dir, os.DirFS(raft)); err != nil {
		return cluster.DataDirReport{}, err
	}
	return cluster.InspectDataDir(ctx, dir)
}

// damageFile flips bits in a file, clears a part of it, or cuts it off. It returns a description of the
// damage.
func damageFile(file string, random *rand.Rand) (how string, err error) {
	data, err := os.ReadFile(file)
	if err != nil || len(data) == 0 {
		return "", errors.Join(err, fmt.Errorf("%s is empty", file))
	}
	switch at := random.IntN(len(data)); random.IntN(4) {
	case 0:
		data, how = data[:at], fmt.Sprintf("cut off at %d of %d", at, len(data))
	case 1:
		at = at / 512 * 512
		clear(data[at:min(at+512, len(data))])
		how = fmt.Sprintf("zeros at %d", at)
	case 2: // in one of the two meta pages of a database
		at = (random.IntN(2)*os.Getpagesize() + 16 + random.IntN(64)) % len(data)
		fallthrough
	default:
		bits := byte(1 + random.IntN(255))
		data[at] ^= bits
		how = fmt.Sprintf("bits %08b at %d flipped", bits, at)
	}
	return how, os.WriteFile(file, data, 0o600)
}

// repairPeer follows the operator's manual. A peer that does not start gets new data from the others. A
// damaged audit log is moved away.
func (t *Target) repairPeer(ctx context.Context, victim int, files string) error {
	p := t.Peer(victim)
	if _, _, runs := p.PID(); runs { // the end of another fault may have just started the peer
		if refuses, err := t.awaitExitOrResponse(ctx, victim, t.Recorder.Now()); err != nil || !refuses {
			return err
		}
	}
	if filepath.Dir(files) == "audit" {
		away := filepath.Join(t.DataDir(victim), fmt.Sprintf("audit.damaged-%d", t.Recorder.Now()/time.Millisecond))
		return errors.Join(p.KillThenCall(func() error {
			return os.Rename(filepath.Join(t.DataDir(victim), "audit"), away)
		}), startAll(p))
	}
	if err := harness.Poll(ctx, func() error {
		return t.Operator.RemoveMember(ctx, harness.PeerName(victim))
	}); err != nil {
		return err
	}
	if err := p.KillThenCall(func() error {
		return os.RemoveAll(filepath.Join(t.DataDir(victim), "raft"))
	}); err != nil {
		return err
	}
	return errors.Join(startAll(p), t.restoreMembership(ctx))
}
