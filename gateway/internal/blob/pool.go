package blob

import (
	"context"
	"math"

	"golang.org/x/sync/semaphore"

	"github.com/spike-ha/spike-ha/gateway/internal/spool"
)

// repairMemoryBytes is the number of bytes for blobs that are being repaired. It is more than two of the largest blobs.
const repairMemoryBytes = 2*SegmentSize + 1<<20

// maxConcurrentSendsFromDisk is the number of segments that go from files to the stores at once. Hundreds of slow
// uploads can end together, and a store would refuse so many requests.
const maxConcurrentSendsFromDisk = 32

// bufferPools keeps the memory of clients, of the backup and of repairs apart, so that none can stop another.
type bufferPools struct {
	uploads             *spool.Pool
	backups             *spool.Pool // has no limit, because the backup writes few segments at a time
	repairMemoryLimiter *semaphore.Weighted
	diskSendSlots       *semaphore.Weighted
}

func newBufferPools(uploads *spool.Pool) bufferPools {
	return bufferPools{
		uploads:             uploads,
		backups:             spool.NewPool(spool.Config{MaxMemoryBytes: math.MaxInt64}),
		repairMemoryLimiter: semaphore.NewWeighted(repairMemoryBytes),
		diskSendSlots:       semaphore.NewWeighted(maxConcurrentSendsFromDisk),
	}
}

// forWrite returns an empty buffer for one segment. The caller must close it.
func (b bufferPools) forWrite(to WriteTarget) *spool.Buffer {
	if to.Folder == ObjectsFolder {
		return b.uploads.NewBuffer(to.Tenant)
	}
	return b.backups.NewBuffer("")
}

// acquireSendSlot waits until a complete segment may be sent. One in memory never waits. The caller must call done.
func (b bufferPools) acquireSendSlot(ctx context.Context, segment *spool.Buffer) (done func(), err error) {
	if !segment.IsOnDisk() {
		return func() {}, nil
	}
	return func() { b.diskSendSlots.Release(1) }, b.diskSendSlots.Acquire(ctx, 1)
}

// forRepair waits for a buffer of size bytes. It also returns a function that gives the buffer back.
func (b bufferPools) forRepair(ctx context.Context, size int) (buffer []byte, release func(), err error) {
	if err := b.repairMemoryLimiter.Acquire(ctx, int64(size)); err != nil {
		return nil, nil, err
	}
	return make([]byte, size), func() { b.repairMemoryLimiter.Release(int64(size)) }, nil
}
