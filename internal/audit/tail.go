package audit

import (
	"cmp"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
)

// TailReader reads the records of a log as they are written. It reads the files, so a slow reader costs the
// log neither time nor memory. Only UnreadRecords is safe for concurrent use.
type TailReader struct {
	log     *Log
	path    string
	offset  int64         // of the next line in the file
	lastSeq atomic.Uint64 // number of the last record that was passed on
}

// NewTailReader returns a NewTailReader that begins after the records that the log has now.
func (l *Log) NewTailReader() (*TailReader, error) {
	if err := l.flush(false); err != nil {
		return nil, err
	}
	t := &TailReader{log: l}
	t.lastSeq.Store(l.RecordCount())
	l.writeBatcher.runMu.Lock()
	defer l.writeBatcher.runMu.Unlock()
	t.path, t.offset = l.file.Name(), l.fileWrittenBytes
	return t, nil
}

// UnreadRecords returns the number of records that Read has not passed on yet.
func (t *TailReader) UnreadRecords() uint64 {
	read := t.lastSeq.Load()
	return max(t.log.RecordCount(), read) - read
}

// Read calls use for each new line, with its newline. use must not keep the line. After an error of
// use, the next call begins with the same line. Files that were moved away are skipped.
func (t *TailReader) Read(handleLine func(line []byte) error) error {
	for t.UnreadRecords() > 0 {
		// Look for the next file first. If it exists, the current one is complete.
		next, err := t.nextFile()
		if err != nil {
			return err
		}
		if err := t.readFile(handleLine); err != nil || next == "" {
			return err
		}
		t.path, t.offset = next, 0
	}
	return nil
}

// nextFile returns the path of the file after the current one, or "".
func (t *TailReader) nextFile() (string, error) {
	t.log.mu.Lock()
	newest := fileName(t.log.fileFirstSeq)
	t.log.mu.Unlock()
	if filepath.Base(t.path) == newest {
		return "", nil
	}
	files, err := ListFiles(t.log.cfg.Dir)
	if i := slices.IndexFunc(files, func(path string) bool { return path > t.path }); i >= 0 {
		return files[i], nil
	}
	return "", err
}

func (t *TailReader) readFile(handleLine func(line []byte) error) error {
	file, err := os.Open(t.path)
	if os.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	var refused error
	err = forEachLine(io.NewSectionReader(file, t.offset, 1<<62), func(_ int, line []byte, whole bool) bool {
		if !whole { // the log is writing this line
			return false
		}
		if refused = handleLine(append(line, '\n')); refused != nil {
			return false
		}
		t.offset += int64(len(line)) + 1
		if seq, ok := parseSeq(line); ok {
			t.lastSeq.Store(seq)
		}
		return true
	})
	return cmp.Or(refused, err)
}
