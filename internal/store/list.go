package store

import (
	"context"
	"math"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

// Numbers of names in one answer of List.
const (
	DefaultListLimit = 1000
	MaxListLimit     = 10_000
)

// stepNames is the largest number of names in one step of a long list.
const stepNames = 1000

// ListQuery selects the names that begin with Prefix and follow After, in the order of their bytes.
type ListQuery struct {
	Prefix string
	// Folders selects one level. A name with a slash after Prefix is cut behind that slash, and
	// stands for all names that begin so.
	Folders bool
	// Limit is the largest number of names to return; 0 means DefaultListLimit.
	Limit int
	// After is the last name of the page before. It need not exist any more.
	After string
}

// Names are the names of a list, ascending, as one view has them.
type Names struct {
	Index uint64 // index of the view
	// More reports whether other names follow that the caller may list. It is known after the last
	// call of Next.
	More bool

	store *Store
	r     Request
	walk  walk
	left  int      // names that may still be returned
	found []string // reused by Next; nil before its first step
}

// List returns the first names that q selects and that the caller may list. With the right "list"
// on SystemSecrets, these are all names. Otherwise, they are the names on which a policy grants
// "list", and the folders above them. A caller without this right on any path is denied.
//
// The cost of a list grows with its names. Only patterns with early wildcards, such as "*/db", make
// it look at other names too.
func (s *Store) List(ctx context.Context, r Request, q ListQuery) (*Names, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	p, fresh, err := s.view(ctx, r)
	if err == nil && !fresh && p.lister(r.Caller) == "" {
		p, err = s.fresh(ctx)
	}
	if err != nil {
		return nil, s.refuse(r, "secret.list", q.Prefix, err)
	}
	r.saw(p.view.Index())
	by := p.lister(r.Caller)
	if by == "" {
		return nil, s.deny(r, "secret.list", q.Prefix, p)
	}
	if err := q.check(); err != nil {
		return nil, s.refuseAllowed(r, "secret.list", q.Prefix, err)
	}
	err = s.record(r, audit.Record{Op: "secret.list", Phase: audit.PhaseDecision, Path: q.Prefix, Decision: audit.Allow, By: by, Index: p.view.Index()}, false)
	if err != nil {
		return nil, err
	}
	if q.Limit == 0 {
		q.Limit = DefaultListLimit
	}
	w := walk{p: p, caller: r.Caller, all: by != byPolicies, prefix: q.Prefix, folders: q.Folders, from: q.Prefix}
	if q.After != "" && q.After >= q.Prefix {
		w.skip(q.After)
	}
	return &Names{Index: p.view.Index(), store: s, r: r, walk: w, left: q.Limit}, nil
}

// ListAll returns the names of all secrets, even of those whose versions are all deleted. It
// implements SPIKE's list. The caller needs the right "list" on SystemSecrets.
func (s *Store) ListAll(ctx context.Context, r Request) (*Names, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	p, err := s.read(ctx, r, "secret.list", "", secret.SystemSecrets, secret.List, nil)
	if err != nil {
		return nil, err
	}
	return &Names{Index: p.view.Index(), store: s, r: r, walk: walk{p: p, all: true}, left: math.MaxInt - 1}, nil
}

// byPolicies is the reason of a list that shows the names on which policies grant "list".
const byPolicies = "policies"

// lister returns the reason why caller may list names, or "" for a denial.
func (p *published) lister(caller secret.Caller) string {
	if d := p.policies.Decide(caller, secret.List, secret.SystemSecrets); d.Allowed {
		return d.By
	}
	if len(p.policies.Listed(caller)) > 0 {
		return byPolicies
	}
	return ""
}

func (q ListQuery) check() error {
	if _, err := secret.ParsePrefix(q.Prefix); err != nil {
		return err
	}
	if _, err := secret.ParsePrefix(q.After); err != nil {
		return secret.Invalid("after", "it is not a name that a list can have returned")
	}
	if q.Limit < 0 || q.Limit > MaxListLimit {
		return secret.Invalid("limit", "a list returns at most 10,000 names at once")
	}
	return nil
}

// Next calls use with the next names, if there are any. It returns false after the last ones. use
// must not keep names, nor wait for anything.
//
// The first step runs at once, and is enough for most lists. Later steps take turns with those of
// other long requests: see package timeslice.
func (n *Names) Next(ctx context.Context, use func(names []string)) (more bool, err error) {
	ctx, cancel := n.store.bounded(ctx)
	defer cancel()
	step := func() {
		// One name more than may be returned tells whether others follow.
		n.found = n.walk.next(n.found[:0], min(stepNames, n.left+1))
		if len(n.found) > n.left {
			n.found, n.More = n.found[:n.left], true
		}
		n.left -= len(n.found)
		if len(n.found) > 0 {
			use(n.found)
		}
	}
	if n.found == nil {
		n.found = make([]string, 0, min(stepNames, n.left+1))
		step()
	} else if err := n.store.TakeTurn(ctx, n.r, step); err != nil {
		return false, err
	}
	for len(n.found) == 0 && !n.More && !n.walk.over {
		if err := n.store.TakeTurn(ctx, n.r, step); err != nil {
			return false, err
		}
	}
	return !n.More && !n.walk.over, nil
}

// walk goes over the names of a publication that a caller may list.
type walk struct {
	p       *published
	caller  secret.Caller
	all     bool // the caller may list every name
	prefix  string
	folders bool
	from    string // names before it are done
	over    bool   // no name is left
}

// skip continues the walk after a name, or after the whole folder that the name is in.
func (w *walk) skip(name string) {
	if folder, ok := w.folder(name); ok {
		w.from = folder[:len(folder)-1] + "0" // "0" follows "/"
	} else {
		w.from = name + "\x00"
	}
}

// folder returns the folder that stands for name, if one does.
func (w *walk) folder(name string) (folder string, ok bool) {
	if !w.folders || !strings.HasPrefix(name, w.prefix) {
		return "", false
	}
	slash := strings.IndexByte(name[len(w.prefix):], '/')
	return name[:len(w.prefix)+slash+1], slash >= 0
}

// next appends names to keys until it has limit names. If it has to decide on each name, it stops
// after timeslice.Step, because some patterns take a millisecond for one name.
func (w *walk) next(keys []string, limit int) []string {
	begin, decided, late := time.Now(), 0, false
	for len(keys) < limit && !late && !w.over {
		w.over = true // unless the walk stops at a name
		w.p.paths.Ascend(named{path: secret.Path(w.from)}, func(n named) bool {
			name := string(n.path)
			if !strings.HasPrefix(name, w.prefix) {
				return false
			}
			if len(keys) == limit || late {
				w.from, w.over = name, false
				return false
			}
			if !w.all {
				allowed := w.p.policies.Decide(w.caller, secret.List, n.path).Allowed
				decided++
				late = decided%16 == 0 && time.Since(begin) > timeslice.Step
				if !allowed {
					next, ok := w.p.policies.Listed(w.caller).Next(name)
					if next != name {
						w.from, w.over = next, !ok
					}
					return next == name
				}
			}
			if folder, ok := w.folder(name); ok {
				keys = append(keys, folder)
				w.skip(name)
				w.over = false
				return false
			}
			keys = append(keys, name)
			return true
		})
	}
	return keys
}
