package client_test

import (
	"bytes"
	"testing"

	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

func TestWrappedKeyOpensOnlyForReadersOfItsPath(t *testing.T) {
	t.Parallel()
	cluster := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	operator, key := cluster.Client(nodetest.RolePath("superuser")), []byte("a key")
	wrapped, err := operator.WrapKey(t.Context(), "app/key", key)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := operator.UnwrapKey(t.Context(), "app/key", wrapped); err != nil || !bytes.Equal(got, key) {
		t.Errorf("%q, %v", got, err)
	}
	if _, err := operator.UnwrapKey(t.Context(), "app/other", wrapped); secret.CodeOf(err) != secret.CodeDecryptFailed {
		t.Errorf("another path: %v", err)
	}
	stranger := cluster.Client("/web")
	if _, err := stranger.UnwrapKey(t.Context(), "app/key", wrapped); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("a stranger unwraps: %v", err)
	}
	if _, err := stranger.WrapKey(t.Context(), "app/key", key); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("a stranger wraps: %v", err)
	}
}
