package nemesis

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// delayedChange is a change that waits in the socket of a frozen peer. Meanwhile another peer refuses the
// same change to a client. No write id connects the two requests, as in SPIKE's protocol.
type delayedChange struct {
	name, route string
	body        map[string]any // fields of the request other than the path
	code        secret.Code    // code of the refusal
	// before creates a state in which the change is refused. ask requests it at another peer. after
	// creates a state in which it would be possible.
	before, ask, after func(context.Context, *client.Client, string) (f string, _ types.ChangeResponse, _ error)
	readableAfter      bool // whether the secret can be read after the function after
}

func delayedChanges() []delayedChange {
	none := secret.Version(0)
	purge := func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
		answer, err := cl.Purge(ctx, path)
		return "purge", answer, err
	}
	remove := func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
		answer, err := cl.Delete(ctx, path)
		return "delete", answer, err
	}
	return []delayedChange{
		{
			name:          "purge",
			route:         types.RouteSecretPurge,
			code:          secret.CodeNotFound,
			ask:           purge,
			after:         write,
			readableAfter: true,
		},
		{
			name:          "delete",
			route:         types.SpikeRouteSecrets + "?action=delete",
			body:          map[string]any{"versions": []int{}},
			code:          secret.CodeNotFound,
			ask:           remove,
			after:         write,
			readableAfter: true,
		},
		{
			name:   "undelete",
			route:  types.SpikeRouteSecrets + "?action=undelete",
			body:   map[string]any{"versions": []int{}},
			code:   secret.CodeNotFound,
			before: write,
			after:  remove,
			ask: func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
				answer, err := cl.Undelete(ctx, path)
				return "undelete", answer, err
			},
		},
		{
			name:   "create",
			route:  types.RouteSecretPut,
			body:   map[string]any{"values": map[string]string{"v": "late"}, "expectedVersion": 0},
			code:   secret.CodeConflict,
			before: write,
			after:  purge,
			ask: func(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
				answer, err := cl.Put(ctx, path, map[string]string{"v": "late"}, &none)
				return "write", answer, err
			},
		},
	}
}

func write(ctx context.Context, cl *client.Client, path string) (string, types.ChangeResponse, error) {
	answer, err := cl.Put(ctx, path, map[string]string{"v": "x"}, nil)
	return "write", answer, err
}

// changeAndRecord makes a change and records it, because the audit logs are compared with all changes.
func (t *Target) changeAndRecord(
	ctx context.Context,
	cl *client.Client,
	path string,
	do func(context.Context, *client.Client, string) (string, types.ChangeResponse, error),
) error {
	if do == nil {
		return nil
	}
	limit, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	var err error
	t.Recorder.Do(history.Op{
		Workload: "late",
		Key:      path,
		Peer:     history.AnyPeer,
		Expect:   history.AnyVersion,
	}, func(op *history.Op) {
		var answer types.ChangeResponse
		op.F, answer, err = do(limit, cl, path)
		op.Index, op.Version = answer.Index, int(answer.Version)
		switch secret.CodeOf(err) {
		case "":
			op.Outcome = history.OK
		case secret.CodeOutcomeUnknown:
			op.Outcome, op.Error = history.Unknown, err.Error()
		default:
			op.Outcome, op.Error = history.Failed, err.Error()
		}
	})
	return err
}

// freezeWithPendingRequests freezes a follower, and sends requests to its sockets. Other peers refuse the same
// changes. Later changes must stay when the follower finds the old requests.
func freezeWithPendingRequests(ctx context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	others, done, err := t.Client(ctx, harness.SuperuserPath, t.peers(victim)...)
	if err != nil {
		return Fault{}, err
	}
	source, err := t.Source(ctx, harness.SuperuserPath)
	if err != nil {
		done()
		return Fault{}, err
	}
	var requests []*pendingRequest
	h := Fault{
		Description: "frozen with requests in its sockets: " + harness.PeerName(victim),
		Silenced:    []int{victim},
		Running:     t.peers(victim),
		Undo:        func(context.Context) error { return startAll(t.Peer(victim)) },
		CheckAfter: func(ctx context.Context) (failed error) {
			defer func() {
				for _, r := range requests {
					r.conn.Close()
				}
				done()
				source.Close()
			}()
			for _, r := range requests {
				_ = r.conn.SetDeadline(time.Now().Add(15 * time.Second))
				said := "nothing"
				// The peer may also close the connection, which is correct too.
				if response, err := http.ReadResponse(r.answer, nil); err == nil {
					said = response.Status
				}
				_, _, err := others.Get(ctx, r.path, 0)
				if there := err == nil; there != r.readableAfter &&
					(there || secret.CodeOf(err) == secret.CodeNotFound) {
					failed = errors.Join(failed,
						fmt.Errorf("the %s of %s was refused, and made later: the peer answered it with %s",
							r.name, r.path, said))
				}
			}
			return failed
		},
	}
	api := strings.TrimPrefix(t.APIs(victim)[0], "https://")
	for i, l := range delayedChanges() {
		r := &pendingRequest{delayedChange: l, path: fmt.Sprintf("late/%d/%d", t.Recorder.Now(), i)}
		if err := t.changeAndRecord(ctx, others, r.path, l.before); err != nil {
			return h, err
		}
		if r.conn, err = tls.Dial("tcp", api,
			source.ClientTLSConfig(func(spiffeid.ID) error { return nil })); err != nil {
			return h, err
		}
		requests, r.answer = append(requests, r), bufio.NewReader(r.conn)
		// The answer shows that the peer has accepted the connection.
		fmt.Fprintf(r.conn, "HEAD %s HTTP/1.1\r\nHost: nexus\r\n\r\n", types.RouteHealth)
		if _, err := http.ReadResponse(r.answer, &http.Request{Method: http.MethodHead}); err != nil {
			return h, err
		}
	}
	if err := t.Peer(victim).Freeze(); err != nil {
		return h, err
	}
	for _, r := range requests {
		if err := r.sendAndOvertake(ctx, t, others); err != nil {
			return h, err
		}
	}
	return h, nil
}

// pendingRequest is a change with its own connection to the frozen peer.
type pendingRequest struct {
	delayedChange
	path   string
	conn   *tls.Conn
	answer *bufio.Reader
}

// sendAndOvertake writes the request into the frozen peer's socket. Then the other peers refuse the same
// change, and afterwards make it possible.
func (r *pendingRequest) sendAndOvertake(ctx context.Context, t *Target, others *client.Client) error {
	body := map[string]any{"path": r.path}
	for k, v := range r.body {
		body[k] = v
	}
	raw, err := json.Marshal(body)
	if err == nil {
		_, err = fmt.Fprintf(r.conn,
			"POST %s HTTP/1.1\r\nHost: nexus\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s",
			r.route, len(raw), raw)
	}
	if err != nil {
		return err
	}
	if err := t.changeAndRecord(ctx, others, r.path, r.ask); secret.CodeOf(err) != r.code {
		return fmt.Errorf("the %s elsewhere: %v, want %s", r.name, err, r.code)
	}
	if err := t.changeAndRecord(ctx, others, r.path, r.after); err != nil {
		return err
	}
	return nil
}
