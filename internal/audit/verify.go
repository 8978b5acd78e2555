package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
)

// maxLineBytes bounds the length of a record with its newline, for writers and readers alike.
const maxLineBytes = 64 << 10

// Kinds of findings.
const (
	FindingMissing    = "missing" // records are missing: a file, a line, or the beginning or end of the log
	FindingAltered    = "altered" // a record or a file differs from what was written
	FindingForeign    = "foreign" // it belongs to another peer or to another place
	FindingChainBreak = "broken"  // the log contains a record of a break
)

// IntegrityFinding is one fault of a log.
type IntegrityFinding struct {
	Kind   string `json:"kind"`
	File   string `json:"file"` // or the name of an archived object
	Line   int    `json:"line,omitempty"`
	Detail string `json:"detail"`
}

// VerifyReport is the result of Verify.
type VerifyReport struct {
	Peer                string    `json:"peer"`
	FileCount           int       `json:"files"`
	VerifiedRecordCount uint64    `json:"records"`
	FirstRecordTime     time.Time `json:"from"`
	LastRecordTime      time.Time `json:"to"`
	LastSeq             uint64    `json:"count"` // number of the last record
	HeadHash            string    `json:"head"`
	// ChainReachesAnchor reports whether an anchor was given, and the chain leads to it without a gap.
	ChainReachesAnchor bool `json:"anchored"`
	// Refusals in series, which have no record each, and series without a count. Those are still
	// open, or a crash lost the count.
	DenialsInSeries  uint64             `json:"counted"`
	OpenDenialSeries int                `json:"uncounted"`
	Findings         []IntegrityFinding `json:"findings"`
}

// Verify checks the chain of all files in dir. If anchor is not nil, it also checks that the log
// contains the anchored point. The returned error concerns reading; faults of the log are in the
// findings.
func Verify(dir string, anchor *ChainAnchor) (VerifyReport, error) {
	v, err := verifyDir(dir, anchor, nil)
	return v.report, err
}

// VerifyRemainingFiles is Verify for a log whose oldest files may have been deleted. It also returns the number of the
// first record, so that the caller can decide whether the log may begin there.
func VerifyRemainingFiles(dir string, anchor *ChainAnchor) (_ VerifyReport, firstSeq uint64, err error) {
	files, err := ListFiles(dir)
	var first Record
	if err == nil && len(files) > 0 {
		first, err = readFirstRecord(files[0])
	}
	if err != nil {
		return VerifyReport{}, 0, err
	}
	starts := map[ChainAnchor]string{}
	if start, err := ParseAnchor(formatUint(first.Seq-1) + ":" + first.PrevHash); err == nil && first.Seq > 1 {
		starts[start] = ""
	}
	v, err := verifyDir(dir, anchor, starts)
	return v.report, v.firstSeq, err
}

type verifyResult struct {
	report         VerifyReport
	firstSeq       uint64               // number of the first record
	fileEndAnchors map[ChainAnchor]bool // points at which files end
}

// verifyDir is Verify for a log that may continue one of the points in joints.
func verifyDir(dir string, anchor *ChainAnchor, archivedFileEnds map[ChainAnchor]string) (v verifyResult, err error) {
	files, err := ListFiles(dir)
	if err != nil {
		return v, err
	}
	if len(files) == 0 {
		return v, fmt.Errorf("the directory %s holds no audit files", dir)
	}
	c := chainVerifier{archivedFileByEndAnchor: archivedFileEnds}
	v.fileEndAnchors = map[ChainAnchor]bool{}
	seen := false // the anchored record, even behind a gap
	for _, path := range files {
		name := filepath.Base(path)
		s, err := scanFile(path, anchor)
		if err != nil {
			return v, err
		}
		if s.recordCount > 0 && fileName(s.firstRecord.Seq) != name {
			c.addFinding(FindingForeign, name,
				"the audit file's name does not match its first record: it was renamed or replaced")
		}
		if s.hasTornTail && path != files[len(files)-1] {
			c.addFinding(FindingAltered, name, "the last record is incomplete")
		}
		c.addFile(name, s)
		if v.firstSeq == 0 {
			v.firstSeq = s.firstRecord.Seq
		}
		v.fileEndAnchors[s.lastAnchor] = true
		seen = seen || s.anchorMatch == anchorFound
	}
	v.report = c.report
	report := &v.report
	if anchor != nil && anchor.RecordCount > 0 && !seen {
		finding := IntegrityFinding{
			Kind: FindingMissing,
			File: filepath.Base(files[len(files)-1]),
			Detail: fmt.Sprintf("the audit log ends at record %d, but the cluster saw %d: the log was truncated",
				report.LastSeq, anchor.RecordCount),
		}
		if report.LastSeq >= anchor.RecordCount {
			finding.Kind, finding.Detail = FindingAltered,
				fmt.Sprintf("record %d is not the one that the cluster saw: the audit log was replaced or rewritten",
					anchor.RecordCount)
		}
		report.Findings = append(report.Findings, finding)
	}
	return v, nil
}

// chainVerifier checks that the files of a log continue one another.
type chainVerifier struct {
	report                  VerifyReport
	archivedFileByEndAnchor map[ChainAnchor]string // points, besides the beginning, that the first file may continue
	fileEndHashes           map[string]bool        // hashes of the last records of the files so far
	previousFile            *fileScanResult        // file with the highest record so far
	hasMissingRecords       bool                   // a record within the chain is missing or was altered
}

func (c *chainVerifier) addFinding(kind, name, detail string) {
	c.report.Findings = append(c.report.Findings, IntegrityFinding{kind, name, 1, detail})
	c.hasMissingRecords = c.hasMissingRecords || kind != FindingChainBreak && c.previousFile != nil
}

func (c *chainVerifier) addFile(name string, s *fileScanResult) {
	c.report.FileCount++
	if s.recordCount > 0 {
		c.checkChainLink(name, s)
	} else {
		c.addFinding(FindingMissing, name, "the file has no records")
	}
	c.report.Findings = append(c.report.Findings, s.findings...)
	c.report.ChainReachesAnchor = c.report.ChainReachesAnchor ||
		s.anchorMatch == anchorFound && !s.hasGapBeforeAnchor && !c.hasMissingRecords
	c.hasMissingRecords = c.hasMissingRecords || len(s.findings) > 0
	if s.recordCount == 0 {
		return
	}
	if c.fileEndHashes == nil {
		c.fileEndHashes = map[string]bool{}
	}
	c.fileEndHashes[hex.EncodeToString(s.lastAnchor.HeadHash[:])] = true
	if c.report.VerifiedRecordCount == 0 {
		c.report.FirstRecordTime, c.report.Peer = s.firstTime, s.peer
	}
	c.report.VerifiedRecordCount += s.recordCount
	c.report.DenialsInSeries += s.denialsInSeries
	c.report.OpenDenialSeries = max(0, c.report.OpenDenialSeries+s.openDenialSeries)
	if c.previousFile == nil || s.lastAnchor.RecordCount >= c.previousFile.lastAnchor.RecordCount {
		c.report.LastRecordTime, c.report.LastSeq, c.report.HeadHash = s.lastTime, s.lastAnchor.RecordCount,
			hex.EncodeToString(s.lastAnchor.HeadHash[:])
		c.previousFile = s
	}
}

// checkChainLink checks that a file continues the ones before it.
func (c *chainVerifier) checkChainLink(name string, s *fileScanResult) {
	first, joined, reach := s.firstRecord, false, uint64(0)
	for at := range c.archivedFileByEndAnchor {
		joined = joined || hex.EncodeToString(at.HeadHash[:]) == first.PrevHash &&
			(at.RecordCount+1 == first.Seq || s.chainBreakDetail != "")
		if at.RecordCount < first.Seq {
			reach = max(reach, at.RecordCount)
		}
	}
	switch before := c.previousFile; {
	case s.chainBreakDetail != "":
		c.addFinding(FindingChainBreak, name, "the hash chain was broken here: "+s.chainBreakDetail)
		// The break is recorded after the last record that was there. So it must not hide that more
		// records are missing now.
		if !joined && !c.fileEndHashes[first.PrevHash] && (before == nil || !before.isUnreadable) {
			c.addFinding(FindingMissing, name,
				"the record before the chain break has changed: more of the audit log was truncated or edited after "+
					"the break")
		}
	case before == nil && first.Seq == 1 && first.PrevHash == hex.EncodeToString(make([]byte, sha256.Size)),
		before == nil && joined:
	case before == nil && first.Seq == 1:
		c.addFinding(FindingAltered, name, "the first record is not a valid start of an audit log: it was edited")
	case before == nil && reach+1 == first.Seq:
		c.addFinding(FindingAltered, name,
			fmt.Sprintf("the audit file does not continue %s: one of them was edited or replaced",
				c.fileEndingAt(reach)))
	case before == nil:
		c.addFinding(FindingMissing, name, fmt.Sprintf("records %d to %d are missing", reach+1, first.Seq-1))
	case s.peer != before.peer && !before.isUnreadable:
		c.addFinding(FindingForeign, name,
			fmt.Sprintf("the audit file belongs to peer %q, but the previous file belongs to %q", s.peer, before.peer))
	case first.Seq > before.lastAnchor.RecordCount+1:
		c.addFinding(FindingMissing, name,
			fmt.Sprintf("records %d to %d are missing: the file does not continue the one before it",
				before.lastAnchor.RecordCount+1, first.Seq-1))
	case first.Seq <= before.lastAnchor.RecordCount:
		c.addFinding(FindingAltered, name,
			fmt.Sprintf("the file does not continue the one before it, which has records up to %d: "+
				"the audit log was restarted, or one of the files was edited or replaced",
				before.lastAnchor.RecordCount))
	case first.PrevHash != hex.EncodeToString(before.lastAnchor.HeadHash[:]) && !before.isUnreadable:
		c.addFinding(FindingAltered, name,
			"the audit file does not continue the one before it: one of them was truncated, edited or replaced")
	}
}

// fileEndingAt returns the name of the copy that ends after so many records.
func (c *chainVerifier) fileEndingAt(recordCount uint64) (name string) {
	for at, n := range c.archivedFileByEndAnchor {
		if at.RecordCount == recordCount && n > name {
			name = n
		}
	}
	return name
}

// skipUnreadable takes the place of a file that exists but cannot be read.
func (c *chainVerifier) skipUnreadable(lastSeq uint64) {
	c.report.FileCount++
	c.previousFile = &fileScanResult{isUnreadable: true, lastAnchor: ChainAnchor{RecordCount: lastSeq}}
}

// ParseAnchor parses "count:head".
func ParseAnchor(s string) (ChainAnchor, error) {
	count, head, _ := strings.Cut(s, ":")
	n, err := strconv.ParseUint(count, 10, 64)
	raw, err2 := hex.DecodeString(head)
	if err != nil || err2 != nil || len(raw) != sha256.Size {
		return ChainAnchor{}, errors.New("an audit anchor must be COUNT:HEAD, a number and 64 hexadecimal digits")
	}
	return ChainAnchor{n, [sha256.Size]byte(raw)}, nil
}

// fileScanResult is the result of reading one file.
type fileScanResult struct {
	peer                string
	firstRecord         Record
	lastAnchor          ChainAnchor
	recordCount         uint64
	completeRecordBytes int64  // length up to the end of the last complete record
	hasTornTail         bool   // an incomplete or damaged line follows
	hasDataAfterTear    bool   // more data follows after that line
	openDenialSeries    int    // series that begin here, less those that end here
	denialsInSeries     uint64 // refusals in the series that end here
	firstTime, lastTime time.Time
	chainBreakDetail    string
	findings            []IntegrityFinding
	isUnreadable        bool // the file cannot be read; only last.Count is known, from its name
	anchorMatch         anchorMatch
	hasGapBeforeAnchor  bool // findings precede the anchored record
}

// anchorMatch is what a scan has seen of an anchored record.
type anchorMatch int

const (
	anchorNotSeen anchorMatch = iota
	anchorFound
	anchorMismatch // a different record has its number
)

// scanFile is scanLines for a file of a log.
func scanFile(path string, anchor *ChainAnchor) (*fileScanResult, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return scanLines(filepath.Base(path), file, anchor)
}

// scanLines reads one file and checks its chain. An incomplete last line counts as torn. So does a
// line with zeros, together with everything after it. Records have no zeros, but a power loss
// leaves them if a later page reached the disk before an earlier one.
//
// This tolerates no more than a log that was cut at that place, which the anchor reveals. If anchor
// is not nil, the scan looks for its record, and so finds it only where it can read the chain.
func scanLines(name string, from io.Reader, anchor *ChainAnchor) (*fileScanResult, error) {
	s := &fileScanResult{}
	err := forEachLine(from, func(n int, line []byte, whole bool) bool {
		if !whole || bytes.IndexByte(line, 0) >= 0 {
			s.hasTornTail, s.hasDataAfterTear = true, whole
			return false
		}
		var r Record
		bad := func(kind, detail string) {
			s.findings = append(s.findings, IntegrityFinding{kind, name, n, detail})
		}
		if err := json.Unmarshal(line, &r); err != nil {
			bad(FindingAltered, "the line is not a record")
			return false
		}
		if !s.checkRecord(r, bad) {
			return false
		}
		switch r.Phase {
		case PhaseDenialSeriesStart:
			s.openDenialSeries++
		case PhaseDenialSeriesEnd:
			s.openDenialSeries--
			s.denialsInSeries += r.SeriesDenialCount
		}
		s.lastAnchor = ChainAnchor{r.Seq, sha256.Sum256(line)}
		if anchor != nil && r.Seq == anchor.RecordCount && s.anchorMatch != anchorFound {
			s.anchorMatch, s.hasGapBeforeAnchor = anchorMismatch, len(s.findings) > 0
			if s.lastAnchor == *anchor {
				s.anchorMatch = anchorFound
			}
		}
		s.lastTime = r.Time
		s.recordCount++
		s.completeRecordBytes += int64(len(line)) + 1
		return true
	})
	return s, err
}

// checkRecord checks that r opens the file, or continues the previous record. It passes each finding to bad, and
// reports whether the scan can continue.
func (s *fileScanResult) checkRecord(r Record, reportFinding func(kind, detail string)) bool {
	if s.recordCount == 0 {
		s.firstRecord, s.peer, s.firstTime = r, r.Peer, r.Time
		if r.Op == OpChainBreak {
			s.chainBreakDetail = r.Detail
		}
		if r.Op != OpFileStart && r.Op != OpChainBreak {
			reportFinding(FindingMissing,
				"the audit file does not begin with its opening record: its first lines were removed")
		}
		if r.FormatVersion > FormatVersion {
			reportFinding(FindingAltered, fmt.Sprintf("the file has format %d, newer than the %d this program knows",
				r.FormatVersion, FormatVersion))
			return false
		}
		return true
	}
	if r.Seq != s.lastAnchor.RecordCount+1 {
		reportFinding(FindingMissing, fmt.Sprintf("record %d follows record %d: records are missing or out of order",
			r.Seq, s.lastAnchor.RecordCount))
	}
	if r.PrevHash != hex.EncodeToString(s.lastAnchor.HeadHash[:]) {
		reportFinding(FindingAltered,
			fmt.Sprintf("record %d does not continue the chain: it or the record before it was edited",
				r.Seq))
	}
	if r.Peer != s.peer {
		reportFinding(FindingForeign, fmt.Sprintf("record %d belongs to peer %q", r.Seq, r.Peer))
	}
	return true
}

// containsAnchor reports whether the chain of the log leads to the anchor. It reads only the file that
// must have the anchored record, and trusts no record behind a gap in it: a forger who rewrote the
// middle of a log may have left its real end there. Gaps in older files are for Verify to find.
func containsAnchor(dir string, anchor ChainAnchor) (bool, error) {
	files, err := ListFiles(dir)
	if err != nil {
		return false, err
	}
	for _, path := range slices.Backward(files) {
		if filepath.Base(path) <= fileName(anchor.RecordCount) {
			s, err := scanFile(path, &anchor)
			return err == nil && s.anchorMatch == anchorFound && !s.hasGapBeforeAnchor, err
		}
	}
	return false, nil
}

func forEachLine(from io.Reader, visit func(n int, line []byte, isComplete bool) (more bool)) error {
	reader := bufio.NewReaderSize(from, maxLineBytes)
	for n := 1; ; n++ {
		line, err := reader.ReadSlice('\n')
		switch {
		case err == nil:
			if !visit(n, line[:len(line)-1], true) {
				return nil
			}
		case err == io.EOF:
			if len(line) > 0 {
				visit(n, line, false)
			}
			return nil
		case errors.Is(err, bufio.ErrBufferFull):
			visit(n, line, true) // longer than any record
			return nil
		default:
			return err
		}
	}
}

const filePrefix, fileSuffix = "audit-", ".jsonl"

func fileName(firstSeq uint64) string {
	return fmt.Sprintf("%s%020d%s", filePrefix, firstSeq, fileSuffix)
}

// ListFiles returns the paths of the files of the log in dir, oldest first.
func ListFiles(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var files []string
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), filePrefix) && strings.HasSuffix(e.Name(), fileSuffix) {
			files = append(files, filepath.Join(dir, e.Name()))
		}
	}
	sort.Strings(files)
	return files, nil
}

func seekEnd(f *os.File) error {
	_, err := f.Seek(0, io.SeekEnd)
	return err
}

func formatUint(n uint64) string { return strconv.FormatUint(n, 10) }
