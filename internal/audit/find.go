package audit

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
)

// Query selects records of a log.
type Query struct {
	// Paths are texts that Record.Path may have. If there are none, every path matches. Records of
	// series always match, because their refusals may have been about any path.
	Paths []string
	// Prefix widens Paths: a secret also matches if its path is Prefix, or below it. See MatchesPrefix.
	Prefix string
	// DecryptPath returns the path of a Record.EncryptedPath. If it is nil or fails, that name matches every Prefix.
	DecryptPath func(name string) (string, error) `json:"-"`
	Caller      string                            // SPIFFE id; "" matches every caller
	// Since and Until bound the time of the records, both included. A zero Until means now.
	Since, Until time.Time
	After        uint64 // number of the last record that was searched before
}

// MatchesPrefix reports whether path is q.Prefix, or is below it by whole segments.
func (q Query) MatchesPrefix(path string) bool {
	rest, ok := strings.CutPrefix(path, q.Prefix)
	return ok && q.Prefix != "" && (rest == "" || rest[0] == '/' || strings.HasSuffix(q.Prefix, "/"))
}

// OverlapsPeriod reports whether q asks for a part of a period. A zero time leaves that end open.
func (q Query) OverlapsPeriod(from, until time.Time) bool {
	return (until.IsZero() || !until.Before(q.Since)) && (q.Until.IsZero() || !from.After(q.Until))
}

// IsBeforeTimeRange reports whether t is so long before q.Since that no earlier record of its log can match.
func (q Query) IsBeforeTimeRange(t time.Time) bool {
	return !t.IsZero() && t.Before(q.Since.Add(-maxClockStepBack))
}

// IsAfterTimeRange reports whether t is so long after q.Until that no later record of its log can match.
func (q Query) IsAfterTimeRange(t time.Time) bool {
	return !q.Until.IsZero() && t.After(q.Until.Add(maxClockStepBack))
}

// Page is a part of the answer to a Query.
type Page struct {
	Records []Record // in the order of the log
	// LastSeq is the number of the last record that was searched, and LastTime its time.
	LastSeq  uint64
	LastTime time.Time
	// IsLast reports whether nothing is left to search.
	IsLast bool
	// OldestSeq is the number of the first record in the directory, and From its time. Older files were
	// moved away.
	OldestSeq  uint64
	OldestTime time.Time
	// IsDamaged reports whether something in the searched files is not a record, or does not continue the
	// record before it. Verify says where.
	IsDamaged bool
}

// Bounds of one Page.
const (
	maxPageRecords         = 500
	maxPageBytes           = 1 << 20  // of records that match
	maxBytesScannedPerPage = 64 << 20 // of records that were searched
	maxFilesScannedPerPage = 2048
)

// maxClockStepBack is how far the clock of a peer may go back. Files are skipped only if they are older or newer
// by more than that.
const maxClockStepBack = time.Hour

// Find returns the next records of the log in dir that match q. The log may be in use. Find does not
// notice files that are absent: FindMissingRanges does. The returned error concerns reading.
func Find(ctx context.Context, dir string, q Query) (Page, error) {
	files, err := ListFiles(dir)
	if err != nil || len(files) == 0 {
		return Page{LastSeq: q.After, IsLast: true}, err
	}
	first, err := readFirstRecord(files[0])
	if err != nil {
		return Page{}, err
	}
	start, err := findStartFile(files, q)
	if err != nil {
		return Page{}, err
	}
	f := newFinder(ctx, q)
	f.page.OldestSeq, f.page.OldestTime = first.Seq, first.Time
	for i := start; i < len(files); i++ {
		if late, err := startsAfterTimeRange(files[i:], q); err != nil {
			return f.page, err
		} else if late {
			break
		}
		if err := f.scanFile(files[i]); err != nil {
			return f.page, err
		}
		if f.isPageFull || i-start >= maxFilesScannedPerPage {
			if f.page.LastSeq <= q.After {
				return f.page, fmt.Errorf("%s: %w", filepath.Base(files[i]), ErrDamaged)
			}
			return f.page, nil
		}
	}
	f.page.IsLast = true
	return f.page, nil
}

// Scan is Find for the content of one file. It always reads all of it.
func Scan(ctx context.Context, content io.Reader, q Query) (Page, error) {
	f := newFinder(ctx, q)
	if err := f.scan(content); err != nil {
		return f.page, err
	}
	f.page.IsLast = !f.isPageFull
	_, err := io.Copy(io.Discard, content)
	return f.page, err
}

// findStartFile returns the index of the first file that may have records for q. Here and in startsAfterTimeRange, two
// files must agree, so that one moment of a wrong clock hides no records.
func findStartFile(files []string, q Query) (_ int, failed error) {
	isEarly := func(i int) bool {
		r, err := readFirstRecord(files[i])
		if err != nil {
			failed = err
		}
		return q.IsBeforeTimeRange(r.Time)
	}
	start := sort.Search(len(files)-1, func(i int) bool {
		return FirstSeqFromName(files[i+1]) > q.After+1 && !(isEarly(i+1) && isEarly(i))
	})
	return start, failed
}

// startsAfterTimeRange reports whether files begin after the period of q.
func startsAfterTimeRange(files []string, q Query) (bool, error) {
	if q.Until.IsZero() {
		return false, nil
	}
	for _, path := range files[:min(2, len(files))] {
		if r, err := readFirstRecord(path); err != nil || !q.IsAfterTimeRange(r.Time) {
			return false, err
		}
	}
	return true, nil
}

// FirstSeqFromName returns the number of the first record of a file, by its name. It is 0 for another name.
func FirstSeqFromName(path string) uint64 {
	number := strings.TrimSuffix(strings.TrimPrefix(filepath.Base(path), filePrefix), fileSuffix)
	n, _ := strconv.ParseUint(number, 10, 64)
	return n
}

// readFirstRecord returns the first record of a file. It is zero if the file is new or damaged.
func readFirstRecord(path string) (r Record, err error) {
	file, err := os.Open(path)
	if err != nil {
		return r, err
	}
	defer file.Close()
	line, err := bufio.NewReaderSize(file, maxLineBytes).ReadSlice('\n')
	if err == io.EOF || errors.Is(err, bufio.ErrBufferFull) || err == nil && json.Unmarshal(line, &r) != nil {
		return Record{}, nil
	}
	return r, err
}

// encodeField returns a field as a line has it.
func encodeField(name, value string) []byte { return appendJSONString([]byte(`"`+name+`":`), value) }

// recordFinder carries out one Query.
type recordFinder struct {
	Query
	ctx context.Context
	// A matching line has caller, and one of paths or a matching name. So most lines need no decoding.
	encodedCaller              []byte
	encodedPaths               [][]byte
	isMatchByEncryptedPath     map[string]bool // results of hasMatchingEncryptedPath
	reader                     *bufio.Reader
	page                       Page
	matchedBytes, scannedBytes int // bytes that matched, and that were searched
	isPageFull                 bool
}

func newFinder(ctx context.Context, q Query) *recordFinder {
	f := &recordFinder{
		Query:                  q,
		ctx:                    ctx,
		isMatchByEncryptedPath: map[string]bool{},
		reader:                 bufio.NewReaderSize(nil, maxLineBytes),
	}
	f.page.LastSeq = q.After
	if q.Caller != "" {
		f.encodedCaller = encodeField("caller", q.Caller)
	}
	for _, path := range q.Paths {
		f.encodedPaths = append(f.encodedPaths, encodeField("path", path))
	}
	if q.Prefix != "" {
		f.encodedPaths = append(f.encodedPaths, bytes.TrimSuffix(encodeField("path", q.Prefix), []byte(`"`)))
	}
	if len(f.encodedPaths) > 0 {
		f.encodedPaths = append(f.encodedPaths, encodeField("phase", PhaseDenialSeriesStart),
			encodeField("phase", PhaseDenialSeriesEnd))
	}
	return f
}

func (f *recordFinder) scanFile(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return f.scan(file)
}

func (f *recordFinder) scan(content io.Reader) error {
	f.reader.Reset(content)
	var last []byte // latest searched line
	for n := 0; ; n++ {
		line, err := f.reader.ReadSlice('\n')
		if errors.Is(err, bufio.ErrBufferFull) { // longer than any record
			f.page.IsDamaged = true
			for errors.Is(err, bufio.ErrBufferFull) {
				_, err = f.reader.ReadSlice('\n')
			}
			line = nil
		}
		if err == io.EOF { // the Log may be writing the last line
			break
		}
		if n%4096 == 0 && err == nil {
			runtime.Gosched() // other requests come in between
			err = f.ctx.Err()
		}
		if err != nil {
			return err
		}
		if seq, ok := parseSeq(line); line == nil || ok && seq <= f.After {
			continue
		}
		line = line[:len(line)-1]
		if len(last) > 0 && !isChainedTo(line, last) {
			f.page.IsDamaged = true
		}
		if f.isPageFull = f.scannedBytes >= maxBytesScannedPerPage || f.matchedBytes >= maxPageBytes ||
			len(f.page.Records) >= maxPageRecords; f.isPageFull {
			break
		}
		f.matchLine(line)
		last = append(last[:0], line...)
	}
	var r Record
	if len(last) > 0 && json.Unmarshal(last, &r) == nil {
		f.page.LastSeq, f.page.LastTime = max(f.page.LastSeq, r.Seq), r.Time
	}
	return nil
}

// isChainedTo reports whether line ends with the hash of the line before it.
func isChainedTo(line, previous []byte) bool {
	var text [2 * sha256.Size]byte
	sum := sha256.Sum256(previous)
	hex.Encode(text[:], sum[:])
	return bytes.HasSuffix(bytes.TrimSuffix(line, []byte(`"}`)), text[:])
}

func (f *recordFinder) matchLine(line []byte) {
	f.scannedBytes += len(line) + 1
	if _, ok := parseSeq(line); !ok {
		f.page.IsDamaged = true
	}
	if !bytes.Contains(line, f.encodedCaller) {
		return
	}
	named := f.hasMatchingEncryptedPath(line)
	has := func(text []byte) bool { return bytes.Contains(line, text) }
	if len(f.encodedPaths) > 0 && !named && !slices.ContainsFunc(f.encodedPaths, has) {
		return
	}
	var r Record
	if json.Unmarshal(line, &r) != nil {
		f.page.IsDamaged = true
		return
	}
	switch {
	case len(f.encodedPaths) > 0 && !named && !r.IsDenialSeries() && !slices.Contains(f.Paths, r.Path) &&
		!f.MatchesPrefix(r.Path):
	case f.Caller != "" && r.Caller != f.Caller:
	case r.Time.Before(f.Since), !f.Until.IsZero() && r.Time.After(f.Until):
	default:
		f.page.Records = append(f.page.Records, r)
		f.matchedBytes += len(line)
	}
}

// hasMatchingEncryptedPath reports whether line has an encrypted name that matches the prefix.
func (f *recordFinder) hasMatchingEncryptedPath(line []byte) bool {
	if f.Prefix == "" {
		return false
	}
	_, name, ok := bytes.Cut(line, []byte(`,"name":"`))
	if !ok || f.DecryptPath == nil {
		return ok
	}
	name, _, _ = bytes.Cut(name, []byte(`"`))
	matches, known := f.isMatchByEncryptedPath[string(name)]
	if !known {
		path, err := f.DecryptPath(string(name))
		matches = err != nil || f.MatchesPrefix(path)
		f.isMatchByEncryptedPath[string(name)] = matches
	}
	return matches
}

// parseSeq returns the number with which each record begins, without decoding the line.
func parseSeq(line []byte) (seq uint64, ok bool) {
	number, ok := bytes.CutPrefix(line, []byte(`{"seq":`))
	number, _, _ = bytes.Cut(number[:min(len(number), 21)], []byte(","))
	seq, err := strconv.ParseUint(string(number), 10, 64)
	return seq, ok && err == nil
}
