// Package search answers questions about the audit logs of all peers, such as "which identities read
// this secret?".
//
// Each peer searches its own directory. The peer with the client's request searches the archive for
// what the directories lack, and for peers that do not answer.
//
// The package assumes that every peer runs a Searcher. It guarantees:
//
//   - A page has a bounded size, and so has the work for it. The pages together have the records in
//     the order of time, as far as the clocks agree.
//   - The answer names each period that neither a directory nor the archive has.
//   - Peers without keys are searched, too. Only the peer that gets the client's request needs the keys.
//
// It does not compare the logs with their anchors. Package audit does that.
package search

import (
	"cmp"
	"context"
	"encoding/json"
	"math"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	rpcFindAuditRecords = "audit.find"
	peerResponseTimeout = 4 * time.Second // for the answer of one peer
	// maxLogsPerRequest bounds the sources that one request reads. Further ones wait for a later page.
	maxLogsPerRequest = 32
)

// PathCrypter reads the names in audit records. Both methods fail while this peer is sealed.
type PathCrypter interface {
	// HashPaths returns all hashes that stand for a path.
	HashPaths(path string) ([]string, error)
	// DecryptAuditPath returns the path of an audit.Record.EncryptedPath.
	DecryptAuditPath(name string) (string, error)
}

// Archive has the copies of closed audit files.
type Archive interface {
	// ArchivedAuditFiles returns the copies of all peers and incarnations, sorted by name. Their Read ends with
	// ctx. Without an archive there are none.
	ArchivedAuditFiles(ctx context.Context) ([]audit.ArchivedFile, error)
}

// Config has the collaborators of a Searcher.
type Config struct {
	AuditDir    string // audit log of this peer
	Transport   rpc.Transport
	PeerIDs     func() []string // ids of all members, this peer included
	Replica     *replica.Replica
	PathCrypter PathCrypter
	Archive     Archive
	Incarnation func() uint64
	// IsAnchorReconciled reports whether this peer has compared its log with the anchor since it started.
	IsAnchorReconciled func() bool
	// Scheduler gives time slices to searches in the log of this peer. Only searches use it: other requests
	// would wait for the disk, too.
	Scheduler *timeslice.Scheduler
}

// Searcher searches the logs of all peers. It is safe for concurrent use.
type Searcher struct{ cfg Config }

// New returns a Searcher.
func New(cfg Config) *Searcher { return &Searcher{cfg} }

// auditLogCursor is a directory, or a part of the archive, with the place at which its search continues. The
// cursor of a search is the list of its unfinished sources.
type auditLogCursor struct {
	Peer    string
	After   uint64 `json:",omitempty"` // last searched record
	Checked uint64 `json:",omitempty"` // see audit.FindMissingRanges

	// The next fields are set for a part of the archive.
	Incarnation uint64                    `json:",omitempty"`
	Hole        *audit.MissingRecordRange `json:",omitempty"` // records to look for
	Reason      string                    `json:",omitempty"` // of the gap, if the archive lacks them
	Object      string                    `json:",omitempty"` // name of the object that After belongs to
}

// auditLogPage is one page of one source.
type auditLogPage struct {
	audit.Page
	nextCursor          auditLogCursor // where the source continues if all records are used
	archiveObjectNames  []string       // for each record of the archive, the name of its object
	gaps                []types.AuditGap
	addedArchiveCursors []auditLogCursor // parts of the archive that must be searched, too
}

// findRequest is what one peer asks another.
type findRequest struct {
	audit.Query
	Peer    string // id of the peer that is asked
	Checked uint64
}

type findResponse struct {
	audit.Page
	Holes       []audit.MissingRecordRange
	Checked     uint64
	Unconfirmed bool // the log was not compared with its anchor yet
}

// RegisterHandlers makes this peer answer the requests of others.
func (s *Searcher) RegisterHandlers() {
	rpc.Handle(s.cfg.Transport,
		rpcFindAuditRecords, func(ctx context.Context, q findRequest) (r findResponse, err error) {
			if q.Prefix != "" {
				// After a rotation this peer may use a key that the other one does not have yet. A sealed
				// peer returns all encrypted names, and the other one selects among them.
				hashes, _ := s.cfg.PathCrypter.HashPaths(q.Prefix)
				q.Paths = slices.Compact(slices.Sorted(slices.Values(append(q.Paths, hashes...))))
				q.DecryptPath = s.cfg.PathCrypter.DecryptAuditPath
			}
			r.Unconfirmed = !s.cfg.IsAnchorReconciled()
			anchor, _ := s.cfg.Replica.View().AuditAnchor(q.Peer)
			late := s.cfg.Scheduler.RunSlice(ctx, "", func() {
				r.Holes, r.Checked, err = audit.FindMissingRanges(s.cfg.AuditDir, q.Query, anchor.GetCount(), q.Checked)
				if err == nil && len(r.Holes) == 0 {
					r.Page, err = audit.Find(ctx, s.cfg.AuditDir, q.Query)
				}
			})
			return r, cmp.Or(late, err)
		})
}

// Search returns the next page of the result of q. If names is true, the records have the paths of their
// secrets. Errors: CodeSealed if that or q.Path needs keys, CodeInvalid for a wrong q.Next.
func (s *Searcher) Search(ctx context.Context, q types.AuditSearchRequest, revealPaths bool) (
	types.AuditSearchResponse, error,
) {
	answer := types.AuditSearchResponse{Records: []types.AuditRecord{}, NamesHidden: !revealPaths}
	query := audit.Query{
		Caller:      q.Identity,
		Since:       q.Since,
		Until:       q.Until,
		Prefix:      q.Path,
		DecryptPath: s.cfg.PathCrypter.DecryptAuditPath,
	}
	if hashes, err := s.cfg.PathCrypter.HashPaths(q.Path); err != nil && (revealPaths || q.Path != "") {
		return answer, err
	} else if q.Path != "" {
		query.Paths = hashes
	}
	var sources []auditLogCursor
	if q.Next == "" {
		sources = s.initialCursors(query)
	} else if json.Unmarshal([]byte(q.Next), &sources) != nil {
		return answer, secret.Invalid("next", "must be the page cursor from the previous response")
	}
	active := min(len(sources), maxLogsPerRequest)
	results := make([]auditLogPage, active)
	var wg sync.WaitGroup
	for i, from := range sources[:active] {
		wg.Go(func() {
			if from.Hole != nil {
				results[i] = s.searchArchive(ctx, query, from)
			} else {
				results[i] = s.searchPeer(ctx, query, from)
			}
		})
	}
	wg.Wait()
	if q.Next == "" && s.cfg.Incarnation() > 1 {
		results = append(results, s.findEarlierIncarnations(ctx, query, results))
	}
	records, next := mergePages(results)
	for _, r := range results {
		answer.Gaps = append(answer.Gaps, r.gaps...)
	}
	for _, r := range records {
		appendRecord(&answer, query, r)
	}
	if next = append(next, sources[active:]...); len(next) > 0 {
		text, err := json.Marshal(next)
		answer.Next = string(text)
		return answer, err
	}
	return answer, nil
}

// initialCursors returns the first sources of a search: the members, and the archived logs of former members.
func (s *Searcher) initialCursors(q audit.Query) (sources []auditLogCursor) {
	members := s.cfg.PeerIDs()
	for _, id := range slices.Sorted(slices.Values(members)) {
		sources = append(sources, auditLogCursor{Peer: id})
	}
	for id, anchor := range s.cfg.Replica.View().AuditAnchors() {
		// A peer goes on answering for a moment after its last anchor.
		until := time.Unix(0, anchor.Time).Add(time.Minute).UTC()
		if !slices.Contains(members, id) && q.OverlapsPeriod(time.Time{}, until) {
			hole := audit.MissingRecordRange{First: 1, Last: anchor.Count, Until: until, Break: true}
			sources = append(sources, s.newArchiveCursor(id, hole, types.GapPeerRemoved))
		}
	}
	return sources
}

// newArchiveCursor returns the source that looks for a hole in the archive.
func (s *Searcher) newArchiveCursor(peer string, gap audit.MissingRecordRange, reason string) auditLogCursor {
	return auditLogCursor{Peer: peer, Incarnation: s.cfg.Incarnation(), Hole: &gap, Reason: reason}
}

// searchPeer asks a peer for the next page of its directory.
func (s *Searcher) searchPeer(ctx context.Context, q audit.Query, cursor auditLogCursor) auditLogPage {
	ctx, cancel := context.WithTimeout(ctx, peerResponseTimeout)
	defer cancel()
	q.After = cursor.After
	page, err := findResponse{}, error(rpc.ErrNoResponse)
	if slices.Contains(s.cfg.PeerIDs(), cursor.Peer) {
		ask := findRequest{q, cursor.Peer, cursor.Checked}
		page, err = rpc.Call[findRequest, findResponse](ctx, s.cfg.Transport, cursor.Peer, rpcFindAuditRecords, ask)
	}
	if err != nil {
		rest := audit.MissingRecordRange{First: cursor.After + 1, Last: math.MaxUint64, Break: true}
		return auditLogPage{
			Page:                audit.Page{IsLast: true},
			addedArchiveCursors: []auditLogCursor{s.newArchiveCursor(cursor.Peer, rest, types.GapPeerUnreachable)},
		}
	}
	r := auditLogPage{
		Page:       page.Page,
		nextCursor: auditLogCursor{Peer: cursor.Peer, After: max(cursor.After, page.LastSeq), Checked: page.Checked},
	}
	for _, hole := range page.Holes {
		reason := types.GapFilesMoved
		if hole.Break {
			reason = types.GapLost
		}
		r.addedArchiveCursors = append(r.addedArchiveCursors, s.newArchiveCursor(cursor.Peer, hole, reason))
	}
	if page.Unconfirmed && cursor.Checked == 0 {
		r.gaps = append(r.gaps, types.AuditGap{Peer: cursor.Peer, Reason: types.GapAnchorUnconfirmed})
	}
	if page.IsDamaged {
		r.gaps = append(r.gaps, types.AuditGap{
			Peer:   cursor.Peer,
			Reason: types.GapDamaged,
			First:  cursor.After + 1,
			Last:   page.LastSeq,
			Until:  page.LastTime,
		})
	}
	return r
}

// mergePages returns the records in the order of time, and the sources of the next page. One source may have
// come further than another. So mergePages keeps only the records up to the earliest time that an unfinished
// source has reached. The next page begins with the others.
func mergePages(results []auditLogPage) (records []audit.Record, next []auditLogCursor) {
	var reached []time.Time
	for _, r := range results {
		if len(r.addedArchiveCursors) > 0 { // a new source has reached no time yet
			reached = append(reached, time.Time{})
		} else if !r.IsLast {
			reached = append(reached, r.LastTime)
		}
	}
	var complete time.Time
	if len(reached) > 0 {
		complete = slices.MinFunc(reached, time.Time.Compare)
	}
	isLater := func(r audit.Record) bool { return len(reached) > 0 && r.Time.After(complete) }
	for _, r := range results {
		// The source that is complete until then keeps all of its records, even if its clock went back,
		// so that every page comes further.
		if at := slices.IndexFunc(r.Records, isLater); at >= 0 && (r.IsLast || !r.LastTime.Equal(complete)) {
			if r.nextCursor.After, r.IsLast = r.Records[at].Seq-1, false; r.archiveObjectNames != nil {
				r.nextCursor.Object = r.archiveObjectNames[at]
			}
			r.Records = r.Records[:at]
		}
		if !r.IsLast {
			next = append(next, r.nextCursor)
		}
		records, next = append(records, r.Records...), append(next, r.addedArchiveCursors...)
	}
	slices.SortStableFunc(records, func(a, b audit.Record) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Peer, b.Peer), cmp.Compare(a.Seq, b.Seq))
	})
	return slices.Compact(records), next // the archive may have what a directory has
}

// hashedPathPattern matches a path that is written as a hash.
var hashedPathPattern = regexp.MustCompile(`^[0-9a-f]{16}\.[0-9a-f]{32}$`)

// appendRecord adds a record to the answer, unless its name does not match after all.
func appendRecord(answer *types.AuditSearchResponse, q audit.Query, r audit.Record) {
	name := ""
	switch {
	case r.EncryptedPath != "" && (q.Prefix != "" || !answer.NamesHidden):
		path, err := q.DecryptPath(r.EncryptedPath)
		if err != nil {
			answer.Gaps = append(answer.Gaps, types.AuditGap{
				Peer:   r.Peer,
				Reason: types.GapNameUndecryptable,
				First:  r.Seq,
				Last:   r.Seq,
				From:   r.Time,
				Until:  r.Time,
			})
		} else if q.Prefix != "" && !q.MatchesPrefix(path) && !r.IsDenialSeries() {
			return
		}
		if !answer.NamesHidden {
			name = path
		}
	case strings.HasPrefix(r.Op, "secret.") && !hashedPathPattern.MatchString(r.Path): // written in the clear
		name = r.Path
	}
	answer.Records = append(answer.Records, types.AuditRecord{
		Seq:         r.Seq,
		Time:        r.Time,
		Peer:        r.Peer,
		Request:     r.RequestID,
		Caller:      r.Caller,
		Login:       r.Login,
		Op:          r.Op,
		Phase:       r.Phase,
		Path:        r.Path,
		Name:        name,
		Decision:    r.Decision,
		AllowedBy:   r.GrantedBy,
		Result:      r.Result,
		Version:     r.Version,
		Index:       r.RaftIndex,
		Detail:      r.Detail,
		DenialCount: r.SeriesDenialCount,
	})
}
