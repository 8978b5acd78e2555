package node_test

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// delayingProxy is a proxy in front of a peer. While it holds, it keeps the data that clients send,
// like the socket of a frozen peer. After the release it delivers that data, even if the
// clients have left.
type delayingProxy struct {
	address string
	mu      sync.Mutex // guards held
	held    chan struct{}
	done    chan struct{} // receives a value for each answer to held data
}

func newDelayingProxy(t *testing.T, peer string) *delayingProxy {
	l := nodetest.Listen(t, "127.0.0.1:0")
	h := &delayingProxy{address: l.Addr().String(), done: make(chan struct{}, 16)}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			to, err := net.Dial("tcp", peer)
			if err != nil {
				from.Close()
				return
			}
			t.Cleanup(func() { from.Close(); to.Close() })
			late := make(chan struct{})
			go h.deliver(to, from, late)
			go h.answer(from, to, late)
		}
	}()
	return h
}

// deliver copies the data of a client. It closes late if some of the data was held.
func (h *delayingProxy) deliver(to io.Writer, from io.Reader, late chan struct{}) {
	for b := make([]byte, 64<<10); ; {
		n, err := from.Read(b)
		if n > 0 {
			h.mu.Lock()
			held := h.held
			h.mu.Unlock()
			if held != nil {
				<-held
				close(late)
			}
			if _, err := to.Write(b[:n]); err != nil || held != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}

func (h *delayingProxy) answer(to io.Writer, from io.Reader, late chan struct{}) {
	for b := make([]byte, 64<<10); ; {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		select {
		case <-late:
			h.done <- struct{}{}
			return
		default:
			_, _ = to.Write(b[:n])
		}
	}
}

// begin holds all data from now on, until release is called.
func (h *delayingProxy) begin() (release func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	held := make(chan struct{})
	h.held = held
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.held = nil
		close(held)
	}
}

// Invariant 6: a request lies in the socket of one peer while another peer refuses the same
// client. Whatever other clients do then, the request changes nothing when the first peer reads
// it.
func TestRefusedWriteIsNeverApplied(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
	defer cancel()
	root := c.Client("/spike/pilot/role/superuser")
	none := secret.Version(0)
	value := map[string]string{"v": "x"}
	do := func(_ types.ChangeResponse, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	policy := types.Policy{
		Name:        "p",
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + "/workload/web"),
		Path:        nodetest.PrefixPattern("a"),
		Permissions: []string{"read"},
	}
	h := newDelayingProxy(t, c.Address(0)[len("https://"):])
	for name, test := range map[string]struct {
		ask            func(context.Context, *client.Client) (types.ChangeResponse, error)
		before, change func()
		want           secret.Code
		stays          func() error
	}{
		"purge": {
			want: secret.CodeNotFound,
			ask: func(ctx context.Context, cl *client.Client) (types.ChangeResponse, error) {
				return cl.Purge(ctx, "purge")
			},
			change: func() { do(root.Put(ctx, "purge", value, nil)) },
			stays:  func() error { _, _, err := root.Get(ctx, "purge", 0); return err },
		},
		"create": {
			want:   secret.CodeConflict,
			before: func() { do(root.Put(ctx, "create", value, nil)) },
			ask: func(ctx context.Context, cl *client.Client) (types.ChangeResponse, error) {
				return cl.Put(ctx, "create", value, &none)
			},
			change: func() { do(root.Purge(ctx, "create")) },
			stays:  func() error { _, err := root.Metadata(ctx, "create"); return checkNotFound(err) },
		},
		"undelete": {
			want:   secret.CodeNotFound,
			before: func() { do(root.Put(ctx, "undelete", value, nil)) },
			ask: func(ctx context.Context, cl *client.Client) (types.ChangeResponse, error) {
				return cl.Undelete(ctx, "undelete")
			},
			change: func() { do(root.Delete(ctx, "undelete")) },
			stays:  func() error { _, _, err := root.Get(ctx, "undelete", 0); return checkNotFound(err) },
		},
		"policy": {
			want: secret.CodeNotFound,
			ask: func(ctx context.Context, cl *client.Client) (types.ChangeResponse, error) {
				return cl.DeletePolicy(ctx, "p")
			},
			change: func() { do(root.PutPolicy(ctx, policy)) },
			stays:  func() error { _, err := root.GetPolicy(ctx, "p"); return err },
		},
	} {
		if test.before != nil {
			test.before()
		}
		cl, err := client.New(client.Config{
			Addresses:      []string{h.address, c.Address(1)},
			TLS:            c.IdentitySource("/spike/pilot/role/superuser").ClientTLSConfig(nodetest.AllowAnyID),
			AttemptTimeout: 500 * time.Millisecond,
		})
		if err != nil {
			t.Fatal(err)
		}
		// Status would move on to the second peer after a slow handshake, and no request would be held.
		nodetest.Eventually(t, "a connection to the first peer", func() error {
			_, err := cl.StatusOf(ctx, 0)
			return err
		})
		release := h.begin()
		if _, err := test.ask(ctx, cl); secret.CodeOf(err) != test.want {
			t.Errorf("%s: %v, want %s", name, err, test.want)
		}
		cl.Close()
		test.change()
		release()
		select {
		case <-h.done:
		case <-ctx.Done():
			t.Fatal(name, ": the late request has no answer")
		}
		if err := test.stays(); err != nil {
			t.Errorf("%s was refused, and made later: %v", name, err)
		}
	}
}

// checkNotFound returns nil if err says that the object does not exist.
func checkNotFound(err error) error {
	if secret.CodeOf(err) == secret.CodeNotFound {
		return nil
	}
	return secret.Errorf(secret.CodeInternal, "it is there: %v", err)
}
