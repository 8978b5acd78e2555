// Package interop supports the tests that need programs other than Go. Their names begin with
// TestInterop, and "make test-interop" runs them.
package interop

import (
	"os/exec"
	"testing"
)

// Require fails the test unless all programs are in PATH. It does not skip, so that a missing program
// cannot hide a defect.
func Require(t testing.TB, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			t.Fatalf("this test needs the program %s, which is not in PATH; run tools/install-interop", program)
		}
	}
}
