// Package spool holds the bytes of request bodies until they are complete.
//
// A body begins in memory. It moves to a temporary file if it arrives slowly, or if memory is short. The package
// assumes that a client can announce any size, and stop sending at any time. It guarantees:
//
//   - A body uses the budgets only for the bytes that have arrived.
//   - No body waits for another one, so half-read bodies cannot cause a deadlock.
//   - One tenant cannot use up a budget.
//   - A file has no name, and only ciphertext. Its key never leaves the process.
package spool

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

const (
	// pageSize is the unit in which a buffer takes memory. Its first page does not count, so that a small body is
	// never refused.
	pageSize = 64 << 10
	// maxTimeInMemory is the age after which a buffer that still grows moves to a file.
	maxTimeInMemory = 2 * time.Second
)

// ErrFull means that a tenant has used up its share of memory and of the disk.
var ErrFull = errors.New("the tenant's uploads have used up its share of the gateway's memory and disk; retry later")

type page = [pageSize]byte

var freePages = sync.Pool{New: func() any { return new(page) }}

// Config has the limits of a Pool.
type Config struct {
	MaxMemoryBytes int64
	MaxDiskBytes   int64
	Dir            string // directory for the files; if empty, all bodies stay in memory
}

// Pool has the budgets for buffers. It is safe for concurrent use.
type Pool struct {
	memory, disk *Budget
	dir          string
}

// NewPool returns a pool with these limits.
func NewPool(c Config) *Pool {
	return &Pool{memory: NewBudget(c.MaxMemoryBytes), disk: NewBudget(c.MaxDiskBytes), dir: c.Dir}
}

// Buffer holds one body. After the last Write, any number of goroutines may read it.
type Buffer struct {
	pool              *Pool
	tenant            string
	createdAt         time.Time
	size              int64
	pages             []*page        // the content, unless it is in file
	file              *encryptedFile // nil while the content is in memory
	acquiredDiskBytes int64          // bytes that were acquired from the disk's budget
}

// NewBuffer returns an empty buffer that uses the shares of a tenant. The caller must close it.
func (p *Pool) NewBuffer(tenant string) *Buffer {
	return &Buffer{pool: p, tenant: tenant, createdAt: time.Now()}
}

// Write appends data. After an error the caller can only close the buffer. Errors: ErrFull, and those of the disk.
func (b *Buffer) Write(data []byte) (written int, err error) {
	for written < len(data) && b.file == nil {
		if b.size == int64(len(b.pages))*pageSize && !b.tryAddPage() {
			if err := b.moveToFile(); err != nil {
				return written, err
			}
			break
		}
		n := copy(b.pages[len(b.pages)-1][b.size%pageSize:], data[written:])
		written, b.size = written+n, b.size+int64(n)
	}
	if rest := data[written:]; len(rest) > 0 {
		if err := b.acquireDiskBudget(int64(len(rest))); err != nil {
			return written, err
		}
		if err := b.file.writeAt(rest, b.size); err != nil {
			return written, err
		}
		b.size += int64(len(rest))
	}
	return len(data), nil
}

func (b *Buffer) tryAddPage() bool {
	isSlow := b.pool.dir != "" && time.Since(b.createdAt) > maxTimeInMemory
	if len(b.pages) > 0 && (isSlow || !b.pool.memory.TryAcquire(b.tenant, pageSize)) {
		return false
	}
	b.pages = append(b.pages, freePages.Get().(*page))
	return true
}

func (b *Buffer) acquireDiskBudget(size int64) error {
	if b.pool.dir == "" || !b.pool.disk.TryAcquire(b.tenant, size) {
		return ErrFull
	}
	b.acquiredDiskBytes += size
	return nil
}

// moveToFile replaces the pages, which are all full, by a file.
func (b *Buffer) moveToFile() (err error) {
	if err := b.acquireDiskBudget(b.size); err != nil {
		return err
	}
	if b.file, err = createEncryptedFile(b.pool.dir); err != nil {
		return err
	}
	for i, p := range b.pages {
		if err := b.file.writeAt(p[:], int64(i)*pageSize); err != nil {
			return err
		}
	}
	b.releasePages()
	return nil
}

func (b *Buffer) releasePages() {
	for _, p := range b.pages {
		freePages.Put(p)
	}
	b.pool.memory.Release(b.tenant, int64(max(len(b.pages)-1, 0))*pageSize)
	b.pages = nil
}

// Reader returns a reader of the content. It is valid until Close.
func (b *Buffer) Reader() *io.SectionReader {
	if b.file != nil {
		return io.NewSectionReader(b.file, 0, b.size)
	}
	return io.NewSectionReader(pageReader(b.pages), 0, b.size)
}

// IsOnDisk reports whether the content has moved to a file.
func (b *Buffer) IsOnDisk() bool { return b.file != nil }

// Close frees the memory and the file.
func (b *Buffer) Close() {
	b.releasePages()
	if b.file != nil {
		_ = b.file.file.Close() // its content is no longer needed
	}
	b.pool.disk.Release(b.tenant, b.acquiredDiskBytes)
	b.file, b.acquiredDiskBytes, b.size = nil, 0, 0
}

// pageReader reads pages as one sequence. Its caller stays within them.
type pageReader []*page

func (pages pageReader) ReadAt(p []byte, offset int64) (n int, err error) {
	for n < len(p) {
		at := offset + int64(n)
		n += copy(p[n:], pages[at/pageSize][at%pageSize:])
	}
	return n, nil
}

// encryptedFile is a file without a name, under a random key in AES-CTR. Each byte is written only once.
type encryptedFile struct {
	file        *os.File
	blockCipher cipher.Block
}

func createEncryptedFile(dir string) (*encryptedFile, error) {
	key := make([]byte, 32)
	rand.Read(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(dir, "spool-")
	if err != nil {
		return nil, fmt.Errorf("creating a temporary file for an upload: %w", err)
	}
	if err := os.Remove(file.Name()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &encryptedFile{file, block}, nil
}

// keyStreamAt returns the key stream from an offset in the file.
func (f *encryptedFile) keyStreamAt(offset int64) cipher.Stream {
	var counter, skipped [aes.BlockSize]byte
	binary.BigEndian.PutUint64(counter[8:], uint64(offset/aes.BlockSize))
	stream := cipher.NewCTR(f.blockCipher, counter[:])
	stream.XORKeyStream(skipped[:], skipped[:offset%aes.BlockSize])
	return stream
}

func (f *encryptedFile) writeAt(data []byte, offset int64) error {
	scratch, stream := freePages.Get().(*page), f.keyStreamAt(offset)
	defer freePages.Put(scratch)
	for len(data) > 0 {
		n := min(len(data), pageSize)
		stream.XORKeyStream(scratch[:], data[:n])
		if _, err := f.file.WriteAt(scratch[:n], offset); err != nil {
			return fmt.Errorf("writing the temporary file of an upload: %w", err)
		}
		data, offset = data[n:], offset+int64(n)
	}
	return nil
}

func (f *encryptedFile) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.file.ReadAt(p, offset)
	f.keyStreamAt(offset).XORKeyStream(p, p[:n])
	return n, err
}
