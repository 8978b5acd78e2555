package node_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Reads of level index: a client reads its own writes through every peer. It can still read
// from a peer without a quorum. That peer never claims that a secret is missing.
func TestSlowIndexReads(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	on := true
	if _, err := su.PutSettings(ctx, types.SettingsRequest{IndexReads: &on}); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		cl, err := client.New(client.Config{
			Addresses:  []string{c.Address(i), c.Address((i + 1) % 3)},
			IndexReads: true,
			TLS:        c.IdentitySource(nodetest.RolePath("superuser")).ClientTLSConfig(nodetest.AllowAnyID),
			Timeout:    nodetest.Timeout,
		})
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()
		for k := range 20 {
			value := fmt.Sprint(i, ".", k)
			if _, err := cl.Put(ctx, "level/a", map[string]string{"v": value}, nil); err != nil {
				t.Fatal(err)
			}
			if got, _, err := cl.Get(ctx, "level/a", 0); err != nil || got["v"] != value {
				t.Fatal(got, err, value)
			}
		}
	}

	left := c.WaitLeader()
	alone, err := client.New(client.Config{
		Addresses:  []string{c.Address(left)},
		IndexReads: true,
		TLS:        c.IdentitySource(nodetest.RolePath("superuser")).ClientTLSConfig(nodetest.AllowAnyID),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer alone.Close()
	linearizable := c.Client(nodetest.RolePath("superuser"), left)
	if _, _, err := alone.Get(ctx, "level/a", 0); err != nil { // gets a token while there is a quorum
		t.Fatal(err)
	}
	for i := range 3 {
		if i != left {
			c.Stop(i)
		}
	}
	if got, _, err := alone.Get(ctx, "level/a", 0); err != nil || got["v"] != "2.19" {
		t.Fatal(got, err)
	}
	if !c.Node(left).Status(ctx).Stale {
		t.Error("the status takes what one peer has for what the cluster has")
	}
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, _, err := linearizable.Get(short, "level/a", 0); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Fatal(err)
	}
	short, cancel = context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, _, err := alone.Get(short, "level/none", 0); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Fatal("not found was answered without a quorum: ", err)
	}
}

// A new cluster has the newest format level from the start, so keys can be rotated at once.
func TestNewClusterHasTheNewestLevel(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	if status, err := su.Status(ctx); err != nil || status.FormatLevel != fsm.SupportedFormatLevel {
		t.Error(status.FormatLevel, err)
	}
	if err := su.RotateKeys(ctx); err != nil {
		t.Error(err)
	}
}
