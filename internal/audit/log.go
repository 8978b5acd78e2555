package audit

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// DefaultMaxFileBytes is the size at which the log closes a file and begins the next one.
const DefaultMaxFileBytes = 64 << 20

// maxUnwrittenBytes bounds the bytes that wait for a disk that does not accept them.
const maxUnwrittenBytes = 4 << 20

// diskHangTimeout is the time after which a write or an fsync in progress counts as a failure.
const diskHangTimeout = 10 * time.Second

// RecordsPerAnchor is the number of records after which an anchor is due.
const RecordsPerAnchor = 1024

// Config has the settings of a Log.
type Config struct {
	Dir          string // created with mode 0700
	PeerID       string // peer that writes the log; part of each record
	MaxFileBytes int64  // size at which a new file begins; 0 means DefaultMaxFileBytes
	Now          func() time.Time
	// MinFreeDiskBytes, if set, returns the number of bytes that the log leaves free on its file system. Only
	// outcomes and the log's own records may use them.
	MinFreeDiskBytes func() int64
}

// Log is an open audit log. It is safe for concurrent use.
type Log struct {
	cfg       Config
	anchorDue chan struct{} // holds a token if RecordsPerAnchor records were added since the last anchor

	mu                   sync.Mutex    // guards the next fields
	chainHead            ChainAnchor   // count and hash of the last chained record
	wasEmptyAtOpen       bool          // Open found no record
	unwrittenChunks      []recordChunk // chained but unwritten records; the last chunk accepts more
	unwrittenBytes       int           // bytes in chunks, and in the write in progress
	fileSizeAfterFlush   int64         // size of the current file after the chunks are written
	anchoredRecordCount  uint64        // count at the last anchor
	fatalErr             error         // permanent error: a failed fsync, or the log is closed
	writeErr             error         // error of the last write; nil after a successful one
	fileFirstSeq         uint64        // number of the current file's opening record
	bytesUntilSpaceCheck int64         // bytes that may be chained before the free space is checked again
	diskFullErr          error         // result of that check

	dirLock       *os.File      // the directory, locked for this process
	syncFailed    chan struct{} // closed when an fsync has failed
	failedAppends atomic.Uint64 // number of failed calls of Append
	syncCount     atomic.Uint64 // see SyncCount

	writeBatcher, syncBatcher callCoalescer
	file                      *os.File // owned by the write in progress, which holds writing.run
	fileWrittenBytes          int64    // number of complete bytes in file; owned like file
	hasPartialWrite           bool     // file may end with a partial write; owned like file
}

// recordChunk is a sequence of records for one file.
type recordChunk struct {
	rotateToFile string // if set, close the current file and create this one first
	bytes        []byte
}

// ErrDamaged means that the existing files do not form a valid chain.
var ErrDamaged = errors.New("the audit log is damaged: run 'spikectl audit verify DIRECTORY' on its directory, then " +
	"move that directory aside, keep it, and start the peer: a new chain begins")

// ErrWrongPeer means that the existing files belong to another peer.
var ErrWrongPeer = errors.New(
	"the audit log belongs to another peer: check --data-dir, --audit-dir and --id; nothing was changed")

// ErrInUse means that another process writes this log.
var ErrInUse = errors.New("the audit log is in use by another process: " +
	"this peer is already running, or --data-dir or --audit-dir belongs to another peer; nothing was changed")

// ErrNotDurable means that an fsync has failed. The log accepts no records until it is opened
// again.
var ErrNotDurable = errors.New("failed to sync the audit log to disk; restart the peer")

// ErrWriteDeferred accompanies an error of Append after which the log keeps the record. The log writes it
// when the disk accepts records again.
var ErrWriteDeferred = errors.New("the audit record will be written once the disk accepts writes again")

// Open continues the log in cfg.Dir, or begins a new one. It cuts off an incomplete last line, and
// removes a last file without a complete line. A crash leaves these, and they were never
// acknowledged. It also cuts off zeros and everything after them, and keeps a copy beside the file:
// see scanLines.
func Open(cfg Config) (*Log, error) {
	if cfg.MaxFileBytes <= 0 {
		cfg.MaxFileBytes = DefaultMaxFileBytes
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if err := durable.MkdirAll(cfg.Dir); err != nil {
		return nil, fmt.Errorf("audit directory: %w", err)
	}
	l := &Log{cfg: cfg, anchorDue: make(chan struct{}, 1), syncFailed: make(chan struct{})}
	var err error
	if l.dirLock, err = lockDir(cfg.Dir); err != nil {
		return nil, err
	}
	if err = l.resumeChain(); err == nil {
		err = l.flush(true)
	}
	if err != nil {
		l.dirLock.Close()
		return nil, err
	}
	return l, nil
}

// lockDir locks the directory for this process. A second process would cut off lines that this one is
// writing.
func lockDir(name string) (*os.File, error) {
	dir, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	switch err = unix.Flock(int(dir.Fd()), unix.LOCK_EX|unix.LOCK_NB); {
	case errors.Is(err, unix.EWOULDBLOCK):
		err = fmt.Errorf("%s: %w", name, ErrInUse)
	case err != nil:
		err = fmt.Errorf("lock %s: %w", name, err)
	default:
		return dir, nil
	}
	return nil, errors.Join(err, dir.Close())
}

// resumeChain continues after the last record. A crash or a full disk during a rotation leaves a file
// without a record, which resume removes. The file before that one stays closed, because it may
// have been copied already.
func (l *Log) resumeChain() error {
	files, err := ListFiles(l.cfg.Dir)
	if err != nil {
		return err
	}
	for closed := false; len(files) > 0; files, closed = files[:len(files)-1], true {
		path := files[len(files)-1]
		scan, err := scanFile(path, nil)
		if err != nil {
			return err
		}
		if scan.recordCount > 0 || len(scan.findings) > 0 {
			if err := l.reopen(path, scan); err != nil {
				return err
			}
			if closed {
				l.rotate("")
			}
			return nil
		}
		if err := durable.Remove(path); err != nil {
			return err
		}
	}
	l.wasEmptyAtOpen = true
	l.rotate("")
	return nil
}

// WasEmptyAtOpen reports whether Open found no records and began the log.
func (l *Log) WasEmptyAtOpen() bool { return l.wasEmptyAtOpen }

// reopen opens a file for appending if its chain is valid.
func (l *Log) reopen(path string, scan *fileScanResult) error {
	if scan.peer != "" && scan.peer != l.cfg.PeerID {
		return fmt.Errorf("%s belongs to peer %q, not to %q: %w", path, scan.peer, l.cfg.PeerID, ErrWrongPeer)
	}
	if len(scan.findings) > 0 || scan.peer == "" {
		return fmt.Errorf("%s: %w", path, ErrDamaged)
	}
	file, err := os.OpenFile(path, os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	if scan.hasDataAfterTear {
		err = saveTornTail(file, scan.completeRecordBytes)
	}
	if err == nil {
		err = errors.Join(file.Truncate(scan.completeRecordBytes), rewriteFileForSync(file, scan.completeRecordBytes),
			seekEnd(file))
	}
	if err != nil {
		return errors.Join(err, file.Close())
	}
	l.file, l.fileWrittenBytes, l.fileSizeAfterFlush, l.chainHead = file, scan.completeRecordBytes,
		scan.completeRecordBytes, scan.lastAnchor
	l.fileFirstSeq = scan.firstRecord.Seq
	return nil
}

// saveTornTail copies the data after a hole to a separate file. If the hole did not come from a power
// loss, which ReconcileWithAnchor finds out, an operator will need these records.
func saveTornTail(file *os.File, from int64) (err error) {
	aside, err := os.OpenFile(fmt.Sprintf("%s.torn-at-%d", file.Name(), from), os.O_CREATE|os.O_TRUNC|os.O_WRONLY,
		0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(aside, io.NewSectionReader(file, from, 1<<62))
	return errors.Join(err, aside.Sync(), aside.Close(), durable.SyncDir(filepath.Dir(file.Name())))
}

// rewriteFileForSync writes the content of a file again, so that the next fsync covers all of it. After a
// failed fsync in an earlier process, the kernel may show pages that it has not written and never
// will.
func rewriteFileForSync(file *os.File, size int64) error {
	page := make([]byte, 1<<20)
	for at := int64(0); at < size; at += int64(len(page)) {
		page = page[:min(int64(len(page)), size-at)]
		if _, err := file.ReadAt(page, at); err != nil {
			return err
		}
		if _, err := file.WriteAt(page, at); err != nil {
			return err
		}
	}
	return nil
}

// Append adds r to the chain and writes it. If durable is true, it also calls fsync. Concurrent
// calls share writes and fsyncs. After an error the log does not have r, unless it is ErrWriteDeferred.
//
// A full disk delays an outcome, but never drops it: its intent is on record already.
func (l *Log) Append(r Record, durable bool) error {
	err := l.appendRecord(r, durable)
	if err != nil {
		l.failedAppends.Add(1)
	}
	return err
}

// FailedAppendCount returns the number of failed calls of Append.
func (l *Log) FailedAppendCount() uint64 { return l.failedAppends.Load() }

// SyncCount returns the number of fsyncs that callers have waited for. Concurrent callers share one.
func (l *Log) SyncCount() uint64 { return l.syncCount.Load() }

func (l *Log) appendRecord(r Record, durable bool) error {
	l.mu.Lock()
	if err := l.fatalErr; err != nil {
		l.mu.Unlock()
		return err
	}
	if l.bytesUntilSpaceCheck <= 0 && l.cfg.MinFreeDiskBytes != nil && r.Phase != PhaseOutcome {
		l.mu.Unlock()
		if err := l.checkDiskSpace(); err != nil {
			return err
		}
		return l.appendRecord(r, durable)
	}
	if l.unwrittenBytes > maxUnwrittenBytes && r.Phase != PhaseOutcome {
		l.mu.Unlock()
		// No record is added until the disk has taken those that wait.
		if err := l.flush(false); err != nil {
			return err
		}
		return l.appendRecord(r, durable)
	}
	if l.fileSizeAfterFlush >= l.cfg.MaxFileBytes {
		l.rotate("")
	}
	if !l.appendToChain(r) {
		l.mu.Unlock()
		return fmt.Errorf("audit: a record of the operation %s is longer than %d bytes", r.Op, maxLineBytes)
	}
	if l.chainHead.RecordCount-l.anchoredRecordCount >= RecordsPerAnchor {
		l.requestAnchor()
	}
	l.mu.Unlock()
	if err := l.flush(durable); err != nil {
		return fmt.Errorf("%w; %w", err, ErrWriteDeferred)
	}
	return nil
}

// Rotate closes the current file, unless it has only its opening record.
func (l *Log) Rotate() error {
	l.mu.Lock()
	if l.fatalErr != nil || l.chainHead.RecordCount == l.fileFirstSeq {
		defer l.mu.Unlock()
		return l.fatalErr
	}
	l.rotate("")
	l.mu.Unlock()
	return l.flush(true)
}

// appendToChain sets the number, the time and the hash of r, and adds r to the last chunk. It returns false,
// and adds nothing, if readers would take so long a line for damage. The caller holds mu.
func (l *Log) appendToChain(r Record) bool {
	r.Seq, r.Time, r.Peer = l.chainHead.RecordCount+1, l.cfg.Now().UTC(), l.cfg.PeerID
	r.PrevHash = hex.EncodeToString(l.chainHead.HeadHash[:])
	if len(l.unwrittenChunks) == 0 {
		l.unwrittenChunks = append(l.unwrittenChunks, recordChunk{})
	}
	open := &l.unwrittenChunks[len(l.unwrittenChunks)-1]
	before := len(open.bytes)
	open.bytes = r.appendLine(open.bytes)
	if len(open.bytes)-before >= maxLineBytes {
		open.bytes = open.bytes[:before]
		return false
	}
	l.chainHead = ChainAnchor{r.Seq, sha256.Sum256(open.bytes[before:])}
	open.bytes = append(open.bytes, '\n')
	l.unwrittenBytes += len(open.bytes) - before
	l.fileSizeAfterFlush += int64(len(open.bytes) - before)
	l.bytesUntilSpaceCheck -= int64(len(open.bytes) - before)
	return true
}

// rotate begins a new file, with an opening record. The caller holds mu.
func (l *Log) rotate(breakDetail string) {
	l.unwrittenChunks = append(l.unwrittenChunks, recordChunk{
		rotateToFile: filepath.Join(l.cfg.Dir, fileName(l.chainHead.RecordCount+1)),
	})
	l.fileSizeAfterFlush, l.fileFirstSeq = 0, l.chainHead.RecordCount+1
	if breakDetail != "" {
		l.appendToChain(Record{Op: OpChainBreak, FormatVersion: FormatVersion, Detail: breakDetail})
		return
	}
	l.appendToChain(Record{Op: OpFileStart, FormatVersion: FormatVersion})
}

func (l *Log) flush(durable bool) error {
	err := l.writeBatcher.runCoalesced(l.write)
	if err == nil && durable {
		err = l.syncBatcher.runCoalesced(l.sync)
	}
	return err
}

// write passes everything that was chained so far to the operating system.
func (l *Log) write() error {
	l.mu.Lock()
	chunks := l.unwrittenChunks
	l.unwrittenChunks = nil
	failed := l.fatalErr
	l.mu.Unlock()
	if failed != nil {
		return failed
	}
	written := 0
	for i := range chunks {
		if err := l.writeChunk(&chunks[i]); err != nil {
			l.mu.Lock() // keep the rest, in order, for the next attempt
			l.unwrittenChunks = append(chunks[i:], l.unwrittenChunks...)
			l.unwrittenBytes -= written
			l.writeErr = fmt.Errorf("the audit log cannot be written: %w", err)
			err = l.writeErr
			l.mu.Unlock()
			return err
		}
		written += len(chunks[i].bytes)
	}
	l.mu.Lock()
	l.unwrittenBytes -= written
	l.writeErr = nil
	l.mu.Unlock()
	return nil
}

func (l *Log) writeChunk(c *recordChunk) error {
	// A failed write may have left a part of a line. Remove it, or the next record would continue
	// that line.
	if l.hasPartialWrite {
		if err := errors.Join(l.file.Truncate(l.fileWrittenBytes), seekEnd(l.file)); err != nil {
			return err
		}
		l.hasPartialWrite = false
	}
	if c.rotateToFile != "" {
		if l.file != nil {
			if err := l.file.Sync(); err != nil {
				return l.markSyncFailed(err)
			}
		}
		next, err := os.OpenFile(c.rotateToFile, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
		if err != nil {
			return err
		}
		if err := durable.SyncDir(l.cfg.Dir); err != nil {
			return errors.Join(err, next.Close(), os.Remove(c.rotateToFile))
		}
		if l.file != nil {
			if err := l.file.Close(); err != nil {
				return errors.Join(err, next.Close(), os.Remove(c.rotateToFile))
			}
		}
		l.file, l.fileWrittenBytes, c.rotateToFile = next, 0, ""
	}
	if _, err := l.file.Write(c.bytes); err != nil {
		l.hasPartialWrite = true
		return err
	}
	l.fileWrittenBytes += int64(len(c.bytes))
	return nil
}

// sync calls fsync for the written records. It holds writing.run only while it reads l.file, so
// that records that need no fsync do not wait for the disk.
func (l *Log) sync() error {
	l.syncCount.Add(1)
	l.writeBatcher.runMu.Lock()
	file := l.file
	l.writeBatcher.runMu.Unlock()
	// ErrClosed: rotation has closed the file after an fsync.
	if err := file.Sync(); err != nil && !errors.Is(err, os.ErrClosed) {
		return l.markSyncFailed(err)
	}
	// The kernel reports a lost page to only one fsync. If that was the fsync of a rotation, this
	// one has proved nothing.
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.fatalErr
}

func (l *Log) markSyncFailed(err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.fatalErr == nil {
		l.fatalErr = fmt.Errorf("%w: %w", ErrNotDurable, err)
		close(l.syncFailed)
	}
	return l.fatalErr
}

// SyncAndGetAnchor calls fsync for everything that was appended before the call, and returns that point.
func (l *Log) SyncAndGetAnchor() (ChainAnchor, error) {
	l.mu.Lock()
	at := l.chainHead
	l.mu.Unlock()
	if err := l.flush(true); err != nil {
		return ChainAnchor{}, err
	}
	l.mu.Lock()
	l.anchoredRecordCount = max(l.anchoredRecordCount, at.RecordCount)
	l.mu.Unlock()
	return at, nil
}

// AnchorDue returns a channel that delivers when RecordsPerAnchor records were added since the last anchor,
// and after a break.
func (l *Log) AnchorDue() <-chan struct{} { return l.anchorDue }

func (l *Log) requestAnchor() {
	select {
	case l.anchorDue <- struct{}{}:
	default:
	}
}

// RecordCount returns the number of records.
func (l *Log) RecordCount() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.chainHead.RecordCount
}

// Err returns the reason why the log accepts no records now, or nil. The error is permanent, or it
// is that of the last attempt, which RetryWrites and the next record repeat. Err never waits for the disk.
func (l *Log) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := cmp.Or(l.fatalErr, l.writeErr, l.diskFullErr); err != nil {
		return err
	}
	if max(l.writeBatcher.currentRunDuration(), l.syncBatcher.currentRunDuration()) > diskHangTimeout {
		return fmt.Errorf("the audit log cannot be written: its disk has not responded for %s", diskHangTimeout)
	}
	return nil
}

// SyncFailed returns a channel that is closed when an fsync has failed. Then the log permanently refuses
// all records, with ErrNotDurable.
func (l *Log) SyncFailed() <-chan struct{} { return l.syncFailed }

// newLogDetailPrefix begins the detail of a break after which nothing of the previous log is left.
const newLogDetailPrefix = "begun anew"

// ReconcileWithAnchor compares the log with the anchor that the cluster has for it. If the log does not
// contain that point, it was cut, replaced or lost. Then ok is false, and a new file begins with an
// OpChainBreak record that describes the break. Its count continues after the anchor. Verify reports the
// break from then on.
func (l *Log) ReconcileWithAnchor(anchor ChainAnchor) (ok bool, err error) {
	if anchor.RecordCount == 0 {
		return true, nil
	}
	found, err := containsAnchor(l.cfg.Dir, anchor)
	if err != nil || found {
		return found, err
	}
	l.mu.Lock()
	had := l.chainHead
	l.chainHead.RecordCount = max(l.chainHead.RecordCount, anchor.RecordCount)
	detail := fmt.Sprintf("the chain of this log did not lead to the cluster's anchor %s; it ended at %s", anchor, had)
	if l.wasEmptyAtOpen {
		detail = fmt.Sprintf("%s after the cluster's anchor %s: the previous log was not here",
			newLogDetailPrefix, anchor)
	}
	l.rotate(detail)
	l.requestAnchor() // until the next anchor, a restart would record the break again
	l.mu.Unlock()
	return false, l.flush(true)
}

// Close makes everything durable. Later records are refused.
func (l *Log) Close() error {
	err := l.flush(true)
	l.mu.Lock()
	if l.fatalErr == nil {
		l.fatalErr = errors.New("the audit log is closed")
	}
	l.mu.Unlock()
	l.writeBatcher.runMu.Lock()
	defer l.writeBatcher.runMu.Unlock()
	return errors.Join(err, l.file.Close(), l.dirLock.Close())
}

// callCoalescer lets concurrent callers share one run of a function.
type callCoalescer struct {
	runMu    sync.Mutex // held during a run
	mu       sync.Mutex // guards the fields below
	nextCall *coalescedCall
	// runningCallStartedAt is the start of the current run; zero between runs.
	runningCallStartedAt time.Time
}

// currentRunDuration returns how long the current run has taken so far, or 0.
func (c *callCoalescer) currentRunDuration() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.runningCallStartedAt.IsZero() {
		return 0
	}
	return time.Since(c.runningCallStartedAt)
}

type coalescedCall struct {
	done chan struct{}
	err  error
}

// runCoalesced returns after a run of f that began after the call of do.
func (c *callCoalescer) runCoalesced(f func() error) error {
	c.mu.Lock()
	if r := c.nextCall; r != nil {
		c.mu.Unlock()
		<-r.done
		return r.err
	}
	r := &coalescedCall{done: make(chan struct{})}
	c.nextCall = r
	c.mu.Unlock()

	c.runMu.Lock() // while this waits, other callers join r
	defer c.runMu.Unlock()
	c.mu.Lock()
	c.nextCall, c.runningCallStartedAt = nil, time.Now()
	c.mu.Unlock()
	r.err = f()
	c.mu.Lock()
	c.runningCallStartedAt = time.Time{}
	c.mu.Unlock()
	close(r.done)
	return r.err
}
