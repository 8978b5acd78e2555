package node

import "golang.org/x/sys/unix"

// clockState reports whether the system synchronises its clock with others.
func clockState() (synchronised, known bool) {
	const unsynchronised = 0x40 // STA_UNSYNC
	var clock unix.Timex
	_, err := unix.Adjtimex(&clock)
	return clock.Status&unsynchronised == 0, err == nil
}
