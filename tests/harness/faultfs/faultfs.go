// Package faultfs is a file system with faults for the data directory of a process. Its disk can be
// full, read-only, slow or hanging. An fsync can fail, and the power can fail.
//
// It stores its files in a directory, through FUSE. It also records the data that a disk would have
// after a power loss: see disk. Mounting needs root and Linux.
package faultfs

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// Fault describes the faults of a disk. The zero value is a disk that works.
type Fault struct {
	Dir      string // directory with the faults; all if empty
	Full     bool   // changes that need space fail with ENOSPC; overwrites work
	ReadOnly bool   // all changes fail with EROFS
	// FailSync makes fsync fail with EIO. The undurable data is then lost. As in Linux, a second
	// fsync does not report this.
	FailSync   bool
	Stall      bool          // all operations wait until the next change of the fault
	Slow       time.Duration // additional time for each fsync; each write takes a tenth of it longer
	poweredOff bool          // the power has failed
}

func (f Fault) String() string {
	var what []string
	for word, is := range map[string]bool{
		"full":                       f.Full,
		"read-only":                  f.ReadOnly,
		"no fsync":                   f.FailSync,
		"hangs":                      f.Stall,
		"no power":                   f.poweredOff,
		"slow by " + f.Slow.String(): f.Slow > 0,
	} {
		if is {
			what = append(what, word)
		}
	}
	slices.Sort(what)
	return strings.TrimSpace(f.Dir + " disk " + strings.Join(what, ", "))
}

// opKind is the type of an operation.
type opKind int

const (
	opRead     opKind = iota
	opModify          // changes something, but needs no space
	opAllocate        // needs space
	opSync
)

// FS is a mounted file system. It is safe for concurrent use.
type FS struct {
	mountPoint  string // mount point
	dir         string // directory with the stored files
	server      *fuse.Server
	disk        *disk
	mu          sync.Mutex // guards the next fields
	fault       Fault
	changed     chan struct{} // closed when the fault changes
	affectedOps uint64        // operations that failed, waited or were slowed down
}

// ErrNeedsRoot means that this user may not mount file systems.
var ErrNeedsRoot = errors.New("mounting a file system that fails on purpose needs root, and /dev/fuse")

// Mount mounts a file system on the empty directory place. Its files are below the directory dir.
// Mount creates both directories if necessary.
func Mount(place, dir string) (*FS, error) {
	if os.Geteuid() != 0 {
		return nil, ErrNeedsRoot
	}
	unmountOrphans()
	if err := errors.Join(os.MkdirAll(place, 0o700), os.MkdirAll(dir, 0o700)); err != nil {
		return nil, err
	}
	f := &FS{mountPoint: place, dir: dir, changed: make(chan struct{})}
	var err error
	if f.disk, err = newDisk(dir); err != nil {
		return nil, err
	}
	if err := f.mount(); err != nil {
		return nil, err
	}
	return f, nil
}

func (f *FS) mount() error {
	under, err := fs.NewLoopbackRoot(f.disk.live)
	if err != nil {
		return err
	}
	root := &node{under.(*fs.LoopbackNode), f}
	syscall.ForkLock.RLock() // so that no child process starts now
	defer syscall.ForkLock.RUnlock()
	defer setFUSECloseOnExec()
	f.server, err = fs.Mount(f.mountPoint, root, &fs.Options{
		MountOptions: fuse.MountOptions{
			DirectMountStrict: true,
			FsName:            fmt.Sprintf(fsNameFormat, os.Getpid()),
			Name:              "faultfs",
			DisableXAttrs:     true,
		},
	})
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNeedsRoot, err)
	}
	return nil
}

// SetFault starts a fault, and ends the previous one.
func (f *FS) SetFault(fault Fault) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fault = fault
	close(f.changed)
	f.changed = make(chan struct{})
}

// AffectedOps returns the number of operations that have failed, waited or were slowed down.
func (f *FS) AffectedOps() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.affectedOps
}

// LosePower removes all data that was not durable. If random is set, some of it remains, as if the
// disk had already written it. No process may have a file open, so the caller kills them first.
func (f *FS) LosePower(random *rand.Rand) error {
	f.SetFault(Fault{poweredOff: true})
	if err := f.unmount(); err != nil {
		return err
	}
	if err := f.disk.losePower(random); err != nil {
		return err
	}
	f.SetFault(Fault{})
	return f.mount()
}

// Close ends every fault and unmounts the file system, even if files are open.
func (f *FS) Close() error {
	f.SetFault(Fault{poweredOff: true})
	return f.unmount()
}

func (f *FS) unmount() error {
	if err := unix.Unmount(f.mountPoint, mntDetach); err != nil {
		return fmt.Errorf("unmount %s: %w", f.mountPoint, err)
	}
	f.server.Wait()
	return nil
}

// mntDetach is MNT_DETACH of umount2(2), which also unmounts file systems in use.
const mntDetach = 2

// unmountOrphans unmounts file systems of killed processes. Without a process behind them, every access
// would wait forever, even a stat.
func unmountOrphans() {
	mounts, _ := os.ReadFile("/proc/self/mounts")
	// Fields: device, mount point, type …; see proc(5).
	for line := range strings.Lines(string(mounts)) {
		f := strings.Fields(line)
		var pid int
		if len(f) < 3 || f[2] != "fuse.faultfs" {
			continue
		}
		if _, err := fmt.Sscanf(f[0], fsNameFormat, &pid); err != nil {
			continue
		}
		// The process runs; a zombie has no such link.
		if _, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid)); err == nil {
			continue
		}
		const force = 1 // MNT_FORCE: ends waiting requests
		_ = unix.Unmount(f[1], force|mntDetach)
	}
}

// fsNameFormat is the name of a mounted file system. It contains the process id of its server.
const fsNameFormat = "faultfs-%d"

// setFUSECloseOnExec keeps children from inheriting the FUSE connections to the kernel. Otherwise a child
// could wait for an answer on a connection that it keeps open itself, and could not be killed.
func setFUSECloseOnExec() {
	fds, _ := os.ReadDir("/proc/self/fd")
	for _, e := range fds {
		if to, _ := os.Readlink("/proc/self/fd/" + e.Name()); to == "/dev/fuse" {
			if fd, err := strconv.Atoi(e.Name()); err == nil {
				syscall.CloseOnExec(fd)
			}
		}
	}
}

// injectFault waits while the disk hangs. Then it returns the error for an operation on name, or 0.
func (f *FS) injectFault(what opKind, name string) syscall.Errno {
	slowed := false
	for {
		f.mu.Lock()
		fault, changed := f.fault, f.changed
		if fault.Dir != "" && !strings.Contains("/"+name+"/", "/"+fault.Dir+"/") {
			fault = Fault{}
		}
		slow := !slowed && fault.Slow > 0 && what != opRead
		if what != opSync {
			fault.Slow /= 10
		}
		errno := fault.errnoFor(what)
		if fault.Stall || slow || errno != 0 {
			f.affectedOps++
		}
		f.mu.Unlock()
		switch {
		case fault.Stall:
			<-changed
			continue
		case slow:
			slowed = true
			select {
			case <-time.After(fault.Slow):
			case <-changed:
			}
			continue
		}
		return errno
	}
}

func (f Fault) errnoFor(what opKind) syscall.Errno {
	switch {
	case f.poweredOff, f.FailSync && what == opSync:
		return syscall.EIO
	case f.ReadOnly && what != opRead:
		return syscall.EROFS
	case f.Full && what == opAllocate:
		return syscall.ENOSPC
	}
	return 0
}

// isFull reports whether there is no space below name. It does not count this as a failure.
func (f *FS) isFull(name string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fault.Full && (f.fault.Dir == "" || path.Base(name) == f.fault.Dir)
}

// backingPath returns the path of the stored file with this name.
func (f *FS) backingPath(name string) string { return filepath.Join(f.disk.live, name) }
