package api_test

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

var (
	plainGet = types.GetRequest{Path: "tenants/acme/db/creds"}
	plainPut = types.PutRequest{Path: "tenants/acme/db/creds", Values: secret.Texts(map[string]string{"user": "app", "password": strings.Repeat("x", 256)})}
	plainGot = types.SecretResponse{Values: json.RawMessage(`{"password":"x","user":"app"}`), Version: 3, Created: time.Unix(1, 2).UTC(), Index: 4}
)

// The requests that clients send most, and the answers, do not pass through encoding/json. That would take
// ten times as long, and more allocations.
func TestPlainFormsAreKnown(t *testing.T) {
	get := sent(t, func(c *client.Client) { c.Get(t.Context(), "tenants/a&b/db/creds", 0) })
	old := sent(t, func(c *client.Client) { c.Get(t.Context(), "a", 7) })
	put := sent(t, func(c *client.Client) { c.PutValues(t.Context(), plainPut.Path, plainPut.Values, nil) })
	for what, x := range map[string]struct {
		most float64
		do   func() error
	}{
		"get":              {2, func() error { return api.Decode(get, new(types.GetRequest)) }},
		"get of a version": {2, func() error { return api.Decode(old, new(types.GetRequest)) }},
		"put":              {14, func() error { return api.Decode(put, new(types.PutRequest)) }},
		"answer":           {2, func() error { _, err := api.Marshal(plainGot); return err }},
	} {
		var err error
		if n := testing.AllocsPerRun(10, func() { err = x.do() }); err != nil || n > x.most {
			t.Errorf("%s: %.0f allocations, %v", what, n, err)
		}
	}
}

// sent returns the body of the last request that the Go client sends for a call.
func sent(t *testing.T, call func(*client.Client)) []byte {
	t.Helper()
	var last atomic.Value
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		last.Store(body)
		w.Header().Set(types.HeaderIndex, "1")
		io.WriteString(w, `{"values":{}}`)
	}))
	defer server.Close()
	c, err := client.New(client.Config{Addresses: []string{server.URL}, TLS: server.Client().Transport.(*http.Transport).TLSClientConfig})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	call(c)
	return last.Load().([]byte)
}

// FuzzPlainRequests checks that white space, with which encoding/json reads a request, changes nothing.
func FuzzPlainRequests(f *testing.F) {
	for _, s := range []string{`{"path":"a"}`, `{"path":"a","version":7}`, `{"path":"a","version":07}`, `{"path":"a","version":18446744073709551616}`, `{"path":"\u0061"}`, `{"path":"é"}`,
		`{"path":"a","values":{"k":"v","K":"<&>"}}`, `{"path":"a","values":{"k":"v","k":"w"}}`, `{"path":"a","values":{}}`, `{"path":"a","values":{"k":1}}`, `{"path":"a","values":{"k":"v"},"expectedVersion":1}`,
		`{"path":"a","values":{"k":"v"}}}`, `{"path":"a","values":{"":"` + strings.Repeat(`","`, 2*secret.MaxKeys) + `"}}`} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		spaced := append(bytes.Clone(body), '\n')
		for _, v := range [][2]any{{new(types.GetRequest), new(types.GetRequest)}, {new(types.PutRequest), new(types.PutRequest)}} {
			err, general := api.Decode(body, v[0]), api.Decode(spaced, v[1])
			if (err == nil) != (general == nil) || err == nil && !reflect.DeepEqual(v[0], v[1]) {
				t.Fatalf("%q: %+v, %v; with white space: %+v, %v", body, v[0], err, v[1], general)
			}
		}
	})
}

// FuzzPlainAnswers checks that answers are the bytes that encoding/json writes.
func FuzzPlainAnswers(f *testing.F) {
	for _, s := range []string{`{}`, `{"k":"v"}`, `{ "k" : [ 1 , "<&>\u2028` + "\u2028" + `" ] , "a" : null }`} {
		f.Add([]byte(s), "", uint64(1), int64(2), uint64(3))
	}
	f.Add([]byte(`{"k":"AP8="}`), "k", uint64(0), int64(-1), uint64(1<<63))
	f.Fuzz(func(t *testing.T, object []byte, binary string, version uint64, created int64, index uint64) {
		var keys []string
		if binary != "" {
			keys = append(keys, binary)
		}
		values, err := secret.ParseValues(object, keys)
		if err != nil {
			return
		}
		stored, err := values.Plaintext()
		if err != nil {
			return
		}
		answer := types.SecretResponse{Version: secret.Version(version), Created: time.Unix(0, created).UTC(), Index: index}
		if answer.Values, answer.Binary, err = secret.ParsePlaintext(stored); err != nil {
			t.Fatal(err)
		}
		type unknown types.SecretResponse // has no plain form
		got, err := api.Marshal(answer)
		want, generalErr := api.Marshal(unknown(answer))
		if err != nil || generalErr != nil || !bytes.Equal(got, want) {
			t.Fatalf("%s, %v; encoding/json: %s, %v", got, err, want, generalErr)
		}
	})
}

func BenchmarkJSON(b *testing.B) {
	get, _ := json.Marshal(plainGet)
	put, _ := json.Marshal(plainPut)
	for name, do := range map[string]func() error{
		"get":    func() error { return api.Decode(get, new(types.GetRequest)) },
		"put":    func() error { return api.Decode(put, new(types.PutRequest)) },
		"answer": func() error { _, err := api.Marshal(plainGot); return err },
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if err := do(); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
