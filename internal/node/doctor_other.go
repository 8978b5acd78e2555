//go:build !linux

package node

// clockState reports nothing: this system does not say whether its clock is synchronised.
func clockState() (synchronised, known bool) { return false, false }
