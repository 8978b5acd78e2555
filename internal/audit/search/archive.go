package search

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
)

// A page of the archive begins no further object after this time, or with this many records.
const (
	maxScanTimePerArchivePage = 2 * time.Second
	maxArchivePageRecords     = 500
)

// searchArchive returns the next page of the copies of a hole. The first page has the gaps.
func (s *Searcher) searchArchive(ctx context.Context, q audit.Query, cursor auditLogCursor) auditLogPage {
	r, hole := auditLogPage{nextCursor: cursor}, cursor.Hole
	all, err := s.cfg.Archive.ArchivedAuditFiles(ctx)
	if err != nil {
		r.IsLast, r.gaps = true, []types.AuditGap{unreadableGap(cursor, hole.First, hole.Last)}
		if cursor.Object == "" {
			r.gaps = append(r.gaps, findArchiveGaps(ctx, q, cursor, nil)...)
		}
		return r
	}
	parts := slices.DeleteFunc(all, func(p audit.ArchivedFile) bool {
		return p.PeerID != cursor.Peer || p.Incarnation != cursor.Incarnation || p.LastSeq < hole.First ||
			p.FirstSeq > hole.Last ||
			p.Name < cursor.Object || slices.Contains(hole.Kept, [2]uint64{p.FirstSeq, p.LastSeq})
	})
	if cursor.Object == "" {
		r.gaps = findArchiveGaps(ctx, q, cursor, parts)
		parts = parts[countFilesBeforeTimeRange(ctx, q, parts):]
	}
	began, wasLate := time.Now(), false
	for i, p := range parts {
		if p.Name != cursor.Object {
			r.nextCursor.Object, r.nextCursor.After = p.Name, hole.First-1
		}
		if i > 0 && (len(r.Records) >= maxArchivePageRecords || time.Since(began) > maxScanTimePerArchivePage) {
			return r
		}
		q.After = r.nextCursor.After
		page, err := scanArchivedFile(ctx, p, q)
		switch {
		case errors.Is(err, audit.ErrAltered), errors.Is(err, audit.ErrMissing):
			r.gaps = append(r.gaps, unreadableGap(cursor, p.FirstSeq, p.LastSeq))
			continue
		case err != nil && i > 0: // the next page tries again, with all of its time
			return r
		case err != nil:
			r.IsLast, r.gaps = true, append(r.gaps, unreadableGap(cursor, p.FirstSeq, hole.Last))
			return r
		case page.IsDamaged:
			r.gaps = append(r.gaps, unreadableGap(cursor, p.FirstSeq, p.LastSeq))
		}
		r.Records, r.LastTime = append(r.Records, page.Records...), page.LastTime
		r.archiveObjectNames = append(r.archiveObjectNames, slices.Repeat([]string{p.Name}, len(page.Records))...)
		if !page.IsLast && page.LastSeq > q.After {
			r.nextCursor.After = page.LastSeq
			return r
		}
		if wasLate && q.IsAfterTimeRange(page.LastTime) {
			break
		}
		wasLate = q.IsAfterTimeRange(page.LastTime)
	}
	r.IsLast = true
	return r
}

// scanArchivedFile searches one object. The page is authentic only if there is no error.
func scanArchivedFile(ctx context.Context, p audit.ArchivedFile, q audit.Query) (page audit.Page, err error) {
	err = p.WithContent(func(content io.Reader) (err error) {
		page, err = audit.Scan(ctx, content, q)
		return err
	})
	return page, err
}

// lastRecordTime returns the time of the last record of an object, or zero if it cannot be read.
func lastRecordTime(ctx context.Context, p audit.ArchivedFile) time.Time {
	page, err := scanArchivedFile(ctx, p, audit.Query{After: p.LastSeq - 1})
	if err != nil {
		return time.Time{}
	}
	return page.LastTime
}

// countFilesBeforeTimeRange returns the number of leading objects that end before the period of q. The times of the
// store are only a hint, which the content of the last such object must confirm.
func countFilesBeforeTimeRange(ctx context.Context, q audit.Query, archivedFiles []audit.ArchivedFile) int {
	n := slices.IndexFunc(archivedFiles, func(p audit.ArchivedFile) bool { return !q.IsBeforeTimeRange(p.UploadedAt) })
	if n < 0 {
		n = len(archivedFiles)
	}
	if n > 0 && q.IsBeforeTimeRange(lastRecordTime(ctx, archivedFiles[n-1])) {
		return n
	}
	return 0
}

// findArchiveGaps returns the parts of a hole that no object has, as far as they overlap the period of q.
func findArchiveGaps(
	ctx context.Context, q audit.Query, cursor auditLogCursor, archivedFiles []audit.ArchivedFile,
) (list []types.AuditGap) {
	hole := cursor.Hole
	next := hole.First // first record that no object so far has
	var previous *audit.ArchivedFile
	add := func(last uint64, until time.Time) {
		gap := types.AuditGap{Peer: cursor.Peer, Reason: cursor.Reason, First: next, From: hole.From, Until: until}
		if last >= next && last < math.MaxUint64 {
			gap.Last = last
		}
		if previous != nil {
			gap.From = cmp.Or(lastRecordTime(ctx, *previous), hole.From)
		}
		if q.OverlapsPeriod(gap.From, gap.Until) {
			list = append(list, gap)
		}
	}
	for i, p := range archivedFiles {
		if p.FirstSeq > next {
			add(p.FirstSeq-1, cmp.Or(lastRecordTime(ctx, p), hole.Until))
		}
		if p.LastSeq >= next {
			next, previous = p.LastSeq+1, &archivedFiles[i]
		}
	}
	// After a break, records may be gone that neither the archive nor the anchor knows of.
	if next <= hole.Last || hole.Break {
		add(hole.Last, hole.Until)
	}
	return list
}

// unreadableGap returns the gap for records that the archive did not deliver.
func unreadableGap(cursor auditLogCursor, first, last uint64) types.AuditGap {
	if last == math.MaxUint64 {
		last = 0
	}
	return types.AuditGap{
		Peer:   cursor.Peer,
		Reason: types.GapArchiveUnreadable,
		First:  first,
		Last:   last,
		From:   cursor.Hole.From,
		Until:  cursor.Hole.Until,
	}
}

// findEarlierIncarnations returns the sources for the logs from before a restore or a recovery. results are
// the first pages of the members. If no member's log reaches back to the period of q, that is a gap: the
// state no longer says which peers there were, nor where their logs ended.
func (s *Searcher) findEarlierIncarnations(
	ctx context.Context, q audit.Query, results []auditLogPage,
) (r auditLogPage) {
	r.IsLast = true
	var began time.Time
	for _, peer := range results {
		if !peer.OldestTime.IsZero() && (began.IsZero() || peer.OldestTime.Before(began)) {
			began = peer.OldestTime
		}
	}
	if began.IsZero() || began.After(q.Since) {
		r.gaps = append(r.gaps, types.AuditGap{Reason: types.GapBeforeRestore, Until: began})
	}
	parts, err := s.cfg.Archive.ArchivedAuditFiles(ctx)
	if err != nil {
		r.gaps = append(r.gaps, types.AuditGap{Reason: types.GapArchiveUnreadable})
	}
	for _, p := range parts {
		n := len(r.addedArchiveCursors) - 1
		switch {
		case p.Incarnation >= s.cfg.Incarnation():
		case n >= 0 && r.addedArchiveCursors[n].Peer == p.PeerID &&
			r.addedArchiveCursors[n].Incarnation == p.Incarnation:
			r.addedArchiveCursors[n].Hole.Last = max(r.addedArchiveCursors[n].Hole.Last, p.LastSeq)
		default:
			r.addedArchiveCursors = append(r.addedArchiveCursors, auditLogCursor{
				Peer:        p.PeerID,
				Incarnation: p.Incarnation,
				Hole:        &audit.MissingRecordRange{First: p.FirstSeq, Last: p.LastSeq},
				Reason:      types.GapFilesMoved,
			})
		}
	}
	return r
}
