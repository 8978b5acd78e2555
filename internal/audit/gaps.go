package audit

import (
	"bytes"
	"encoding/json"
	"io"
	"math"
	"os"
	"strings"
	"time"
)

// MissingRecordRange is a part of a log that its directory does not have.
type MissingRecordRange struct {
	First, Last uint64 // numbers of the records
	// From and Until bound their times. A zero time leaves that end open.
	From, Until time.Time
	// Break reports whether the log was cut or lost here. Then more records than Last may be gone.
	Break bool
	// Kept has the first and last number of each file that was written before the break, and is still
	// there. Its records may reuse the numbers of lost ones.
	Kept [][2]uint64
}

// FindMissingRanges returns the holes of the log in dir that overlap the period of q. It examines more files
// than Find does for one page of q. anchored is a count that the log had reached before the call.
//
// checked is 0 at first, and then the result of the previous call. So each hole is returned once.
func FindMissingRanges(
	dir string, q Query, anchoredCount, checkedSeq uint64,
) (gaps []MissingRecordRange, _ uint64, err error) {
	files, err := ListFiles(dir)
	if err != nil || checkedSeq == math.MaxUint64 {
		return nil, checkedSeq, err
	}
	start := 0
	if len(files) > 0 {
		if start, err = findStartFile(files, q); err != nil {
			return nil, checkedSeq, err
		}
	}
	add := func(h MissingRecordRange) {
		if (h.Break || h.First <= h.Last) && q.OverlapsPeriod(h.From, h.Until) {
			gaps = append(gaps, h)
		}
	}
	end := min(len(files), start+maxFilesScannedPerPage+2)
	for i := start; i < end; i++ {
		if first := FirstSeqFromName(files[i]); first > checkedSeq {
			h, err := findMissingRangeBefore(files[i], files[:i])
			if err != nil {
				return nil, checkedSeq, err
			}
			add(h)
			checkedSeq = first
		}
	}
	if end < len(files) {
		return gaps, checkedSeq, nil
	}
	last, err := readLastRecord(files)
	add(MissingRecordRange{First: last.Seq + 1, Last: anchoredCount, From: last.Time})
	return gaps, math.MaxUint64, err
}

// findMissingRangeBefore returns what is absent between the earlier files and the file at path. If nothing is, its
// First is above its Last.
func findMissingRangeBefore(path string, earlierFiles []string) (MissingRecordRange, error) {
	opening, err := readFirstRecord(path)
	if err != nil {
		return MissingRecordRange{}, err
	}
	h := MissingRecordRange{
		First: 1,
		Last:  FirstSeqFromName(path) - 1,
		Until: opening.Time,
		Break: opening.Op == OpChainBreak,
	}
	if !h.Break {
		last, err := readLastRecord(earlierFiles)
		h.First, h.From = last.Seq+1, last.Time
		if opening.Seq > FirstSeqFromName(path) { // the first lines of the file are gone
			h.Last = opening.Seq - 1
		}
		return h, err
	}
	// The peer wrote on before it noticed the break, so the cut may be anywhere in the previous file.
	if len(earlierFiles) > 0 && !strings.HasPrefix(opening.Detail, newLogDetailPrefix) {
		older, cut := earlierFiles[:len(earlierFiles)-1], earlierFiles[len(earlierFiles)-1]
		intact, err := readLastRecord(older) // a start writes a new first record into a file that was emptied
		if err != nil {
			return h, err
		}
		earlierFiles, h.First, h.From = []string{cut}, FirstSeqFromName(cut), intact.Time
	}
	for _, kept := range earlierFiles {
		if first, last, err := SeqRangeOfFile(kept); err == nil {
			h.Kept = append(h.Kept, [2]uint64{first, last})
		}
	}
	return h, nil
}

// readLastRecord returns the last complete record of the newest file that ends with one, or a zero Record.
func readLastRecord(files []string) (Record, error) {
	for i := len(files) - 1; i >= 0; i-- {
		tail, err := readTail(files[i], 2*maxLineBytes)
		if err != nil {
			return Record{}, err
		}
		tail = tail[:max(bytes.LastIndexByte(tail, '\n'), 0)]
		var r Record
		if json.Unmarshal(tail[bytes.LastIndexByte(tail, '\n')+1:], &r) == nil {
			return r, nil
		}
	}
	return Record{}, nil
}

// readTail returns the last size bytes of a file, or all of a shorter one.
func readTail(path string, size int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	end, err := file.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, err
	}
	tail := make([]byte, min(end, size))
	_, err = file.ReadAt(tail, end-int64(len(tail)))
	return tail, err
}
