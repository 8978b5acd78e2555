package gateway_test

import (
	"context"
	"crypto/md5"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// request is one request for one object.
type request struct {
	key  string
	kind string // PUT, GET or DELETE
	body string // of a PUT
	// when is the content that a PUT expects; "" for any, none if there must be no object.
	when string
}

const none = "no object"

// Answers to a PUT and a DELETE. A GET is answered with the content, or none.
const (
	done    = "done"
	unmet   = "the condition is not met"
	unknown = "unknown"
)

// object is what S3 promises about one object: requests have one order that explains all answers, and
// that respects their times.
var object = porcupine.Model{
	Partition: func(all []porcupine.Operation) [][]porcupine.Operation {
		keys := map[string][]porcupine.Operation{}
		for _, op := range all {
			key := op.Input.(request).key
			keys[key] = append(keys[key], op)
		}
		var parts [][]porcupine.Operation
		for _, part := range keys {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return none },
	Step: func(state, input, output any) (bool, any) {
		r, met := input.(request), false
		switch {
		case r.kind == http.MethodGet:
			return output == state, state
		case r.kind == http.MethodDelete:
			return true, none
		}
		if met = r.when == "" || r.when == state; met {
			return output != unmet, r.body
		}
		return output != done, state
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v: %v", input, output) },
}

// decidable shortens a history, because each change of unknown outcome can double the time of the check.
// If a GET saw the content of such a PUT, the PUT happened before that GET ended. If none did, the PUT can
// only explain why a condition was not met. Then the PUT and such answers are left out.
func decidable(history []porcupine.Operation) (left []porcupine.Operation) {
	type content struct{ key, body string }
	seen := map[content]int64{} // time of the first response that shows this content
	for _, op := range history {
		r := op.Input.(request)
		c := content{r.key, r.when}
		if r.kind == http.MethodGet {
			c.body = op.Output.(string)
		} else if op.Output != done {
			continue
		}
		if at, ok := seen[c]; !ok || op.Return < at {
			seen[c] = op.Return
		}
	}
	unseen := map[string]int64{} // time of the first PUT to a key that was never seen
	for i, op := range history {
		r := op.Input.(request)
		if r.kind != http.MethodPut || op.Output != unknown {
			continue
		}
		if at, ok := seen[content{r.key, r.body}]; ok {
			history[i].Return = max(at, op.Call)
		} else if at, ok := unseen[r.key]; !ok || op.Call < at {
			unseen[r.key] = op.Call
		}
	}
	for _, op := range history {
		r := op.Input.(request)
		at, ok := unseen[r.key]
		lost := r.kind == http.MethodPut && op.Output == unknown && op.Return == math.MaxInt64
		if !lost && (op.Output != unmet || !ok || op.Return < at) {
			left = append(left, op)
		}
	}
	return left
}

// history is what clients have seen.
type history struct {
	began    time.Time
	answered atomic.Int64
	versions sync.Map // the request of each acknowledged PUT, by the id of its version

	mu         sync.Mutex // guards operations
	operations []porcupine.Operation
}

// send sends a request. ok is false if nothing has happened, which the response SlowDown promises.
func (h *history) send(ctx context.Context, c *s3.Client, r request) (answer string, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	var err error
	bucket := aws.String("history")
	switch r.kind {
	case http.MethodGet:
		out, err := c.GetObject(ctx, &s3.GetObjectInput{Bucket: bucket, Key: &r.key})
		if gatewaytest.ErrorCode(err) == "NoSuchKey" {
			return none, true
		}
		if err != nil {
			return "", false
		}
		defer out.Body.Close()
		body, err := io.ReadAll(out.Body)
		return string(body), err == nil
	case http.MethodDelete:
		_, err = c.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: bucket, Key: &r.key})
	default:
		in := &s3.PutObjectInput{Bucket: bucket, Key: &r.key, Body: strings.NewReader(r.body)}
		if r.when == none {
			in.IfNoneMatch = aws.String("*")
		} else if r.when != "" {
			in.IfMatch = aws.String(fmt.Sprintf(`"%x"`, md5.Sum([]byte(r.when))))
		}
		var out *s3.PutObjectOutput
		if out, err = c.PutObject(ctx, in); err == nil {
			h.versions.Store(*out.VersionId, r)
		}
	}
	switch known := gatewaytest.ErrorCode(err); {
	case err == nil:
		return done, true
	case known == "PreconditionFailed" || known == "NoSuchKey":
		return unmet, true
	case known == "SlowDown", errors.Is(err, syscall.ECONNREFUSED):
		return "", false
	}
	return unknown, true
}

// do sends a request, and records it.
func (h *history) do(ctx context.Context, client int, c *s3.Client, r request) (answer string, ok bool) {
	call := time.Since(h.began)
	if answer, ok = h.send(ctx, c, r); !ok {
		return "", false
	}
	back := int64(time.Since(h.began))
	if answer == unknown { // it may happen at any time from now on
		back = math.MaxInt64
	} else if r.kind == http.MethodPut {
		h.answered.Add(1)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.operations = append(h.operations, porcupine.Operation{
		ClientId: client,
		Input:    r,
		Call:     int64(call),
		Output:   answer,
		Return:   back,
	})
	return answer, true
}

var historyKeys = []string{"a", "b", "c"}

// runClient sends random requests to one gateway until stopped ends.
func (h *history) runClient(stopped context.Context, id int, g *gatewaytest.Gateway) {
	seen := map[string]string{} // last content that this client has read
	for n := 0; stopped.Err() == nil; n++ {
		r := request{
			key:  historyKeys[rand.IntN(len(historyKeys))],
			kind: http.MethodPut,
			body: fmt.Sprintf("%d of client %d", n, id),
		}
		switch rand.IntN(8) {
		case 0:
			r.kind, r.body = http.MethodDelete, ""
		case 1, 2, 3:
			r.kind, r.body = http.MethodGet, ""
		case 4, 5:
			r.when = seen[r.key]
		}
		if answer, ok := h.do(context.Background(), id, g.Client("owner"), r); !ok || answer == unknown {
			time.Sleep(50 * time.Millisecond) // as clients do
		} else if r.kind == http.MethodGet {
			seen[r.key] = answer
		}
	}
}

// TestInteropHistory lets clients change a few objects through two gateways. Meanwhile stores die, freeze, lie
// and fill up, gateways are killed and frozen, and the database crashes, and later fails over to its standby.
func TestInteropHistory(t *testing.T) {
	database, stores := testkit.StartPostgres(t), []string{"de-1", "de-2", "ch-1", "ch-2"}
	w := gatewaytest.NewEnv(t, "de-2", "ch-1", "ch-2", "us-1")
	database.StartStandby()
	w.PutSecret("database", "url", database.CreateDatabase(t))
	gateways := []*gatewaytest.Gateway{w.NewGateway().Start(t), w.NewGateway().Start(t)}
	g := gateways[0]
	g.CreateBucket(t, "history")
	check(t, testkit.ErrOf(g.Client("owner").PutBucketVersioning(t.Context(), &s3.PutBucketVersioningInput{
		Bucket:                  new("history"),
		VersioningConfiguration: &types.VersioningConfiguration{Status: "Enabled"},
	})))

	h := &history{began: time.Now()}
	var clients sync.WaitGroup
	defer clients.Wait()
	stopped, stop := context.WithCancel(t.Context())
	defer stop()
	for id := range 6 {
		clients.Go(func() { h.runClient(stopped, id, gateways[id%2]) })
	}
	faults := []s3server.Fault{
		s3server.ResetBefore, s3server.ResetAfter, s3server.FailedAfter, s3server.Full, s3server.ClockSkewed,
		s3server.Hang, s3server.HangInBody, s3server.ShortBody, s3server.FlippedBit, s3server.TruncatedBody,
	}
	for round, i := range rand.Perm(len(faults)) {
		progress := func() {
			until := h.answered.Load() + 15
			nodetest.Eventually(t, "clients get answers", func() error {
				return testkit.Expect(h.answered.Load() >= until, "the fault: %s", faults[i])
			})
		}
		w.SetFault(s3server.Rule{Fault: faults[i]}, stores[round%len(stores)])
		progress()
		switch victim := gateways[round%2]; round {
		case 1, 6:
			check(t, victim.Process.Kill())
			victim.Start(t)
		case 3:
			database.Crash()
			database.Start()
		case 7:
			database.FailOver()
		case 5:
			check(t, victim.Process.Freeze())
			progress()
			check(t, victim.Process.Thaw())
		}
		progress()
	}
	w.ClearFaults()
	stop()
	clients.Wait()
	gatewaytest.AwaitBackend(t, g.AdminClient(nodetest.RolePath("operator")),
		"de-1", func(all objects.Status, _ objects.Backend) bool { return all.PendingRepairs == 0 })
	for _, key := range historyKeys {
		_, ok := h.do(t.Context(), 6, g.Client("reader"), request{key: key, kind: http.MethodGet})
		check(t, testkit.Expect(ok, "%s cannot be read after all faults have ended", key))
	}
	h.checkOrder(t)
	h.checkCopies(t, g, stores)
	w.CheckResidency(t)
}

func (h *history) checkOrder(t *testing.T) {
	checked := decidable(h.operations)
	t.Logf("%d requests in %s, %d of them checked",
		len(h.operations), time.Since(h.began).Round(time.Second), len(checked))
	switch result, info := porcupine.CheckOperationsVerbose(object, checked, time.Minute); result {
	case porcupine.Illegal:
		file := t.ArtifactDir() + "/history.html"
		t.Errorf("no order explains the answers; %s shows them: %v", file, porcupine.VisualizePath(object, info, file))
	case porcupine.Unknown:
		t.Error("no order was found in time")
	}
}

// checkCopies reads every acknowledged version from each store alone. Three must have it.
func (h *history) checkCopies(t *testing.T, g *gatewaytest.Gateway, stores []string) {
	copies, reader := map[any]int{}, g.Client("reader")
	for i, alone := range stores {
		g.SetFault(gatewaytest.Unreadable, slices.Concat(stores[:i], stores[i+1:])...)
		for id, value := range h.versions.Range {
			r := value.(request)
			got, err := gatewaytest.Download(reader, "history", r.key, func(in *s3.GetObjectInput) {
				in.VersionId = new(id.(string))
			})
			if err == nil && string(got) == r.body {
				copies[id]++
			} else if gatewaytest.ErrorCode(err) != "SlowDown" {
				t.Errorf("%s alone has %q instead of %q: %v", alone, got, r.body, err)
			}
		}
	}
	for id, r := range h.versions.Range {
		if copies[id] != 3 {
			t.Errorf("version %s of %+v has %d good copies", id, r, copies[id])
		}
	}
	t.Logf("%d versions were read back", len(copies))
}
