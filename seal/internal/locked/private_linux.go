package locked

import "golang.org/x/sys/unix"

// excludeFromFork keeps pages out of forked processes. A Go program forks only to start another program at
// once, but a library in C could fork for longer.
func excludeFromFork(pages []byte) {
	_ = unix.Madvise(pages, unix.MADV_DONTFORK) // fails only if the kernel does not support it
}
