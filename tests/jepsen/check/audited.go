package check

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// auditOpByFunction maps the functions of workloads to the names of operations in audit logs.
var auditOpByFunction = map[string]string{
	"write": "secret.put", "append": "secret.put", "add": "secret.put", "put": "secret.put",
	"delete": "secret.delete", "undelete": "secret.undelete", "destroy": "secret.destroy", "grant": "policy.put",
	"revoke":   "policy.delete",
	"transfer": "secret.put", "setup": "secret.put", "create": "secret.put", "purge": "secret.purge",
	"fill": "secret.put", "empty": "secret.delete",
}

// maxSecretsByFunction has the functions that may change several secrets, with the largest number of
// secrets. Their Out lists the new versions.
var maxSecretsByFunction = map[string]int{"transfer": 2, "setup": 5, "fill": 64, "empty": 64}

// auditedOps has the names of all operations that the checker compares.
var auditedOps = func() map[string]bool {
	kinds := map[string]bool{}
	for _, kind := range auditOpByFunction {
		kinds[kind] = true
	}
	return kinds
}()

// AuditLogs compares the changes that clients know of with the audit logs of all peers. Each log has
// its own directory. lost names the peers whose logs are incomplete: missing records in them are no
// violation.
//
//   - Each acknowledged change has an outcome on record, with its index, its kind and its version.
//     Different changes with the same index, kind and version belong to different secrets. When the
//     peer that was asked is known, the record is in that peer's log.
//   - One entry of the Raft log may make many changes. One change may have several requests. A
//     removal has no version, and may find that another removal at the same index was earlier.
//   - A peer's log has no more changes than clients can have made there: the acknowledged ones, and
//     those of unknown outcome.
//   - Each outcome has an earlier intent, and no outcome is recorded twice. A client may still get
//     an unknown outcome after the change was made, because its record or a later step was not
//     durable.
//   - In one log, a change whose intent follows the outcome of another change has a later index.
//
// audit.Verify checks that the logs are intact.
func AuditLogs(ops []history.Op, lost map[int]bool, dirs ...string) Result {
	r := Result{Checker: "audit"}
	l := auditIndex{
		byPeer:   make([]map[entry]map[string]bool, len(dirs)),
		all:      map[entry]map[string]bool{},
		requests: map[request]*requestRecords{},
	}
	whole := true
	for i, dir := range dirs {
		whole = whole && !lost[i]
		if err := l.read(&r, i, dir, lost[i]); err != nil {
			r.Undecided = err.Error()
		}
	}
	l.reportMissing(&r, ops, lost, whole)
	l.reportUnexplained(&r, ops)
	if whole {
		l.reportOutOfOrder(&r)
	}
	return r
}

// entry identifies a change in the logs, without its secret.
type entry struct {
	index   uint64
	op      string
	version uint64
}

type request struct{ id, op string }

// requestRecords holds the records of one request.
type requestRecords struct {
	// Number of intents and of successful outcomes. One for each changed secret.
	intents, successes int
	paths              map[string]bool // hashed paths; a sealed peer records none
	index              uint64          // index of the change; 0 without a successful outcome
	floor              uint64          // highest index in this log before the first intent
}

type auditIndex struct {
	// For each peer, the hashed names of the secrets of each change.
	byPeer   []map[entry]map[string]bool
	all      map[entry]map[string]bool // the same for all peers together
	requests map[request]*requestRecords
}

func (l *auditIndex) read(r *Result, peer int, dir string, lost bool) error {
	latest := uint64(0)
	l.byPeer[peer] = map[entry]map[string]bool{}
	return forEachAuditRecord(dir, func(a audit.Record) {
		if a.Phase != audit.PhaseIntent && a.Phase != audit.PhaseOutcome {
			return
		}
		of := request{a.RequestID, a.Op}
		q := l.requests[of]
		if q == nil {
			q = &requestRecords{paths: map[string]bool{}, floor: latest}
			l.requests[of] = q
		}
		switch {
		case a.Phase == audit.PhaseIntent:
			q.intents++
			q.paths[a.Path] = true
		case a.Result == "ok":
			q.successes++
		}
		if a.Phase == audit.PhaseIntent {
			return
		}
		if !lost && (q.intents == 0 || q.successes > q.intents) {
			r.addViolation(
				"%s: record %d is an outcome of request %s (%s) that was not intended before, or one more than was",
				dir, a.Seq, a.RequestID, a.Op)
		}
		if a.Result != "ok" || !auditedOps[a.Op] {
			return
		}
		latest, q.index = max(latest, a.RaftIndex), a.RaftIndex
		e := entry{a.RaftIndex, a.Op, a.Version}
		for _, made := range []map[entry]map[string]bool{l.byPeer[peer], l.all} {
			if made[e] == nil {
				made[e] = map[string]bool{}
			}
			// A transaction changes several secrets.
			made[e][cmp.Or(a.Path, fmt.Sprintf("%s%d of peer %d", unnamedSecretPrefix, a.Seq, peer))] = true
		}
	})
}

// unnamedSecretPrefix is the prefix of a substitute for the name of a secret that a sealed peer could not hash.
const unnamedSecretPrefix = "of record "

// reportMissing finds acknowledged changes that are not on record.
func (l *auditIndex) reportMissing(r *Result, ops []history.Op, lost map[int]bool, whole bool) {
	type place struct {
		peer int
		entry
	}
	known := map[place]int{}
	for _, op := range ops {
		for _, e := range acknowledgedChanges(op) {
			r.Checked++
			for _, peer := range slices.Compact([]int{history.AnyPeer, op.Peer}) {
				made, judged := l.all, whole
				if peer != history.AnyPeer {
					made, judged = l.byPeer[peer], !lost[peer]
				}
				p := place{peer, e}
				if known[p]++; e.version == 0 {
					known[p] = 1
				}
				if judged && known[p] > len(made[e]) {
					r.addViolation("%s was made at index %d, where the audit logs (of peer %d; -1: "+
						"of all) have %d such changes and clients know of %d", formatOp(op), e.index, peer,
						len(made[e]), known[p])
				}
			}
		}
	}
}

// acknowledgedChanges returns the changes that were acknowledged to the client of an operation.
func acknowledgedChanges(op history.Op) (list []entry) {
	kind := auditOpByFunction[op.F]
	if op.Outcome != history.OK || op.Index == 0 || kind == "" {
		return nil
	}
	versions := []string{"0"}
	switch {
	case maxSecretsByFunction[op.F] > 0:
		versions = elements(op.Out)
	case kind == "secret.put":
		versions[0] = strconv.Itoa(op.Version)
	}
	for _, v := range versions {
		n, _ := strconv.ParseUint(v, 10, 64)
		list = append(list, entry{op.Index, kind, n})
	}
	return list
}

// reportUnexplained finds changes on record that no client can have made at that peer.
func (l *auditIndex) reportUnexplained(r *Result, ops []history.Op) {
	for peer, made := range l.byPeer {
		there := slices.DeleteFunc(slices.Clone(ops), func(op history.Op) bool {
			return auditOpByFunction[op.F] == "" || op.Peer != peer && op.Peer != history.AnyPeer
		})
		r.reportUnexplainedAtPeer(peer, made, there, ops)
	}
}

// reportUnexplainedAtPeer compares the changes on record at a peer with the requests to that peer. A change at an
// index that was not acknowledged must belong to an operation of unknown outcome. That operation
// was called before any client got an acknowledgement with that index or a later one.
func (r *Result) reportUnexplainedAtPeer(peer int, made map[entry]map[string]bool, there, ops []history.Op) {
	known, maybe := map[entry]int{}, map[string][]history.Op{}
	for _, op := range there {
		if op.Outcome == history.Unknown {
			for range max(1, maxSecretsByFunction[op.F]) {
				maybe[auditOpByFunction[op.F]] = append(maybe[auditOpByFunction[op.F]], op)
			}
		}
		for _, e := range acknowledgedChanges(op) {
			known[e]++
		}
	}
	acknowledgedAt := firstReturns(ops)
	more := map[string]int{}
	for e, names := range made {
		excess := minDistinctSecrets(names) - known[e]
		if excess <= 0 {
			continue
		}
		until, possible := acknowledgedAt(e.index), 0
		for _, op := range maybe[e.op] {
			if op.Call <= until {
				possible++
			}
		}
		if excess > possible {
			r.addViolation("the audit log of peer %d has %d more changes %s at index %d, of version %d, than its "+
				"clients know of, and %d at most are of unknown outcome", peer, excess, e.op, e.index, e.version,
				possible)
		}
		more[e.op] += excess
	}
	for kind, n := range more {
		if n > len(maybe[kind]) {
			r.addViolation("the audit log of peer %d has %d more changes %s than its clients know of, and %d are of "+
				"unknown outcome", peer, n, kind, len(maybe[kind]))
		}
	}
}

// firstReturns returns a function that gives the time at which an index, or a later one, was first
// acknowledged. The change at that index was made by then.
func firstReturns(ops []history.Op) func(index uint64) time.Duration {
	list := slices.DeleteFunc(slices.Clone(ops), func(op history.Op) bool {
		return op.Outcome != history.OK || op.Index == 0
	})
	slices.SortFunc(list, func(a, b history.Op) int { return cmp.Compare(a.Index, b.Index) })
	first := make([]time.Duration, len(list)+1)
	first[len(list)] = history.Forever
	for i := len(list) - 1; i >= 0; i-- {
		first[i] = min(first[i+1], list[i].Return)
	}
	return func(index uint64) time.Duration {
		at, _ := slices.BinarySearchFunc(list, index, func(op history.Op, index uint64) int {
			return cmp.Compare(op.Index, index)
		})
		return first[at]
	}
}

// minDistinctSecrets returns the smallest possible number of secrets. One secret may appear with hashes under
// several keys, and without a name.
func minDistinctSecrets(names map[string]bool) (most int) {
	by := map[string]int{}
	for name := range names {
		if !strings.HasPrefix(name, unnamedSecretPrefix) {
			by[hashKeyOf(name)]++
			most = max(most, by[hashKeyOf(name)])
		}
	}
	return most
}

func hashKeyOf(path string) string { key, _, _ := strings.Cut(path, "."); return key }

// reportOutOfOrder finds a request whose intent follows the outcome of another request in the same log,
// but whose change does not have a later index. A request that may have repeated an earlier one is
// excluded, because it gets the result of that earlier change.
func (l *auditIndex) reportOutOfOrder(r *Result) {
	for of, q := range l.requests {
		if q.index == 0 || q.index > q.floor {
			continue
		}
		repeated := false
		for other, o := range l.requests {
			repeated = repeated || other.op == of.op && other.id != of.id && o.intents > 0 &&
				(o.index == 0 || o.index == q.index) && mayShareSecret(o.paths, q.paths)
		}
		if !repeated {
			r.addViolation(
				"request %s (%s) was intended after an outcome at index %d was on record, and was made at index %d",
				of.id, of.op, q.floor, q.index)
		}
	}
}

// mayShareSecret reports whether a and b may have a secret in common.
func mayShareSecret(a, b map[string]bool) bool {
	for x := range a {
		for y := range b {
			if x == y || x == "" || y == "" || hashKeyOf(x) != hashKeyOf(y) {
				return true
			}
		}
	}
	return false
}

// forEachAuditRecord reads an audit log in order. It ignores an unfinished last line.
func forEachAuditRecord(dir string, each func(audit.Record)) error {
	files, err := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	if err != nil {
		return err
	}
	if len(files) == 0 {
		return fmt.Errorf("%s holds no audit log", dir)
	}
	slices.Sort(files)
	for _, name := range files {
		file, err := os.Open(name)
		if err != nil {
			return err
		}
		lines := bufio.NewScanner(file)
		for lines.Scan() {
			var a audit.Record
			if json.Unmarshal(lines.Bytes(), &a) == nil {
				each(a)
			}
		}
		if err := errors.Join(lines.Err(), file.Close()); err != nil {
			return err
		}
	}
	return nil
}
