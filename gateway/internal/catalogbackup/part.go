package catalogbackup

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// backupPart is a sequence of statements. It has one file for each lock among them, and each file is in
// stores that its lock allows. A file has lines of JSON, in gzip.
type backupPart struct {
	catalog.Checkpoint           // state after the part
	Created            time.Time `json:"made"` // time before its first copy was made
	Statements         int       `json:"statements"`
	Size               int64     `json:"size"`   // bytes of its files
	Backends           []string  `json:"stores"` // all stores with one of its copies
	Files              blobFile  `json:"files"`  // a list with the body of each file
	// UnderReplicated has the number of copies for each lock whose file has fewer than usual. 0 means that no store
	// took the file. All later parts then leave that lock out, so that its buckets keep an earlier state.
	UnderReplicated map[placement.RegionLock]int `json:"short,omitempty"`
}

// missingRegionLocks returns the locks that the part leaves out.
func (p backupPart) missingRegionLocks() (locks []placement.RegionLock) {
	for lock, copies := range p.UnderReplicated {
		if copies == 0 {
			locks = append(locks, lock)
		}
	}
	return locks
}

// residencyWriteError is a failure to store the file of one lock.
type residencyWriteError struct {
	regionLock placement.RegionLock
	error
}

func (e residencyWriteError) Error() string {
	return fmt.Sprintf("the file for %s: %v", describeLockedBuckets(e.regionLock), e.error)
}
func (e residencyWriteError) Unwrap() error { return e.error }

func describeLockedBuckets(lock placement.RegionLock) string {
	if lock == "" {
		return "the buckets without a region lock"
	}
	return "the buckets with the region lock " + string(lock)
}

// numberedStatement is a statement, with its position in the part.
type numberedStatement struct {
	Position int `json:"position"`
	catalog.Statement
}

// statementProducer passes statements to emit, and returns the state after them.
type statementProducer func(emit func(catalog.Statement) error) (catalog.Checkpoint, error)

// tempFile is a file that is being written.
type tempFile struct {
	file       *os.File
	gzipWriter *gzip.Writer
}

func newTempFile(dir string, compress bool) (d tempFile, err error) {
	if d.file, err = os.CreateTemp(dir, "piece"); err != nil {
		return d, err
	}
	// The size of a few compressed changes would tell a store how alike their names are.
	level := gzip.NoCompression
	if compress {
		level = gzip.BestSpeed
	}
	d.gzipWriter, err = gzip.NewWriterLevel(d.file, level)
	return d, errors.Join(err, os.Remove(d.file.Name())) // so that a crash leaves nothing behind
}

// writePart stores the statements of a producer, without those of some locks.
func writePart(
	ctx context.Context,
	stores *blob.Store,
	dir string,
	compress bool,
	skippedLocks []placement.RegionLock,
	produce statementProducer,
) (p backupPart, err error) {
	p.Created, p.UnderReplicated = time.Now().UTC().Truncate(time.Second), map[placement.RegionLock]int{}
	for _, lock := range skippedLocks {
		p.UnderReplicated[lock] = 0
	}
	drafts := map[placement.RegionLock]tempFile{}
	defer func() {
		for _, d := range drafts {
			d.file.Close()
		}
	}()
	p.Checkpoint, err = produce(func(s catalog.Statement) (err error) {
		if slices.Contains(skippedLocks, s.RegionLock) {
			return nil
		}
		if _, ok := drafts[s.RegionLock]; !ok {
			if drafts[s.RegionLock], err = newTempFile(dir, compress); err != nil {
				return err
			}
		}
		p.Statements++
		return json.NewEncoder(drafts[s.RegionLock].gzipWriter).Encode(numberedStatement{p.Statements, s})
	})
	if err != nil {
		return p, err
	}
	var files []blobFile
	defer func() {
		for _, f := range files {
			if err != nil { // no manifest will name them, and the next attempt comes soon
				f.discard(stores)
			}
		}
	}()
	for lock, d := range drafts {
		if err := d.gzipWriter.Close(); err != nil {
			return p, err
		}
		size, err := d.file.Seek(0, io.SeekCurrent)
		if err != nil {
			return p, err
		}
		f, err := p.storeFile(ctx, stores, d.file, size, lock)
		if err != nil {
			return p, residencyWriteError{lock, err}
		}
		files, p.Size = append(files, f), p.Size+size
	}
	text, err := json.Marshal(files)
	if err == nil {
		p.Files, err = p.storeFile(ctx, stores, bytes.NewReader(text), int64(len(text)), "")
	}
	return p, err
}

// storageClassesByPreference are tried in this order, because few copies are better than none.
var storageClassesByPreference = []placement.StorageClass{
	{Copies: 3, MinRegions: 2}, {Copies: 2, MinSites: 2}, {Copies: 1},
}

// storeFile stores a body of the part.
func (p *backupPart) storeFile(
	ctx context.Context, stores *blob.Store, data io.ReaderAt, size int64, lock placement.RegionLock,
) (_ blobFile, err error) {
	to := blob.WriteTarget{Folder: blob.BackupsFolder, Key: blob.NewKey()}
	var content blob.WriteResult
	for i, class := range storageClassesByPreference {
		to.Rule = placement.Rule{Class: class, Lock: lock}
		content, err = stores.Write(ctx, to, io.NewSectionReader(data, 0, size), size)
		if was, ok := p.UnderReplicated[lock]; i > 0 && (!ok || class.Copies < was) {
			p.UnderReplicated[lock] = class.Copies
		}
		if !errors.Is(err, blob.ErrTooFewCopies) && !errors.Is(err, catalog.ErrTooFewBackends) {
			break
		}
	}
	for _, b := range content.Blobs {
		p.Backends = append(p.Backends, b.BackendNames()...)
	}
	slices.Sort(p.Backends)
	p.Backends = slices.Compact(p.Backends)
	return newBlobFile(to, content), err
}

// readStatements passes the statements of the part to apply, in their order, without those of some locks.
func (p backupPart) readStatements(
	ctx context.Context, stores *blob.Store, skippedLocks []placement.RegionLock, apply func(catalog.Statement) error,
) error {
	list, err := p.Files.open(ctx, stores)
	if err != nil {
		return err
	}
	defer list.Close()
	var files []blobFile
	if err := json.NewDecoder(list).Decode(&files); err != nil {
		return err
	}
	var decoders []*json.Decoder
	for _, f := range files {
		if slices.Contains(skippedLocks, f.Lock) {
			continue
		}
		zipped, err := f.open(ctx, stores)
		if err != nil {
			return fmt.Errorf("failed to read the catalog backup file for the region lock %s, in the stores %v: %w",
				describeLockedBuckets(f.Lock), f.Segments[0].blob().BackendNames(), err)
		}
		defer zipped.Close()
		text, err := gzip.NewReader(zipped)
		if err != nil {
			return err
		}
		decoders = append(decoders, json.NewDecoder(text))
	}
	return mergeStatements(decoders, apply)
}

// mergeStatements passes the statements of several files to apply, in the order of their positions.
func mergeStatements(files []*json.Decoder, apply func(catalog.Statement) error) error {
	next := make([]numberedStatement, len(files)) // position 0 if the next line was not read yet, or if there is none
	for {
		var first *numberedStatement
		for i := range next {
			if next[i].Position == 0 {
				if err := files[i].Decode(&next[i]); errors.Is(err, io.EOF) {
					continue
				} else if err != nil {
					return err
				}
			}
			if first == nil || next[i].Position < first.Position {
				first = &next[i]
			}
		}
		if first == nil {
			return nil
		}
		if err := apply(first.Statement); err != nil {
			return err
		}
		*first = numberedStatement{}
	}
}
