package audit

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// ListClosedFiles lists the paths of the closed files in dir, oldest first. No Log writes to them any more.
// All files before the last non-empty one are closed.
func ListClosedFiles(dir string) ([]string, error) {
	files, err := ListFiles(dir)
	if err != nil {
		return nil, err
	}
	for ; len(files) > 0; files = files[:len(files)-1] {
		// While the last file is empty, a crash may still remove it. So the file before it does not
		// count as closed yet.
		info, err := os.Stat(files[len(files)-1])
		if err != nil {
			return nil, err
		}
		if info.Size() > 0 {
			return files[:len(files)-1], nil
		}
	}
	return nil, nil
}

// SeqRangeOfFile returns the numbers of the first and the last record of a closed file. They come from its
// name and its last line.
func SeqRangeOfFile(path string) (first, last uint64, err error) {
	unknown := func(why any) (uint64, uint64, error) {
		return 0, 0, fmt.Errorf("%s: cannot determine which records this audit file contains: %v; "+
			"run 'spikectl audit verify DIRECTORY' for details", filepath.Base(path), why)
	}
	number := strings.TrimSuffix(strings.TrimPrefix(filepath.Base(path), filePrefix), fileSuffix)
	if first, err = strconv.ParseUint(number, 10, 64); err != nil {
		return unknown("the file was renamed")
	}
	tail, err := readTail(path, maxLineBytes+1)
	if err != nil {
		return 0, 0, err
	}
	whole := bytes.HasSuffix(tail, []byte("\n"))
	tail = bytes.TrimSuffix(tail, []byte("\n"))
	var r Record
	if err := json.Unmarshal(tail[bytes.LastIndexByte(tail, '\n')+1:], &r); err != nil || !whole {
		return unknown("the last line is not an audit record")
	}
	if r.Seq < first {
		return unknown("the last record does not match the file name")
	}
	return first, r.Seq, nil
}

var (
	// ErrAltered means that the data differs from what was written.
	ErrAltered = errors.New("the audit data was altered or replaced")
	// ErrMissing means that the data is not there.
	ErrMissing = errors.New("the audit data is missing: records of the hash chain were not found")
)

// ArchivedFile is a copy of a closed file of a peer's log.
type ArchivedFile struct {
	Name              string    // name of the copy, for findings
	PeerID            string    // peer that wrote the log
	UploadedAt        time.Time // time of the upload, as the store claims it
	Incarnation       uint64    // the copies of one incarnation form one chain
	FirstSeq, LastSeq uint64    // numbers of its records, according to the copy's name
	// WithContent passes the whole content to read. ErrAltered and ErrMissing become findings. Other
	// errors, including those of read, end the verification.
	WithContent func(read func(io.Reader) error) error
}

// ArchiveVerifyResult is the result of VerifyArchived for the copies of one peer's log.
type ArchiveVerifyResult struct {
	Report                     VerifyReport
	fileNameByEndAnchor        map[ChainAnchor]string // points at which files end, with the names of their copies
	newestIncarnationFileByEnd map[ChainAnchor]string // these points of the newest incarnation
}

// VerifyArchived checks the copies of a peer's log. Each file must be valid, and the files must
// form a chain without a gap. The chain begins with the log, or continues a copy of an earlier
// incarnation.
//
// The anchor, if not nil, belongs to the given incarnation. It proves that the newest copies are
// complete only if they contain the anchored record. Otherwise only the log itself can show this
// (VerifyLocalLog). The returned error concerns reading.
func VerifyArchived(
	peer string, archivedFiles []ArchivedFile, incarnation uint64, anchor *ChainAnchor,
) (*ArchiveVerifyResult, error) {
	a := &ArchiveVerifyResult{fileNameByEndAnchor: map[ChainAnchor]string{}}
	archivedFiles = slices.SortedFunc(slices.Values(archivedFiles), func(x, y ArchivedFile) int {
		return cmp.Or(cmp.Compare(x.Incarnation, y.Incarnation), cmp.Compare(x.FirstSeq, y.FirstSeq),
			cmp.Compare(x.LastSeq, y.LastSeq))
	})
	var c *chainVerifier
	for i, p := range archivedFiles {
		if i == 0 || p.Incarnation != archivedFiles[i-1].Incarnation {
			next := &chainVerifier{archivedFileByEndAnchor: a.fileNameByEndAnchor}
			if c != nil {
				next.report = c.report
			}
			c, a.newestIncarnationFileByEnd = next, map[ChainAnchor]string{}
		}
		var of *ChainAnchor
		if p.Incarnation == incarnation {
			of = anchor
		}
		if err := a.verifyFile(c, peer, p, of); err != nil {
			return nil, err
		}
	}
	if c != nil {
		a.Report = c.report
	}
	a.Report.Peer = peer
	return a, nil
}

func (a *ArchiveVerifyResult) verifyFile(c *chainVerifier, peer string, p ArchivedFile, anchor *ChainAnchor) error {
	var s *fileScanResult
	err := p.WithContent(func(r io.Reader) (err error) {
		s, err = scanLines(p.Name, r, anchor)
		if err == nil {
			_, err = io.Copy(io.Discard, r) // reads the rest after an invalid line
		}
		return err
	})
	bad := func(kind, detail string) {
		c.report.Findings = append(c.report.Findings, IntegrityFinding{Kind: kind, File: p.Name, Detail: detail})
	}
	switch {
	case errors.Is(err, ErrMissing):
		return nil // like an object that is not listed: the next file shows the gap
	case errors.Is(err, ErrAltered):
		bad(FindingAltered, fmt.Sprintf("records %d to %d cannot be read: %v", p.FirstSeq, p.LastSeq, err))
		c.skipUnreadable(p.LastSeq)
		return nil
	case err != nil:
		return err
	}
	if s.recordCount > 0 && len(s.findings) == 0 &&
		(s.firstRecord.Seq != p.FirstSeq || s.lastAnchor.RecordCount != p.LastSeq) || s.hasTornTail {
		bad(FindingAltered,
			fmt.Sprintf("the file has complete records %d to %d, which does not match its name: "+
				"it was altered before it was archived", s.firstRecord.Seq, s.lastAnchor.RecordCount))
	}
	if s.recordCount > 0 && s.peer != peer {
		bad(FindingForeign, fmt.Sprintf("the file's records belong to peer %q", s.peer))
	}
	if s.anchorMatch == anchorMismatch {
		bad(FindingAltered,
			fmt.Sprintf("record %d is not the one that the cluster saw: the audit log was replaced or rewritten",
				anchor.RecordCount))
	}
	c.addFile(p.Name, s)
	a.fileNameByEndAnchor[s.lastAnchor], a.newestIncarnationFileByEnd[s.lastAnchor] = p.Name, p.Name
	return nil
}

// VerifyLocalLog is Verify for the log itself, with two differences. If older files were moved away,
// the log may begin where a copy ends. And the log must contain everything that was copied, from
// its first record on.
//
// current reports whether the newest copies are of the cluster's current incarnation. If they are
// older, the peer may have begun a new log, which need not contain the copied records.
func (a *ArchiveVerifyResult) VerifyLocalLog(
	dir string, anchor *ChainAnchor, isCurrentIncarnation bool,
) (VerifyReport, error) {
	v, err := verifyDir(dir, anchor, a.fileNameByEndAnchor)
	if err != nil || !isCurrentIncarnation {
		return v.report, err
	}
	var lost ChainAnchor // first copied point that is missing in the log
	reaches := uint64(0)
	for at := range a.newestIncarnationFileByEnd {
		reaches = max(reaches, at.RecordCount)
		if at.RecordCount >= v.firstSeq && !v.fileEndAnchors[at] &&
			(lost.RecordCount == 0 || at.RecordCount < lost.RecordCount) {
			lost = at
		}
	}
	bad := func(kind, detail string) {
		v.report.Findings = append(v.report.Findings, IntegrityFinding{Kind: kind, Detail: detail})
	}
	switch {
	case lost.RecordCount > v.report.LastSeq:
		bad(FindingMissing,
			fmt.Sprintf("the audit log ends at record %d, but the archive has records up to %d: the log was truncated",
				v.report.LastSeq, reaches))
	case lost.RecordCount > 0:
		bad(FindingAltered,
			fmt.Sprintf("the records up to %d differ from the archived copy %s: "+
				"the audit log was truncated, replaced or rewritten", lost.RecordCount,
				a.newestIncarnationFileByEnd[lost]))
	}
	return v.report, nil
}
