package store_test

import (
	"bytes"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

func TestNamedKeys(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{Peers: 1})
	c.Bootstrap()
	root, app := c.Client(nodetest.RolePath("superuser")), c.Client("/app")
	must(root.PutPolicy(ctx, allowPrefix("a", "spiffe://example.org/app", "spike/system/transit/a", "execute", "list")))
	message := types.TransitRequest{Key: "a", Plaintext: []byte("hush"), Context: []byte("row 1")}
	wantCode(t, errOf(app.TransitEncrypt(ctx, message)), secret.CodeNotFound)
	wantCode(t, errOf(app.CreateTransitKey(ctx, "a")), secret.CodeDenied)
	wantCode(t, errOf(root.CreateTransitKey(ctx, "a/b")), secret.CodeInvalid)
	must(root.CreateTransitKey(ctx, "a"))
	must(root.CreateTransitKey(ctx, "b"))
	if keys := must(app.ListTransitKeys(ctx)); len(keys) != 1 {
		t.Errorf("%+v", keys)
	}
	wantCode(t, errOf(app.TransitEncrypt(ctx, types.TransitRequest{Key: "b"})), secret.CodeDenied)
	wantCode(t, errOf(c.Client(nodetest.RolePath("operator")).TransitEncrypt(ctx, message)), secret.CodeDenied)

	first := types.TransitRequest{Key: "a", Context: message.Context}
	first.Ciphertext = must(app.TransitEncrypt(ctx, message)).Ciphertext
	wantPlaintext := func(request types.TransitRequest) {
		t.Helper()
		if got, err := app.TransitDecrypt(ctx, request); err != nil || !bytes.Equal(got.Plaintext, message.Plaintext) {
			t.Errorf("%q, %v", got.Plaintext, err)
		}
	}
	wantPlaintext(first)
	must(root.RotateTransitKey(ctx, "a"))
	for _, wrong := range []types.TransitRequest{
		{Key: "b", Ciphertext: first.Ciphertext, Context: first.Context},
		{Key: "a", Ciphertext: first.Ciphertext},
		{Key: "a", Ciphertext: first.Ciphertext, AssociatedData: first.Context},
		{Key: "a", Ciphertext: strings.Replace(first.Ciphertext, ":v1:", ":v2:", 1), Context: first.Context},
		{Key: "a", Ciphertext: first.Ciphertext[:len(first.Ciphertext)-4], Context: first.Context},
	} {
		wantCode(t, errOf(root.TransitDecrypt(ctx, wrong)), secret.CodeDecryptFailed)
	}

	rewrapped := must(app.TransitRewrap(ctx, first))
	if rewrapped.KeyVersion != 2 || rewrapped.Plaintext != nil {
		t.Errorf("%+v", rewrapped)
	}
	second := types.TransitRequest{Key: "a", Ciphertext: rewrapped.Ciphertext, Context: first.Context}
	must(root.ConfigureTransitKey(ctx, types.TransitKeyConfigureRequest{Name: "a", MinDecryptionVersion: 2}))
	wantCode(t, errOf(app.TransitDecrypt(ctx, first)), secret.CodeInvalid)

	// Neither a rotation of the cluster's keys nor a deletion costs a ciphertext.
	nodetest.RotateKeys(t, root, "cipher", "data")
	must(root.DeleteTransitKey(ctx, "a"))
	wantCode(t, errOf(app.TransitDecrypt(ctx, second)), secret.CodeNotFound)
	must(root.CreateTransitKey(ctx, "a"))
	wantPlaintext(first)
	wantPlaintext(second)

	dataKey := must(app.TransitDataKey(ctx, types.TransitRequest{Key: "a", Bits: 128}))
	opened := must(app.TransitDecrypt(ctx, types.TransitRequest{Key: "a", Ciphertext: dataKey.Ciphertext}))
	if len(dataKey.Plaintext) != 16 || !bytes.Equal(opened.Plaintext, dataKey.Plaintext) {
		t.Error("the data key differs from its ciphertext")
	}
}
