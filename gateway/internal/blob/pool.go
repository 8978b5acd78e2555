package blob

import (
	"context"
	"math"

	"golang.org/x/sync/semaphore"

	"github.com/spike-ha/spike-ha/gateway/internal/spool"
)

// repairMemory is the number of bytes for blobs that are being repaired. It is more than two of the largest blobs.
const repairMemory = 2*SegmentSize + 1<<20

// buffers keeps the memory of clients, of the backup and of repairs apart, so that none can stop another.
type buffers struct {
	uploads *spool.Pool
	backups *spool.Pool // has no limit, because the backup writes few segments at a time
	repairs *semaphore.Weighted
}

func newBuffers(uploads *spool.Pool) buffers {
	return buffers{
		uploads, spool.NewPool(spool.Config{MemoryBytes: math.MaxInt64}), semaphore.NewWeighted(repairMemory),
	}
}

// forWrite returns an empty buffer for one segment. The caller must close it.
func (b buffers) forWrite(to WriteTarget) *spool.Buffer {
	if to.Folder == ObjectsFolder {
		return b.uploads.NewBuffer(to.Tenant)
	}
	return b.backups.NewBuffer("")
}

// forRepair waits for a buffer of size bytes. It also returns a function that gives the buffer back.
func (b buffers) forRepair(ctx context.Context, size int) (buffer []byte, release func(), err error) {
	if err := b.repairs.Acquire(ctx, int64(size)); err != nil {
		return nil, nil, err
	}
	return make([]byte, size), func() { b.repairs.Release(int64(size)) }, nil
}
