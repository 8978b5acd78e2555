package api_test

import (
	"bufio"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/freeze"
)

// The process is frozen with a request in its socket. Afterwards it carries out neither that
// request, nor any other on an older connection. On a new connection, it serves requests.
func TestRequestsFromBeforeAPauseAreRejected(t *testing.T) {
	t.Parallel()
	start := time.Now()
	var slept atomic.Int64
	a := newTestServerWithPauses(t, freeze.New(func() time.Time { return start.Add(time.Duration(slept.Load())) }), nil)
	config, _ := issueSVID(t, a.authority, "/spike/pilot/role/superuser", time.Hour)
	ask := func(conn *tls.Conn, path string) (reason string, closes bool) {
		t.Helper()
		fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}", path)
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		var body struct{ Reason string }
		if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
			t.Fatal(err)
		}
		return body.Reason, response.Close
	}
	dial := func() *tls.Conn {
		t.Helper()
		conn, err := tls.Dial("tcp", a.address, config)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	for _, path := range []string{
		types.RouteSecretPurge, types.SpikeRouteSecrets + "?action=delete", types.RouteSecretWatch,
	} {
		old := dial()
		if reason, closes := ask(old, path); reason == "stood_still" || closes {
			t.Fatalf("%s: before anything happened: %q, connection closed %t", path, reason, closes)
		}
		slept.Add(int64(freeze.MaxTickGap) + 1)
		if reason, closes := ask(old, path); reason != "stood_still" || !closes {
			t.Errorf("%s: after a pause: %q, connection closed %t", path, reason, closes)
		}
		if reason, _ := ask(dial(), path); reason == "stood_still" {
			t.Errorf("%s: refused on a new connection", path)
		}
	}
}
