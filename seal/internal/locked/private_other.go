//go:build !linux

package locked

func excludeFromFork([]byte) {}
