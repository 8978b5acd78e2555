package storage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"os"
	"slices"
)

// checkBoltPages reads the log's file as bbolt would, and returns an error when its pages are
// inconsistent. Each page of the two buckets must be in bounds, be referred to once, and be of a
// known kind. Its elements must lie inside it, with their keys in order.
//
// bbolt checks these things itself when it opens a file for writing. But it panics on an error, in
// a goroutine of its own, and it follows a page that refers to itself forever. The layout is
// version 2 of bbolt's file format (go.etcd.io/bbolt/internal/common). It is little-endian on all
// platforms that we build for.
func checkBoltPages(path string) error {
	file, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(file) == 0 {
		return nil // bbolt creates a new file
	}
	if err != nil {
		return err
	}
	p, root, err := readBoltMeta(file)
	if err == nil {
		err = p.checkTree(root, nil, nil, 0, 0)
	}
	if err != nil {
		return &CorruptLogError{File: path, Detail: err.Error()}
	}
	return nil
}

// removeIfUninitialized removes a log file without content. Such a file remains when the power fails while
// bbolt creates it: the disk may have its length, or one page, before the rest.
//
// Only a peer without a marker may call it. bbolt has written its first pages before Start
// continues, so the file of a peer with a marker had content. That content may include a vote, and
// must not be treated as empty.
func removeIfUninitialized(path string) error {
	file, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case len(file) >= 2*os.Getpagesize() && !isAllZero(file):
		return nil
	}
	return os.Remove(path)
}

const (
	boltMagic          = 0xED0CDAED
	boltVersion        = 2
	pageHeaderSize     = 16 // id 8, flags 2, count 2, overflow 4
	boltElementSize    = 16
	boltBranchPageFlag = 0x01
	boltLeafPageFlag   = 0x02
	boltBucketFlag     = 0x01 // flag of a leaf element whose value is a bucket
	maxTreeDepth       = 32
)

// boltBuckets are the buckets of raft-boltdb, in bbolt's order.
var boltBuckets = []string{"conf", "logs"}

type boltPageChecker struct {
	file      []byte
	pageSize  uint64 // size of a page
	pageCount uint64 // number of pages in use
	seenPages map[uint64]bool
}

var littleEndian = binary.LittleEndian

// readBoltMeta returns the newer of the two meta pages. Both must be valid. When one is not, bbolt
// would use the other one, and would lose the last commit. That commit may have been a vote, or
// entries that were acknowledged. A crash does not leave an invalid meta page, because bbolt's data
// in it fits in one sector.
func readBoltMeta(file []byte) (*boltPageChecker, uint64, error) {
	size := uint64(os.Getpagesize())
	first := metaPageAt(file, 0)
	if first != nil {
		size = uint64(littleEndian.Uint32(first[8:]))
	}
	second := metaPageAt(file, size)
	if first == nil && second == nil {
		return nil, 0, errors.New("neither of the two bbolt meta pages is valid in the Raft log file")
	}
	if first == nil || second == nil {
		return nil, 0, errors.New("one of the two bbolt meta pages is damaged: the last write may be missing")
	}
	if size < 512 || size > 1<<16 {
		return nil, 0, fmt.Errorf("invalid bbolt page size %d in the Raft log file", size)
	}
	newer := first
	if littleEndian.Uint64(second[48:]) > littleEndian.Uint64(first[48:]) {
		newer = second
	}
	return &boltPageChecker{
		file:      file,
		pageSize:  size,
		pageCount: littleEndian.Uint64(newer[40:]),
		seenPages: map[uint64]bool{},
	}, littleEndian.Uint64(newer[16:]), nil
}

// metaPageAt returns the meta page at an offset, or nil when it is not valid.
func metaPageAt(file []byte, offset uint64) []byte {
	if offset+pageHeaderSize+64 > uint64(len(file)) {
		return nil
	}
	m := file[offset+pageHeaderSize:]
	sum := fnv.New64a()
	sum.Write(m[:56])
	if littleEndian.Uint32(m) != boltMagic || littleEndian.Uint32(m[4:]) != boltVersion ||
		littleEndian.Uint64(m[56:]) != sum.Sum64() {
		return nil
	}
	return m
}

// checkTree checks the page id and all pages below it. All keys must be in [low, high).
func (p *boltPageChecker) checkTree(pageID uint64, lowKey, highKey []byte, nesting, depth int) error {
	if depth > maxTreeDepth {
		return errors.New("the bbolt pages form a loop in the Raft log file")
	}
	page, err := p.readPage(pageID)
	if err != nil {
		return err
	}
	count := int(littleEndian.Uint16(page[10:]))
	leaf := littleEndian.Uint16(page[8:]) == boltLeafPageFlag
	keys, values, err := parsePageElements(page, count, leaf)
	if err != nil {
		return fmt.Errorf("bbolt page %d of the Raft log file is corrupt: %w", pageID, err)
	}
	for i := range count {
		if i > 0 && bytes.Compare(keys[i-1], keys[i]) >= 0 || bytes.Compare(keys[i], lowKey) < 0 ||
			highKey != nil && bytes.Compare(keys[i], highKey) >= 0 {
			return fmt.Errorf("bbolt page %d of the Raft log file: its keys are out of order", pageID)
		}
	}
	if leaf && nesting == 0 && depth == 0 && count > 0 &&
		!slices.EqualFunc(keys, boltBuckets, func(k []byte, name string) bool { return string(k) == name }) {
		// Without this error, the library would create new buckets, and begin again with an empty
		// log.
		return errors.New("the file has bbolt buckets that do not belong to a Raft log")
	}
	for i := range count {
		switch {
		case !leaf:
			next := highKey
			if i+1 < count {
				next = keys[i+1]
			}
			err = p.checkTree(littleEndian.Uint64(values[i]), keys[i], next, nesting, depth+1)
		case littleEndian.Uint32(page[pageHeaderSize+i*boltElementSize:])&boltBucketFlag != 0:
			if nesting > 0 { // a damaged page number names an earlier copy of the root page
				return fmt.Errorf("bbolt page %d of the Raft log file: a bucket is inside another one", pageID)
			}
			if len(values[i]) < 16 {
				return fmt.Errorf("bbolt page %d of the Raft log file: a bucket is truncated", pageID)
			}
			if root := littleEndian.Uint64(values[i]); root != 0 {
				err = p.checkTree(root, nil, nil, nesting+1, 0)
			} else {
				err = checkInlineBucket(keys[i], values[i][16:])
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readPage returns the page id with its overflow pages. It returns an error when another page has
// referred to one of them already.
func (p *boltPageChecker) readPage(pageID uint64) ([]byte, error) {
	if pageID < 2 || pageID >= p.pageCount || (pageID+1)*p.pageSize > uint64(len(p.file)) {
		return nil, fmt.Errorf("bbolt page %d is out of bounds of the Raft log file", pageID)
	}
	page := p.file[pageID*p.pageSize:]
	overflow := uint64(littleEndian.Uint32(page[12:]))
	flags := littleEndian.Uint16(page[8:])
	switch {
	case littleEndian.Uint64(page) != pageID || flags != boltLeafPageFlag && flags != boltBranchPageFlag:
		return nil, fmt.Errorf("bbolt page %d of the Raft log file has an invalid header", pageID)
	case pageID+overflow >= p.pageCount || (pageID+overflow+1)*p.pageSize > uint64(len(p.file)):
		return nil, fmt.Errorf("bbolt page %d is out of bounds of the Raft log file", pageID)
	case flags == boltBranchPageFlag && littleEndian.Uint16(page[10:]) == 0:
		return nil, fmt.Errorf("bbolt branch page %d of the Raft log file has no children", pageID)
	case littleEndian.Uint16(page[10:]) == 0 && !isAllZero(page[pageHeaderSize:(overflow+1)*p.pageSize]):
		return nil, fmt.Errorf("bbolt page %d of the Raft log file has lost its elements", pageID)
	}
	for i := range overflow + 1 {
		if p.seenPages[pageID+i] {
			return nil, fmt.Errorf("bbolt page %d is referred to twice in the Raft log file", pageID+i)
		}
		p.seenPages[pageID+i] = true
	}
	return page[:(overflow+1)*p.pageSize], nil
}

// parsePageElements returns the keys and values of a leaf, or the keys and page ids of a branch. bbolt
// writes them in order and without gaps, directly after the table of elements. So a gap shows that
// the count is too small.
func parsePageElements(page []byte, count int, leaf bool) (keys, values [][]byte, err error) {
	keys, values = make([][]byte, count), make([][]byte, count)
	next := uint64(pageHeaderSize + count*boltElementSize)
	for i := range count {
		var at uint64
		if keys[i], values[i], at, err = parsePageElement(page, i, leaf); err != nil {
			return nil, nil, err
		}
		if at != next {
			return nil, nil, errors.New("the bbolt page has a gap between its key/value elements")
		}
		if next += uint64(len(keys[i])); leaf {
			next += uint64(len(values[i]))
		}
	}
	return keys, values, nil
}

func isAllZero(b []byte) bool { return !slices.ContainsFunc(b, func(c byte) bool { return c != 0 }) }

// parsePageElement returns an element, and the position of its key in the page.
func parsePageElement(page []byte, i int, leaf bool) (key, value []byte, start uint64, err error) {
	at := uint64(pageHeaderSize + i*boltElementSize)
	if at+boltElementSize > uint64(len(page)) {
		return nil, nil, 0, errors.New("the bbolt page declares more key/value elements than fit into it")
	}
	e := page[at:]
	position, keySize, valueSize := uint64(littleEndian.Uint32(e)), uint64(littleEndian.Uint32(e[4:])), uint64(0)
	if leaf { // fields of a leaf element: flags, position, key size, value size
		position, keySize, valueSize = uint64(littleEndian.Uint32(e[4:])), uint64(littleEndian.Uint32(e[8:])),
			uint64(littleEndian.Uint32(e[12:]))
	}
	if at+position+keySize+valueSize > uint64(len(page)) {
		return nil, nil, 0, errors.New("a stored entry is longer than the page that holds it")
	}
	if keySize == 0 {
		return nil, nil, 0, errors.New("a stored entry has an empty lookup key")
	}
	key = e[position : position+keySize]
	if !leaf {
		return key, e[8:16], at + position, nil
	}
	return key, e[position+keySize : position+keySize+valueSize], at + position, nil
}

// checkInlineBucket checks a bucket that lies inside a value of its parent, because it is small. The value
// must have no further bytes. The bucket of term and vote is always inline.
func checkInlineBucket(name, page []byte) error {
	if len(page) < pageHeaderSize || littleEndian.Uint16(page[8:]) != boltLeafPageFlag {
		return errors.New("an inline bbolt bucket has an invalid header in the Raft log file")
	}
	count := int(littleEndian.Uint16(page[10:]))
	keys, values, err := parsePageElements(page, count, true)
	if err != nil {
		return fmt.Errorf("invalid inline bbolt bucket in the Raft log file: %w", err)
	}
	size := pageHeaderSize + count*boltElementSize
	for i, key := range keys {
		size += len(key) + len(values[i])
		if string(name) == boltBuckets[0] &&
			!slices.ContainsFunc(stableKeys, func(known []byte) bool { return bytes.Equal(known, key) }) {
			// Without this error, the missing record would be taken for a new peer's.
			return errors.New("the bbolt bucket for the Raft term and vote has unknown keys")
		}
	}
	if size != len(page) {
		return fmt.Errorf("an inline bbolt bucket has %d bytes, but its elements need %d", len(page), size)
	}
	return nil
}
