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

// piece is a sequence of statements. It has one file for each lock among them, and each file lies in
// stores that its lock allows. A file has lines of JSON, in gzip.
type piece struct {
	catalog.Point           // state after the piece
	Made          time.Time `json:"made"` // time before its first copy was made
	Statements    int       `json:"statements"`
	Size          int64     `json:"size"`   // bytes of its files
	Stores        []string  `json:"stores"` // all stores with one of its copies
	Files         body      `json:"files"`  // a list with the body of each file
	// Short has the number of copies for each lock whose file has fewer than usual. 0 means that no store
	// took the file. All later pieces then leave that lock out, so that its buckets keep an earlier state.
	Short map[placement.Lock]int `json:"short,omitempty"`
}

// missing returns the locks that the piece leaves out.
func (p piece) missing() (locks []placement.Lock) {
	for lock, copies := range p.Short {
		if copies == 0 {
			locks = append(locks, lock)
		}
	}
	return locks
}

// lockError is a failure to store the file of one lock.
type lockError struct {
	lock placement.Lock
	error
}

func (e lockError) Error() string {
	return fmt.Sprintf("the file for %s: %v", bucketsOf(e.lock), e.error)
}
func (e lockError) Unwrap() error { return e.error }

func bucketsOf(lock placement.Lock) string {
	if lock == "" {
		return "the buckets without a region lock"
	}
	return "the buckets with the region lock " + string(lock)
}

// line is a statement, with its position in the piece.
type line struct {
	Position int `json:"position"`
	catalog.Statement
}

// producer passes statements to emit, and returns the state after them.
type producer func(emit func(catalog.Statement) error) (catalog.Point, error)

// draft is a file that is being written.
type draft struct {
	file *os.File
	zip  *gzip.Writer
}

func newDraft(dir string, compress bool) (d draft, err error) {
	if d.file, err = os.CreateTemp(dir, "piece"); err != nil {
		return d, err
	}
	// The size of a few compressed changes would tell a store how alike their names are.
	level := gzip.NoCompression
	if compress {
		level = gzip.BestSpeed
	}
	d.zip, err = gzip.NewWriterLevel(d.file, level)
	return d, errors.Join(err, os.Remove(d.file.Name())) // so that a crash leaves nothing behind
}

// writePiece stores the statements of a producer, without those of some locks.
func writePiece(ctx context.Context, stores *blob.Stores, dir string, compress bool, without []placement.Lock, produce producer) (p piece, err error) {
	p.Made, p.Short = time.Now().UTC().Truncate(time.Second), map[placement.Lock]int{}
	for _, lock := range without {
		p.Short[lock] = 0
	}
	drafts := map[placement.Lock]draft{}
	defer func() {
		for _, d := range drafts {
			d.file.Close()
		}
	}()
	p.Point, err = produce(func(s catalog.Statement) (err error) {
		if slices.Contains(without, s.Lock) {
			return nil
		}
		if _, ok := drafts[s.Lock]; !ok {
			if drafts[s.Lock], err = newDraft(dir, compress); err != nil {
				return err
			}
		}
		p.Statements++
		return json.NewEncoder(drafts[s.Lock].zip).Encode(line{p.Statements, s})
	})
	if err != nil {
		return p, err
	}
	var files []body
	defer func() {
		for _, f := range files {
			if err != nil { // no head will name them, and the next attempt comes soon
				f.discard(stores)
			}
		}
	}()
	for lock, d := range drafts {
		if err := d.zip.Close(); err != nil {
			return p, err
		}
		size, err := d.file.Seek(0, io.SeekCurrent)
		if err != nil {
			return p, err
		}
		f, err := p.keep(ctx, stores, d.file, size, lock)
		if err != nil {
			return p, lockError{lock, err}
		}
		files, p.Size = append(files, f), p.Size+size
	}
	text, err := json.Marshal(files)
	if err == nil {
		p.Files, err = p.keep(ctx, stores, bytes.NewReader(text), int64(len(text)), "")
	}
	return p, err
}

// classes are tried in this order, because few copies are better than none.
var classes = []placement.Class{{Copies: 3, Regions: 2}, {Copies: 2, Sites: 2}, {Copies: 1}}

// keep stores a body of the piece.
func (p *piece) keep(ctx context.Context, stores *blob.Stores, data io.ReaderAt, size int64, lock placement.Lock) (_ body, err error) {
	to := blob.Target{Folder: blob.Backups, Key: blob.NewKey()}
	var content blob.Content
	for i, class := range classes {
		to.Rule = placement.Rule{Class: class, Lock: lock}
		content, err = stores.Write(ctx, to, io.NewSectionReader(data, 0, size), size)
		if was, ok := p.Short[lock]; i > 0 && (!ok || class.Copies < was) {
			p.Short[lock] = class.Copies
		}
		if !errors.Is(err, blob.ErrTooFew) && !errors.Is(err, catalog.ErrNoPlace) {
			break
		}
	}
	for _, b := range content.Blobs {
		p.Stores = append(p.Stores, b.Stores()...)
	}
	slices.Sort(p.Stores)
	p.Stores = slices.Compact(p.Stores)
	return describe(to, content), err
}

// read passes the statements of the piece to apply, in their order, without those of some locks.
func (p piece) read(ctx context.Context, stores *blob.Stores, without []placement.Lock, apply func(catalog.Statement) error) error {
	list, err := p.Files.open(ctx, stores)
	if err != nil {
		return err
	}
	defer list.Close()
	var files []body
	if err := json.NewDecoder(list).Decode(&files); err != nil {
		return err
	}
	var decoders []*json.Decoder
	for _, f := range files {
		if slices.Contains(without, f.Lock) {
			continue
		}
		zipped, err := f.open(ctx, stores)
		if err != nil {
			return fmt.Errorf("the file for %s, in %v: %w", bucketsOf(f.Lock), f.Segments[0].blob().Stores(), err)
		}
		defer zipped.Close()
		text, err := gzip.NewReader(zipped)
		if err != nil {
			return err
		}
		decoders = append(decoders, json.NewDecoder(text))
	}
	return merge(decoders, apply)
}

// merge passes the statements of several files to apply, in the order of their positions.
func merge(files []*json.Decoder, apply func(catalog.Statement) error) error {
	next := make([]line, len(files)) // position 0 if the next line was not read yet, or if there is none
	for {
		var first *line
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
		*first = line{}
	}
}
