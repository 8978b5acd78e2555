package spool

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"
)

func TestABufferReturnsWhatWasWritten(t *testing.T) {
	content, dir := make([]byte, 5*pageSize), t.TempDir()
	rand.Read(content)
	rapid.Check(t, func(t *rapid.T) {
		memory := rapid.Int64Range(0, 8*pageSize).Draw(t, "memory")
		pool := NewPool(Config{MaxMemoryBytes: memory, MaxDiskBytes: 1 << 20, Dir: dir})
		b, size := pool.NewBuffer("acme"), 0
		for _, short := range rapid.SliceOfN(rapid.IntRange(0, pageSize+99), 0, 4).Draw(t, "writes") {
			n := pageSize + 99 - short
			if _, err := b.Write(content[size:][:n]); err != nil {
				t.Fatal(err)
			}
			size += n
		}
		from := rapid.IntRange(0, size).Draw(t, "from")
		got, err := io.ReadAll(iotest.HalfReader(io.NewSectionReader(b.Reader(), int64(from), 1<<20)))
		if err != nil || !bytes.Equal(got, content[from:size]) {
			t.Fatalf("%d bytes instead of %d: %v", len(got), size-from, err)
		}
		if b.Close(); pool.memory.freeBytes != memory || pool.disk.freeBytes != 1<<20 {
			t.Fatal("a closed buffer still uses a budget")
		}
	})
}

func TestASlowBodyMovesToAFileOfCiphertext(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(Config{MaxMemoryBytes: 1 << 20, MaxDiskBytes: 1 << 20, Dir: dir})
		b := pool.NewBuffer("acme")
		defer b.Close()
		for range 2 {
			if _, err := b.Write(bytes.Repeat([]byte("a secret"), pageSize/4)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Minute)
		}
		if pool.memory.freeBytes != 1<<20 {
			t.Fatal("the body still uses memory")
		}
		if raw, err := io.ReadAll(b.file.file); err != nil || len(raw) != 4*pageSize ||
			bytes.Contains(raw, []byte("a secret")) {
			t.Errorf("the file has plaintext, or %d bytes: %v", len(raw), err)
		}
		if names, err := os.ReadDir(dir); err != nil || len(names) > 0 {
			t.Errorf("a crash would leave %v, %v", names, err)
		}
	})
}

func TestTenantsLeaveRoomToOthers(t *testing.T) {
	pool := NewPool(Config{MaxMemoryBytes: 16 << 20, MaxDiskBytes: 16 << 20, Dir: t.TempDir()})
	write := func(tenant string, size int) error {
		b := pool.NewBuffer(tenant)
		t.Cleanup(b.Close)
		_, err := b.Write(make([]byte, size))
		return err
	}
	for _, tenant := range []string{"first", "second", "third"} {
		accepted := 0
		err := write(tenant, 2*pageSize)
		for ; err == nil; accepted++ {
			err = write(tenant, 2*pageSize)
		}
		if !errors.Is(err, ErrFull) || accepted == 0 {
			t.Errorf("the %s tenant got %d buffers, then %v", tenant, accepted, err)
		}
		if err := write(tenant, pageSize); err != nil {
			t.Errorf("a small body of the %s tenant: %v", tenant, err)
		}
	}
}
