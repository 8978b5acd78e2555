package audit

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// bytesBetweenSpaceChecks is the largest number of bytes that the log writes between two checks of the free space.
const bytesBetweenSpaceChecks = 256 << 10

// checkDiskSpace compares the free space with Config.MinFreeDiskBytes, and notes how much may be written.
func (l *Log) checkDiskSpace() (err error) {
	reserve, room := l.cfg.MinFreeDiskBytes(), int64(bytesBetweenSpaceChecks)
	// A file system that reports no sizes has no reserve. If it is broken, the write fails.
	var fs unix.Statfs_t
	if reserve > 0 && unix.Statfs(l.cfg.Dir, &fs) == nil && fs.Blocks > 0 {
		room = min(room, int64(fs.Bavail)*int64(fs.Bsize)-reserve)
	}
	if room <= 0 {
		err = fmt.Errorf("the audit log cannot be written: the last %d MiB of its disk are reserved for Raft; "+
			"free disk space, or move closed audit files elsewhere", reserve>>20)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.bytesUntilSpaceCheck, l.diskFullErr = room, err
	return err
}

// RetryWrites tests whether a log that refuses records accepts them again, and so updates Err. A peer that
// is not ready gets no request whose record would test that.
func (l *Log) RetryWrites() {
	l.mu.Lock()
	stalled, noRoom := l.writeErr != nil, l.diskFullErr != nil
	l.mu.Unlock()
	if stalled {
		_ = l.flush(false)
	}
	if noRoom {
		_ = l.checkDiskSpace()
	}
}
