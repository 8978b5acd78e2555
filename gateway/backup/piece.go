package backup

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

	"github.com/spike-ha/spike-ha/gateway/blobs"
	"github.com/spike-ha/spike-ha/gateway/catalogue"
	"github.com/spike-ha/spike-ha/placement"
)

// piece is a sequence of statements. It has one file for each lock among them, and each file lies in
// stores that its lock allows. A file has lines of JSON, in gzip.
type piece struct {
	catalogue.Point           // state after the piece
	Made            time.Time `json:"made"` // time before its first copy was made
	Statements      int       `json:"statements"`
	Size            int64     `json:"size"`           // bytes of its files
	Stores          []string  `json:"stores"`         // all stores with one of its copies
	Weak            bool      `json:"weak,omitempty"` // whether a file has fewer copies than usual
	Files           body      `json:"files"`          // a list with the body of each file
}

// line is a statement, with its position in the piece.
type line struct {
	Position int `json:"position"`
	catalogue.Statement
}

// producer passes statements to emit, and returns the state after them.
type producer func(emit func(catalogue.Statement) error) (catalogue.Point, error)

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

func writePiece(ctx context.Context, stores *blobs.Stores, dir string, compress bool, produce producer) (p piece, err error) {
	p.Made = time.Now().UTC().Truncate(time.Second)
	drafts := map[placement.Lock]draft{}
	defer func() {
		for _, d := range drafts {
			d.file.Close()
		}
	}()
	p.Point, err = produce(func(s catalogue.Statement) (err error) {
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
			return p, fmt.Errorf("the part for the lock %q: %w", lock, err)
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
func (p *piece) keep(ctx context.Context, stores *blobs.Stores, data io.ReaderAt, size int64, lock placement.Lock) (_ body, err error) {
	to := blobs.Target{Folder: blobs.Backups, Key: blobs.NewKey()}
	var content blobs.Content
	for _, class := range classes {
		to.Rule = placement.Rule{Class: class, Lock: lock}
		content, err = stores.Write(ctx, to, io.NewSectionReader(data, 0, size), size)
		p.Weak = p.Weak || errors.Is(err, blobs.ErrTooFew) || class.Copies == 1
		if !errors.Is(err, blobs.ErrTooFew) && !errors.Is(err, catalogue.ErrNoPlace) {
			break
		}
	}
	for _, b := range content.Blobs {
		p.Stores = append(p.Stores, b.Stores()...)
	}
	slices.Sort(p.Stores)
	p.Stores = slices.Compact(p.Stores)
	return describe(to.Key, content), err
}

// read passes the statements of the piece to apply, in their order.
func (p piece) read(ctx context.Context, stores *blobs.Stores, apply func(catalogue.Statement) error) error {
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
		zipped, err := f.open(ctx, stores)
		if err != nil {
			return err
		}
		defer zipped.Close()
		text, err := gzip.NewReader(zipped)
		if err != nil {
			return err
		}
		decoders = append(decoders, json.NewDecoder(text))
	}
	return merge(decoders, p.Statements, apply)
}

// merge passes count statements of several files to apply, in the order of their positions.
func merge(files []*json.Decoder, count int, apply func(catalogue.Statement) error) error {
	next := make([]line, len(files)) // position 0 after the end of a file
	advance := func(i int) error {
		next[i] = line{}
		if err := files[i].Decode(&next[i]); !errors.Is(err, io.EOF) {
			return err
		}
		return nil
	}
	for i := range files {
		if err := advance(i); err != nil {
			return err
		}
	}
	for position := 1; position <= count; position++ {
		i := slices.IndexFunc(next, func(l line) bool { return l.Position == position })
		if i < 0 {
			return fmt.Errorf("statement %d of %d is missing", position, count)
		}
		if err := errors.Join(apply(next[i].Statement), advance(i)); err != nil {
			return err
		}
	}
	return nil
}
