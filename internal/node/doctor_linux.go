package node

import "golang.org/x/sys/unix"

// clockSyncStatus reports whether the system synchronizes its clock with others.
func clockSyncStatus() (synchronized, known bool) {
	const unsynchronized = 0x40 // STA_UNSYNC
	var clock unix.Timex
	_, err := unix.Adjtimex(&clock)
	return clock.Status&unsynchronized == 0, err == nil
}
