package auditlog

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	// The archive's bucket has the empty tenant, which no grant and no request can name.
	archiveTenant, archiveBucket = "", "audit-archive"
	// summaryMetadataKey is the field of an object's metadata that has its fileSummary.
	summaryMetadataKey = "audit-file"
	// archivedFilesKeptOnDisk is the number of archived files that stay on the disk, for log collectors and for a
	// restored catalog.
	archivedFilesKeptOnDisk = 16
	listPageSize            = 500
)

// fileSummary describes one file of a log.
type fileSummary struct {
	FirstSeq  uint64            `json:"first"`
	PrevHash  string            `json:"prev"` // hash of the record before FirstSeq
	EndAnchor audit.ChainAnchor `json:"last"`
	From      time.Time         `json:"from"` // earliest and latest time of its records
	Until     time.Time         `json:"until"`
	IsDamaged bool              `json:"damaged,omitempty"` // whether a line does not continue the one before it
}

// parseLines returns the complete lines of a file with their records. A line that is no record has the zero Record.
func parseLines(content []byte) iter.Seq2[[]byte, audit.Record] {
	return func(yield func([]byte, audit.Record) bool) {
		for line := range bytes.Lines(content[:bytes.LastIndexByte(content, '\n')+1]) {
			// A file that was cut while it was open has zeros before its next record.
			line = bytes.TrimSuffix(line[bytes.LastIndexByte(line, 0)+1:], []byte("\n"))
			var r audit.Record
			if json.Unmarshal(line, &r) != nil {
				r = audit.Record{}
			}
			if !yield(line, r) {
				return
			}
		}
	}
}

// summarize checks the chain within a file. First is 0 if it has no record.
func summarize(content []byte) (s fileSummary) {
	for line, r := range parseLines(content) {
		switch {
		case r.Seq <= s.EndAnchor.RecordCount:
			s.IsDamaged = true
			continue
		case s.FirstSeq == 0:
			s.FirstSeq, s.PrevHash, s.From = r.Seq, r.PrevHash, r.Time
		case r.Seq != s.EndAnchor.RecordCount+1 || r.PrevHash != hex.EncodeToString(s.EndAnchor.HeadHash[:]):
			s.IsDamaged = true
		}
		if s.EndAnchor = (audit.ChainAnchor{RecordCount: r.Seq, HeadHash: sha256.Sum256(line)}); r.Time.After(s.Until) {
			s.Until = r.Time
		}
		if r.Time.Before(s.From) {
			s.From = r.Time
		}
	}
	return s
}

// startsRightAfter reports whether the file begins right after a point of the chain.
func (s fileSummary) startsRightAfter(a audit.ChainAnchor) bool {
	return s.FirstSeq == a.RecordCount+1 && s.PrevHash == hex.EncodeToString(a.HeadHash[:])
}

// archivedFile is an object of the archive.
type archivedFile struct {
	fileSummary
	key string
}

// archiveKeyPrefix begins the key of the archived file that begins with a record. The key ends with a hash of the
// content, so that no file replaces another one.
func archiveKeyPrefix(id string, first uint64) string { return fmt.Sprintf("%s/%020d-", id, first) }

// listKeys lists the archive, which is empty before its first file.
func (l *Log) listKeys(ctx context.Context, q catalog.ListQuery) (page catalog.Page[catalog.Object], err error) {
	bucket, err := l.Catalog.Bucket(ctx, archiveTenant, archiveBucket)
	if errors.Is(err, catalog.ErrNoBucket) {
		return page, nil
	} else if err != nil {
		return page, err
	}
	q.Limit = listPageSize
	return l.Catalog.ListObjects(ctx, bucket.ID, q)
}

// listArchive returns the archived files whose keys have a prefix, and follow a key.
func (l *Log) listArchive(ctx context.Context, prefix, afterKey string) iter.Seq2[archivedFile, error] {
	return func(yield func(archivedFile, error) bool) {
		for q := (catalog.ListQuery{Prefix: prefix, After: catalog.ListPosition{Key: afterKey}}); ; {
			page, err := l.listKeys(ctx, q)
			if err != nil {
				yield(archivedFile{}, err)
				return
			}
			for _, o := range page.Entries {
				f := archivedFile{key: o.Key}
				if err := json.Unmarshal([]byte(o.Meta.UserMetadata[summaryMetadataKey]), &f.fileSummary); !yield(f,
					err) {
					return
				}
			}
			if q.After.Key = page.Next.Key; q.After.Key == "" {
				return
			}
		}
	}
}

// catchUpStateWithArchive finds the files that were archived after the state was saved.
func (l *Log) catchUpStateWithArchive(ctx context.Context) error {
	for f, err := range l.listArchive(ctx, l.id+"/", archiveKeyPrefix(l.id, l.archivedRecordCount()+1)) {
		if err != nil {
			return err
		}
		l.advanceArchiveEnd(f.fileSummary)
	}
	return nil
}

func (l *Log) archivedRecordCount() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.ArchivedAnchor.RecordCount
}

// advanceArchiveEnd moves the end of the archive, and notes a loss unless the file continues it.
func (l *Log) advanceArchiveEnd(f fileSummary) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f.EndAnchor.RecordCount <= l.state.ArchivedAnchor.RecordCount {
		return
	}
	if (f.IsDamaged || !f.startsRightAfter(l.state.ArchivedAnchor)) && !l.hasLossSince(f.FirstSeq) {
		l.markUnarchivedAsSuspect()
	}
	l.state.ArchivedAnchor, l.state.LastArchivedRecordTime, l.state.NextArchiveDueAt = f.EndAnchor, f.Until, time.Time{}
}

// Archive closes the current file if it has new records, and archives all closed files. Calls must not overlap.
func (l *Log) Archive(ctx context.Context) error {
	// The second check notes the size of the file that was closed.
	if err := errors.Join(l.detectAlteredFiles(), l.localLog.Rotate(), l.detectAlteredFiles()); err != nil {
		return err
	}
	return l.archiveFiles(ctx, audit.ListClosedFiles)
}

// archiveFiles archives the files that list returns, and deletes the older ones of them.
func (l *Log) archiveFiles(ctx context.Context, list func(dir string) ([]string, error)) error {
	paths, err := list(l.dir)
	if err != nil {
		return err
	}
	// The next start continues a file that has only its opening record.
	paths = slices.DeleteFunc(paths, func(path string) bool {
		return audit.FirstSeqFromName(path) >= l.localLog.RecordCount()
	})
	for i, path := range paths {
		if err := l.archiveFile(ctx, path); err != nil {
			return err
		}
		if i >= archivedFilesKeptOnDisk {
			if err := l.removeFile(paths[i-archivedFilesKeptOnDisk]); err != nil {
				return err
			}
		}
	}
	return nil
}

func (l *Log) removeFile(path string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.closedFileSizeByPath, path)
	return os.Remove(path)
}

func (l *Log) archiveFile(ctx context.Context, path string) error {
	first := audit.FirstSeqFromName(path)
	if first <= l.archivedRecordCount() { // a restored catalog may lack it all the same
		page, err := l.listKeys(ctx, catalog.ListQuery{Prefix: archiveKeyPrefix(l.id, first)})
		if err != nil || len(page.Entries) > 0 {
			return err
		}
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	summary := summarize(content)
	if summary.FirstSeq == 0 || summary.EndAnchor.RecordCount > l.localLog.RecordCount() {
		return nil // not written by this log; the next file shows the loss
	}
	hash := sha256.Sum256(content)
	if err := l.putObject(ctx, archiveKeyPrefix(l.id, first)+hex.EncodeToString(hash[:8]), content,
		summary); err != nil {
		return err
	}
	l.advanceArchiveEnd(summary)
	return nil
}

func (l *Log) putObject(ctx context.Context, key string, content []byte, summary fileSummary) error {
	bucket, err := l.ensureBucket(ctx)
	if err != nil {
		return err
	}
	to := blob.WriteTarget{
		Folder:        blob.ObjectsFolder,
		PlacementRule: bucket.PlacementRule,
		WrappingKey:   bucket.BlobWrappingKey,
	}
	to.PlacementRule.RegionLock = l.config.ArchiveRegionLock
	text, err := json.Marshal(summary)
	if err != nil {
		return err
	}
	stored, err := l.Blobs.Write(ctx, to, bytes.NewReader(content), int64(len(content)))
	if err != nil {
		return err
	}
	o := catalog.Object{Key: key, Size: int64(len(content)), Segments: stored.Segments}
	o.Meta.UserMetadata = map[string]string{summaryMetadataKey: string(text)}
	_, err = l.Catalog.PutObject(ctx, bucket.ID, o, stored.Blobs, nil) // after a failure, a sweep deletes the copies
	return err
}

func (l *Log) ensureBucket(ctx context.Context) (catalog.Bucket, error) {
	bucket, err := l.Catalog.Bucket(ctx, archiveTenant, archiveBucket)
	if !errors.Is(err, catalog.ErrNoBucket) {
		return bucket, err
	}
	err = l.Catalog.CreateBucket(ctx, catalog.Bucket{
		Tenant:        archiveTenant,
		Name:          archiveBucket,
		PlacementRule: placement.Rule{Class: placement.AuditLogClass},
		Created:       time.Now(),
	})
	if err != nil && !errors.Is(err, catalog.ErrBucketExists) {
		return bucket, err
	}
	return l.Catalog.Bucket(ctx, archiveTenant, archiveBucket)
}

// readObject returns the content of an archived file. Its encryption authenticates it.
func (l *Log) readObject(ctx context.Context, key string) ([]byte, error) {
	bucket, err := l.Catalog.Bucket(ctx, archiveTenant, archiveBucket)
	if err != nil {
		return nil, err
	}
	o, err := l.Catalog.Object(ctx, bucket.ID, key, "")
	if err != nil {
		return nil, err
	}
	from := blob.StoredBody{
		Folder:       blob.ObjectsFolder,
		BlobMetadata: l.Catalog,
		WrappingKey:  bucket.BlobWrappingKey,
		Segments:     o.Segments,
	}
	content, err := l.Blobs.Read(ctx, from, 0, o.Size)
	if err != nil {
		return nil, err
	}
	defer content.Close()
	return io.ReadAll(content)
}
