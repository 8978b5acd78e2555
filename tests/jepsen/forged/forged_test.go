package forged

import (
	"errors"
	"testing"
)

// With the library's handler, a frozen leader forges entries, and the suite notices it. With the
// product's handler, it forges none. The first case happens in most tries, so it is practically
// certain within forty.
func TestSlowFrozenLeader(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		handler HeartbeatHandler
		tries   int
		forges  bool
	}{{LibraryHandler, 40, true}, {ProductHandler, 3, false}} {
		t.Run(string(tc.handler), func(t *testing.T) {
			t.Parallel()
			for try := 0; try < tc.tries; {
				violations, err := Try(t.Context(), Frozen, tc.handler)
				switch {
				case errors.Is(err, ErrInconclusive): // on a busy machine, another node was elected
					t.Log(err)
					continue
				case err != nil:
					t.Fatal(err)
				case len(violations) > 0 && tc.forges:
					return
				case len(violations) > 0:
					t.Fatal(violations)
				}
				try++
			}
			if tc.forges {
				t.Errorf("%d tries found nothing: the reproducer cannot fail", tc.tries)
			}
		})
	}
}
