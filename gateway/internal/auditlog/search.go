package auditlog

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/nexuscache"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// Bounds of one page of a search.
const (
	maxMatchedBytesPerPage = 512 << 10 // of lines that match
	// maxSearchTimePerPage is the time after which a page takes no further file.
	maxSearchTimePerPage = time.Second
)

// latestPossibleRecordTime returns a time after which a log has no records, except those of the last
// anchorSaveInterval. A gateway goes on for a while without the cluster.
func latestPossibleRecordTime(s audit.GatewayState) time.Time {
	return s.UpdatedAt.Add(nexuscache.MaxStaleness + anchorSaveInterval)
}

// ListLogs returns the logs that may have records since a time.
func (l *Log) ListLogs(ctx context.Context, since time.Time) (logs objects.AuditLogs, err error) {
	states, isListed := l.statesByLogID(), map[string]bool{}
	for id, s := range states {
		isListed[id] = id == l.id || s.IsLogOpen || !latestPossibleRecordTime(s).Before(since)
	}
	// The archive also has the logs whose states were deleted.
	for q := (catalog.ListQuery{Delimiter: "/"}); ; {
		page, err := l.listKeys(ctx, q)
		if err != nil {
			return logs, err
		}
		for _, prefix := range page.CommonPrefixes {
			id := strings.TrimSuffix(prefix, "/")
			if _, hasState := states[id]; !hasState {
				isListed[id] = true
			}
		}
		if q.After = page.Next; q.After.Key == "" {
			break
		}
	}
	for _, id := range slices.Sorted(maps.Keys(isListed)) {
		if isListed[id] {
			logs.All = append(logs.All, logName(id))
		}
	}
	logs.RespondingGatewayLog = logName(l.id)
	return logs, nil
}

// Query is a request, with what its caller may know.
type Query struct {
	objects.AuditSearchRequest
	DecryptPath func(encrypted string) (string, error)
	CanSeeNames func(bucketTenant string) bool
}

// cursor is the position of a search.
type cursor struct {
	LastArchiveKey       string    `json:"key,omitempty"`    // last archived file that is done
	IsArchiveDone        bool      `json:"local,omitempty"`  // whether all archived files are done
	LastSeq              uint64    `json:"seq,omitempty"`    // highest record of the files that are done
	LastTime             time.Time `json:"time,omitzero"`    // its time
	LastSeqInPartialFile uint64    `json:"inFile,omitempty"` // last searched record of the next file
}

// search makes one page.
type search struct {
	Query
	cursor
	losses       []audit.GatewayRecordLoss // of the log
	page         types.AuditSearchResponse
	matchedBytes int
	deadline     time.Time
}

// Search returns the next records of one log, in their order. It reads the archive, and then the local files if the
// log is this one. A request that is not valid gets secret.CodeInvalid.
func (l *Log) Search(ctx context.Context, q Query) (none types.AuditSearchResponse, err error) {
	id, isValid := strings.CutPrefix(q.Log, objects.AuditLogNamePrefix)
	s := &search{Query: q, page: types.AuditSearchResponse{Records: []types.AuditRecord{}}}
	if !isValid || q.Next != "" && json.Unmarshal([]byte(q.Next), &s.cursor) != nil {
		return none, secret.Invalid("request", "the name of the audit log or the cursor is not valid")
	}
	if q.Next == "" && id == l.id {
		if err := l.detectAlteredFiles(); err != nil {
			return none, err
		}
	}
	// The state comes first, so that the archive has all that it names.
	state, isDone := l.statesByLogID()[id], true
	if s.losses, s.deadline = state.RecordLosses, time.Now().Add(maxSearchTimePerPage); !s.IsArchiveDone {
		isDone, err = l.searchArchive(ctx, s, id)
	}
	if isDone && err == nil && id == l.id {
		isDone, err = l.searchLocalFiles(s)
	}
	if err != nil {
		return none, err
	}
	if isDone {
		s.addGapsOf(state, id == l.id)
		return s.page, nil
	}
	next, err := json.Marshal(s.cursor)
	s.page.Next = string(next)
	return s.page, err
}

func (l *Log) searchArchive(ctx context.Context, s *search, id string) (isDone bool, err error) {
	for f, err := range l.listArchive(ctx, id+"/", s.LastArchiveKey) {
		if err != nil {
			return false, err
		}
		if s.overlapsTimeRange(f.From, f.Until) {
			if content, err := l.readObject(ctx, f.key); err != nil {
				l.config.Logger.Warn("failed to read a file of the audit archive", "file", f.key, "error", err)
				s.addGap(types.GapArchiveUnreadable, f.FirstSeq, f.EndAnchor.RecordCount, f.From, f.Until)
			} else if !s.scanFile(content, f.IsDamaged) {
				return false, nil
			}
		}
		s.finishFile(f.fileSummary)
		if s.LastArchiveKey = f.key; time.Now().After(s.deadline) {
			return false, nil
		}
	}
	return true, nil
}

func (l *Log) searchLocalFiles(s *search) (isDone bool, err error) {
	s.IsArchiveDone = true
	paths, err := audit.ListFiles(l.dir)
	for i, path := range paths {
		if audit.FirstSeqFromName(path) <= s.LastSeq {
			continue
		}
		content, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // the next file shows the gap
			return false, err
		}
		f := summarize(content)
		if !s.scanFile(content, f.IsDamaged) {
			return false, nil
		}
		if f.FirstSeq > 0 {
			s.finishFile(f)
		}
		if i < len(paths)-1 && s.LastSeq >= audit.FirstSeqFromName(path) && time.Now().After(s.deadline) {
			return false, nil
		}
	}
	return true, err
}

func (s *search) overlapsTimeRange(from, until time.Time) bool {
	return audit.Query{Since: s.Since, Until: s.Until}.OverlapsPeriod(from, until)
}

func (s *search) addGap(reason string, first, last uint64, from, until time.Time) {
	if s.overlapsTimeRange(from, until) {
		s.page.Gaps = append(s.page.Gaps,
			types.AuditGap{Peer: s.Log, Reason: reason, First: first, Last: last, From: from, Until: until})
	}
}

// addLostRecords adds a gap, unless the last page has a loss that includes it.
func (s *search) addLostRecords(first, last uint64, from, until time.Time) {
	if !slices.ContainsFunc(s.losses, func(loss audit.GatewayRecordLoss) bool {
		return loss.FirstSeq <= first && last < loss.LastSeq && s.overlapsTimeRange(loss.AffectedSince, loss.DetectedAt)
	}) {
		s.addGap(types.GapLost, first, last, from, until)
	}
}

// finishFile moves the cursor behind a file, and notes what is missing before or within it.
func (s *search) finishFile(f fileSummary) {
	if f.FirstSeq > s.LastSeq+1 {
		s.addLostRecords(s.LastSeq+1, f.FirstSeq-1, s.LastTime, f.From)
	}
	if f.IsDamaged {
		s.addLostRecords(f.FirstSeq, f.EndAnchor.RecordCount, f.From, f.Until)
	}
	if s.LastSeqInPartialFile = 0; f.EndAnchor.RecordCount > s.LastSeq {
		s.LastSeq, s.LastTime = f.EndAnchor.RecordCount, f.Until
	}
}

// addGapsOf notes what the state of a log says about records that were not searched.
func (s *search) addGapsOf(state audit.GatewayState, isOwn bool) {
	for _, loss := range state.RecordLosses {
		if loss.LastSeq > loss.FirstSeq { // otherwise the archive had everything
			s.addGap(types.GapLost, loss.FirstSeq, loss.LastSeq, loss.AffectedSince, loss.DetectedAt)
		}
	}
	if state.ArchivedAnchor.RecordCount > s.LastSeq {
		s.addLostRecords(s.LastSeq+1, state.ArchivedAnchor.RecordCount, s.LastTime, state.LastArchivedRecordTime)
	}
	if !isOwn && (state.IsLogOpen || state.Anchor.RecordCount > max(s.LastSeq, state.ArchivedAnchor.RecordCount)+1) {
		s.addGap(types.GapUnarchived, s.LastSeq+1, 0, s.LastTime, latestPossibleRecordTime(state))
	}
}

// scanFile adds the matching records of a file, and reports whether it has reached the end.
func (s *search) scanFile(content []byte, isDamaged bool) bool {
	searched := s.LastSeqInPartialFile
	for line, r := range parseLines(content) {
		if r.Seq <= searched {
			continue
		}
		if s.matchedBytes >= maxMatchedBytesPerPage {
			return false
		}
		if s.LastSeqInPartialFile = max(s.LastSeqInPartialFile, r.Seq); s.addIfMatching(r, isDamaged) {
			s.matchedBytes += len(line)
		}
	}
	return true
}

func (s *search) addIfMatching(r audit.Record, isFileDamaged bool) bool {
	// The refusals of a series may have been about any bucket.
	if r.Time.Before(s.Since) || !s.Until.IsZero() && r.Time.After(s.Until) ||
		s.Identity != "" && r.Caller != s.Identity ||
		s.Tenant != "" && r.Tenant != s.Tenant && r.BucketTenant != s.Tenant && !r.IsDenialSeries() {
		return false
	}
	var path string
	var err error
	if r.EncryptedPath != "" {
		if path, err = s.DecryptPath(r.EncryptedPath); err != nil {
			s.addGap(types.GapNameUndecryptable, r.Seq, r.Seq, r.Time, r.Time)
		}
	}
	if s.Bucket != "" && err == nil && !r.IsDenialSeries() && !s.matchesPath(r.BucketTenant, path) {
		return false
	}
	found := types.AuditRecord{
		Seq: r.Seq, Time: r.Time, Peer: r.Peer, Request: r.RequestID, Caller: r.Caller, Op: r.Op, Phase: r.Phase,
		Path: r.Path, Tenant: r.Tenant, BucketTenant: r.BucketTenant, Decision: r.Decision, AllowedBy: r.GrantedBy,
		Detail: r.Detail, DenialCount: r.SeriesDenialCount, IsSuspect: isFileDamaged || s.isWithinLoss(r.Seq),
	}
	switch {
	case path == "" || path == "/": // about no bucket
	case s.CanSeeNames(r.BucketTenant):
		found.Name = "s3://" + path
	default:
		s.page.NamesHidden = true
	}
	s.page.Records = append(s.page.Records, found)
	return true
}

func (s *search) isWithinLoss(seq uint64) bool {
	return slices.ContainsFunc(s.losses, func(loss audit.GatewayRecordLoss) bool {
		return loss.FirstSeq <= seq && seq <= loss.LastSeq
	})
}

// matchesPath compares BUCKET/KEY with the request. A caller that may not see a name must not find it out letter by
// letter.
func (s *search) matchesPath(bucketTenant, path string) bool {
	tenant, bucket := authz.Grant{Tenant: bucketTenant}.ResolveBucketName(s.Bucket)
	prefix := bucket + "/" + s.Prefix
	return tenant == bucketTenant && strings.HasPrefix(path, prefix) &&
		(s.CanSeeNames(tenant) || audit.Query{Prefix: prefix}.MatchesPrefix(path))
}
