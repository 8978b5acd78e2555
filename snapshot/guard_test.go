package snapshot_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/snapshot"
)

func TestGuardStopsEveryChange(t *testing.T) {
	t.Parallel()
	dir, err := snapshot.NewDirectoryBucket(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	var refusal error
	ctx, b := t.Context(), snapshot.WithWriteGuard(dir, func() error { return refusal })
	if err := b.Create(ctx, "a", 1, strings.NewReader("x")); err != nil {
		t.Fatal(err)
	}
	refusal = errors.New("read only")
	for what, err := range map[string]error{
		"create": b.Create(ctx, "b", 1, strings.NewReader("x")),
		"delete": b.Delete(ctx, "a"),
		"probe":  snapshot.New(b, "", "").CheckClaimSupport(ctx),
	} {
		if !errors.Is(err, refusal) {
			t.Errorf("%s: %v", what, err)
		}
	}
	names := ""
	for o, err := range b.List(ctx, "", "") {
		if err != nil {
			t.Fatal(err)
		}
		names += o.Name
	}
	if names != "a" {
		t.Errorf("the bucket has %q", names)
	}
}
