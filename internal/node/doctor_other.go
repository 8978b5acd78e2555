//go:build !linux

package node

// clockSyncStatus reports nothing: this system does not say whether its clock is synchronized.
func clockSyncStatus() (synchronised, known bool) { return false, false }
