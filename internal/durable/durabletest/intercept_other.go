//go:build !linux

package durabletest

import "testing"

func interceptFsync(t *testing.T, _ func() error, _ func(file string) (fails bool)) error {
	t.Skip("NOT TESTED: only Linux reports the calls of fsync")
	return nil
}
