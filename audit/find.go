package audit

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"time"
)

// Query selects records of a log.
type Query struct {
	// Paths are texts that Record.Path may have. If there are none, every path matches. Records of
	// series always match, because their refusals may have been about any path.
	Paths  []string
	Caller string // SPIFFE id; "" matches every caller
	// Since and Until bound the time of the records, both included. A zero Until means now.
	Since, Until time.Time
	After        uint64 // number of the last record that was searched before
}

// Page is a part of the answer to a Query.
type Page struct {
	Records []Record // in the order of the log
	// Through is the number of the last record that was searched, and At its time.
	Through uint64
	At      time.Time
	// End reports whether nothing is left to search.
	End bool
	// First is the number of the first record in the directory, and From its time. Older files were
	// moved away.
	First uint64
	From  time.Time
	// Damaged reports whether something in the searched files is not a record. Verify says where.
	Damaged bool
}

// Bounds of one Page.
const (
	pageRecords = 500
	pageBytes   = 1 << 20  // of records that match
	pageScan    = 64 << 20 // of records that were searched
)

// skew is how far the clock of a peer may go back. Files are skipped only if they are older or newer
// by more than that.
const skew = time.Hour

// Find returns the next records of the log in dir that match q. The log may be in use. Find checks no
// chain: Verify does. The returned error concerns reading.
func Find(ctx context.Context, dir string, q Query) (Page, error) {
	files, err := list(dir)
	if err != nil {
		return Page{}, err
	}
	f := finder{Query: q, ctx: ctx, needles: needles(q)}
	openings := make([]Record, len(files))
	for i, path := range files {
		if openings[i], err = firstRecord(path); err != nil {
			return Page{}, err
		}
	}
	if len(files) > 0 {
		f.page.First, f.page.From = openings[0].Seq, openings[0].Time
	}
	f.page.Through = q.After
	for i, path := range files {
		if !q.Until.IsZero() && openings[i].Time.After(q.Until.Add(skew)) {
			break
		}
		if i+1 < len(files) {
			if next := openings[i+1]; next.Seq > 0 && (next.Seq <= q.After+1 || next.Time.Before(q.Since.Add(-skew))) {
				continue
			}
		}
		if err := f.file(path); err != nil {
			return f.page, err
		}
		if f.full {
			if f.page.Through <= q.After {
				return f.page, fmt.Errorf("%s: %w", filepath.Base(path), ErrDamaged)
			}
			return f.page, nil
		}
	}
	f.page.End = true
	return f.page, nil
}

// firstRecord returns the first record of a file. It is zero if the file is new or damaged.
func firstRecord(path string) (r Record, err error) {
	file, err := os.Open(path)
	if err != nil {
		return r, err
	}
	defer file.Close()
	line, err := bufio.NewReaderSize(file, maxLine).ReadSlice('\n')
	if err == io.EOF || errors.Is(err, bufio.ErrBufferFull) || err == nil && json.Unmarshal(line, &r) != nil {
		return Record{}, nil
	}
	return r, err
}

// needles returns texts of which each matching line has one. With them, most lines need not be
// decoded.
func needles(q Query) (list [][]byte) {
	field := func(name, value string) []byte {
		text, _ := json.Marshal(value) // a string can always be marshalled
		return append([]byte(`"`+name+`":`), text...)
	}
	for _, path := range q.Paths {
		list = append(list, field("path", path))
	}
	switch {
	case len(list) > 0:
		list = append(list, field("phase", PhaseSeries), field("phase", PhaseCounted))
	case q.Caller != "":
		list = append(list, field("caller", q.Caller))
	}
	return list
}

// finder carries out one Query.
type finder struct {
	Query
	ctx          context.Context
	needles      [][]byte
	page         Page
	size, search int // bytes that matched, and that were searched
	full         bool
}

func (f *finder) file(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	in := bufio.NewReaderSize(file, maxLine)
	var last []byte // latest searched line
	for n := 0; ; n++ {
		line, err := in.ReadSlice('\n')
		if errors.Is(err, bufio.ErrBufferFull) { // longer than any record
			f.page.Damaged = true
			for errors.Is(err, bufio.ErrBufferFull) {
				_, err = in.ReadSlice('\n')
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
		if line == nil || before(line, f.After) {
			continue
		}
		if f.full = f.search >= pageScan || f.size >= pageBytes || len(f.page.Records) >= pageRecords; f.full {
			break
		}
		f.line(line[:len(line)-1])
		last = append(last[:0], line...)
	}
	var r Record
	if len(last) > 0 && json.Unmarshal(last, &r) == nil {
		f.page.Through, f.page.At = max(f.page.Through, r.Seq), r.Time
	}
	return nil
}

func (f *finder) line(line []byte) {
	f.search += len(line) + 1
	if len(f.needles) > 0 && !slices.ContainsFunc(f.needles, func(n []byte) bool { return bytes.Contains(line, n) }) {
		return
	}
	var r Record
	if json.Unmarshal(line, &r) != nil {
		f.page.Damaged = true
		return
	}
	series := r.Phase == PhaseSeries || r.Phase == PhaseCounted
	switch {
	case len(f.Paths) > 0 && !series && !slices.Contains(f.Paths, r.Path):
	case f.Caller != "" && r.Caller != f.Caller:
	case r.Time.Before(f.Since), !f.Until.IsZero() && r.Time.After(f.Until):
	default:
		f.page.Records = append(f.page.Records, r)
		f.size += len(line)
	}
}

// before reports whether a line is a record up to the number after. It reads only the number, with
// which each record begins.
func before(line []byte, after uint64) bool {
	number, ok := bytes.CutPrefix(line, []byte(`{"seq":`))
	if !ok || after == 0 {
		return false
	}
	number, _, _ = bytes.Cut(number[:min(len(number), 21)], []byte(","))
	seq, err := strconv.ParseUint(string(number), 10, 64)
	return err == nil && seq <= after
}
