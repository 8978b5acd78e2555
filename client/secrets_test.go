package client_test

import (
	"context"
	"crypto/tls"
	"testing"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// The client refuses text that JSON would change, before it sends anything.
func TestPutRejectsInvalidUTF8(t *testing.T) {
	t.Parallel()
	c, err := client.New(client.Config{Addresses: []string{"127.0.0.1:1"}, TLS: &tls.Config{}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Put(context.Background(), "a", map[string]string{"k": "\xff"},
		nil); secret.CodeOf(err) != secret.CodeInvalid {
		t.Fatal(err)
	}
}
