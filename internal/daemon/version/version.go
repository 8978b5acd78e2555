// Package version has the name of the release that a program was built from.
package version

// Release is set when a program is linked, by the Makefile and by tools/release.
var Release = "dev"
