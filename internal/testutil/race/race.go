//go:build race

// Package race tells tests whether they were built with the race detector. Tests that run programs
// use it to build them in the same way, so that each package is compiled only once.
package race

// Enabled reports whether the race detector is on. BuildFlag is the flag of go build that builds
// other programs in the same way.
const (
	Enabled   = true
	BuildFlag = "-race=true"
)
