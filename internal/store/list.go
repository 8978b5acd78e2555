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

// pathsPerTimeSlice is the largest number of names in one step of a long list.
const pathsPerTimeSlice = 1000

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
	// DenyOutsideRights denies the list if the caller can have no right below Prefix. Otherwise that list is empty.
	DenyOutsideRights bool
}

// PathIterator are the names of a list, ascending, as one view has them.
type PathIterator struct {
	RaftIndex uint64 // index of the view
	// HasMore reports whether other names follow that the caller may list. It is known after the last
	// call of Next.
	HasMore bool

	store          *Store
	request        Request
	walker         pathWalker
	remainingLimit int      // names that may still be returned
	buf            []string // reused by Next; nil before its first step
}

// List returns the first names that q selects and that the caller may list. With the right "list"
// on SystemSecretsPath, these are all names. Otherwise, they are the names on which a policy grants
// "list", and the folders above them. A caller without this right on any path is denied.
//
// The cost of a list grows with its names. Only patterns with early wildcards, such as "*/db", make
// it look at other names too.
func (s *Store) List(ctx context.Context, r Request, q ListQuery) (*PathIterator, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, fresh, err := s.stateForRead(ctx, r)
	if err == nil && !fresh && p.listGrantedBy(r.Caller) == "" {
		p, err = s.linearizableState(ctx)
	}
	if err != nil {
		return nil, s.rejectBeforeAuthorization(r, "secret.list", q.Prefix, err)
	}
	r.setResponseIndex(p.view.Index())
	by := p.listGrantedBy(r.Caller)
	if q.DenyOutsideRights && by == grantedByPolicies {
		if next, ok := p.policies.ListableRanges(r.Caller).Next(q.Prefix); !ok || !strings.HasPrefix(next, q.Prefix) {
			by = ""
		}
	}
	if by == "" {
		return nil, s.auditAndDeny(r, "secret.list", q.Prefix, p)
	}
	if err := q.validate(); err != nil {
		return nil, s.rejectAfterAuthorization(r, "secret.list", q.Prefix, err)
	}
	err = s.writeAudit(r, audit.Record{
		Op:        "secret.list",
		Phase:     audit.PhaseDecision,
		Path:      q.Prefix,
		Decision:  audit.DecisionAllow,
		GrantedBy: by,
		RaftIndex: p.view.Index(),
	}, false)
	if err != nil {
		return nil, err
	}
	if q.Limit == 0 {
		q.Limit = DefaultListLimit
	}
	w := pathWalker{
		readState:    p,
		caller:       r.Caller,
		canListAll:   by != grantedByPolicies,
		prefix:       q.Prefix,
		oneLevelOnly: q.Folders,
		resumeFrom:   q.Prefix,
	}
	if q.After != "" && q.After >= q.Prefix {
		w.skipPast(q.After)
	}
	return &PathIterator{RaftIndex: p.view.Index(), store: s, request: r, walker: w, remainingLimit: q.Limit}, nil
}

// ListAll returns the names of all secrets, even of those whose versions are all deleted. It
// implements SPIKE's list. The caller needs the right "list" on SystemSecretsPath.
func (s *Store) ListAll(ctx context.Context, r Request) (*PathIterator, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeRead(ctx, r, "secret.list", "", secret.SystemSecretsPath, secret.List, nil)
	if err != nil {
		return nil, err
	}
	return &PathIterator{
		RaftIndex:      p.view.Index(),
		store:          s,
		request:        r,
		walker:         pathWalker{readState: p, canListAll: true},
		remainingLimit: math.MaxInt - 1,
	}, nil
}

// grantedByPolicies is the reason of a list that shows the names on which policies grant "list".
const grantedByPolicies = "policies"

// listGrantedBy returns the reason why caller may list names, or "" for a denial.
func (p *readState) listGrantedBy(caller secret.Caller) string {
	if d := p.policies.Decide(caller, secret.List, secret.SystemSecretsPath); d.Allowed {
		return d.GrantedBy
	}
	if len(p.policies.ListableRanges(caller)) > 0 {
		return grantedByPolicies
	}
	return ""
}

func (q ListQuery) validate() error {
	if _, err := secret.ParsePrefix(q.Prefix); err != nil {
		return err
	}
	if _, err := secret.ParsePrefix(q.After); err != nil {
		return secret.Invalid("after", "must be a name from the previous page of the list")
	}
	if q.Limit < 0 || q.Limit > MaxListLimit {
		return secret.Invalid("limit", "a list returns at most 10,000 names at once")
	}
	return nil
}

// Next calls use with the next names, if there are any. It returns false after the last ones. use
// must not keep names, nor wait for anything.
//
// The first step runs at once, and is enough for most lists. Later steps share time slices with
// other long requests: see package timeslice.
func (n *PathIterator) Next(ctx context.Context, handleNames func(names []string)) (more bool, err error) {
	ctx, cancel := n.store.withTimeout(ctx)
	defer cancel()
	step := func() {
		// One name more than may be returned tells whether others follow.
		n.buf = n.walker.next(n.buf[:0], min(pathsPerTimeSlice, n.remainingLimit+1))
		if len(n.buf) > n.remainingLimit {
			n.buf, n.HasMore = n.buf[:n.remainingLimit], true
		}
		n.remainingLimit -= len(n.buf)
		if len(n.buf) > 0 {
			handleNames(n.buf)
		}
	}
	if n.buf == nil {
		n.buf = make([]string, 0, min(pathsPerTimeSlice, n.remainingLimit+1))
		step()
	} else if err := n.store.RunTimeSlice(ctx, n.request, step); err != nil {
		return false, err
	}
	for len(n.buf) == 0 && !n.HasMore && !n.walker.isDone {
		if err := n.store.RunTimeSlice(ctx, n.request, step); err != nil {
			return false, err
		}
	}
	return !n.HasMore && !n.walker.isDone, nil
}

// pathWalker goes over the names of a read state that a caller may list.
type pathWalker struct {
	readState    *readState
	caller       secret.Caller
	canListAll   bool // the caller may list every name
	prefix       string
	oneLevelOnly bool
	resumeFrom   string // names before it are done
	isDone       bool   // no name is left
}

// skipPast continues the walk after a name, or after the whole folder that the name is in.
func (w *pathWalker) skipPast(name string) {
	if folder, ok := w.folderOf(name); ok {
		w.resumeFrom = folder[:len(folder)-1] + "0" // "0" follows "/"
	} else {
		w.resumeFrom = name + "\x00"
	}
}

// folderOf returns the folder that stands for name, if one does.
func (w *pathWalker) folderOf(name string) (folder string, ok bool) {
	if !w.oneLevelOnly || !strings.HasPrefix(name, w.prefix) {
		return "", false
	}
	slash := strings.IndexByte(name[len(w.prefix):], '/')
	return name[:len(w.prefix)+slash+1], slash >= 0
}

// next appends names to keys until it has limit names. If it has to decide on each name, it stops
// after timeslice.SliceDuration, because some patterns take a millisecond for one name.
func (w *pathWalker) next(keys []string, limit int) []string {
	begin, decided, late := time.Now(), 0, false
	for len(keys) < limit && !late && !w.isDone {
		w.isDone = true // unless the walk stops at a name
		w.readState.sortedPaths.Ascend(pathEntry{path: secret.Path(w.resumeFrom)}, func(n pathEntry) bool {
			name := string(n.path)
			if !strings.HasPrefix(name, w.prefix) {
				return false
			}
			if len(keys) == limit || late {
				w.resumeFrom, w.isDone = name, false
				return false
			}
			if !w.canListAll {
				allowed := w.readState.policies.Decide(w.caller, secret.List, n.path).Allowed
				decided++
				late = decided%16 == 0 && time.Since(begin) > timeslice.SliceDuration
				if !allowed {
					next, ok := w.readState.policies.ListableRanges(w.caller).Next(name)
					if next != name {
						w.resumeFrom, w.isDone = next, !ok
					}
					return next == name
				}
			}
			if folder, ok := w.folderOf(name); ok {
				keys = append(keys, folder)
				w.skipPast(name)
				w.isDone = false
				return false
			}
			keys = append(keys, name)
			return true
		})
	}
	return keys
}
