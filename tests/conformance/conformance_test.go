// Package conformance runs the SDK of SPIKE's applications against a cluster of SPIKE HA. The SDK
// is unchanged and has one fixed version.
package conformance

import (
	"bytes"
	"encoding/json"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/spike-sdk-go/api"

	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// sdkVersion is the tested version, which docs/compatibility.md names.
const sdkVersion = "v0.19.9"

func TestTheSDKIsTheOneOfRecord(t *testing.T) {
	t.Parallel()
	mod, err := os.ReadFile("../go.mod")
	if err != nil {
		t.Fatal(err)
	}
	if want := "github.com/spiffe/spike-sdk-go " + sdkVersion +
		"\n"; strings.Count(string(mod), "github.com/spiffe/spike-sdk-go") != 1 ||
		!strings.Contains(string(mod), want) {
		t.Errorf("go.mod does not ask for exactly %s", want)
	}
	doc, err := os.ReadFile("../../docs/compatibility.md")
	if err != nil || !strings.Contains(string(doc), sdkVersion) {
		t.Errorf("docs/compatibility.md does not name %s: %v", sdkVersion, err)
	}
}

// application uses the SDK with one identity against one peer.
type application struct {
	t           *testing.T
	c           *nodetest.Cluster
	peer        int
	constructor string
	called      map[string]bool // called methods of the SDK, of all applications
}

func (a application) as(path string) sequence {
	return sequence{a, path, nil, nil}
}

// sequence collects calls with their expected results. run makes the calls.
type sequence struct {
	a     application
	path  string
	calls []call
	wants []want
}

type want struct {
	code string
	// The value is compared as JSON. Nil accepts any value, and a func([]byte) is called with it.
	value any
}

// then adds a call. A []byte becomes base64, as always in JSON.
func (s sequence) then(method string, w want, args ...any) sequence {
	s.a.t.Helper()
	c := call{Method: method}
	for _, arg := range args {
		raw, err := json.Marshal(arg)
		if err != nil {
			s.a.t.Fatal(err)
		}
		c.Args = append(c.Args, raw)
	}
	s.calls, s.wants = append(s.calls, c), append(s.wants, w)
	return s
}

func ok(value ...any) want {
	if len(value) == 0 {
		return want{}
	}
	return want{value: value[0]}
}

func fails(code string) want { return want{code: code} }

func (s sequence) environment() []string {
	a := s.a
	env := []string{
		"SPIFFE_ENDPOINT_SOCKET=" + a.c.WorkloadSocket(s.path), "SPIKE_NEXUS_API_URL=" + a.c.Address(a.peer),
		"SPIKE_SPIFFE_SOURCE_TIMEOUT=20s",
	}
	for _, kind := range []string{"", "_NEXUS", "_KEEPER", "_PILOT", "_BOOTSTRAP", "_LITE_WORKLOAD"} {
		env = append(env, "SPIKE_TRUST_ROOT"+kind+"="+nodetest.TrustDomain)
	}
	var urls []string
	a.c.Configure(a.peer, func(cfg *node.Config) {
		for _, k := range strings.Split(cfg.KeyManager.KeeperURLs, ",") {
			_, url, _ := strings.Cut(k, "=")
			urls = append(urls, url)
		}
	})
	return append(env, "SPIKE_NEXUS_KEEPER_PEERS="+strings.Join(urls, ","))
}

func (s sequence) run() []outcome {
	s.a.t.Helper()
	s = s.then("Close", ok())
	outcomes := run(s.a.t, s.environment(), session{s.a.constructor, s.calls})
	for i, o := range outcomes {
		c, w := s.calls[i], s.wants[i]
		s.a.called[c.Method] = true
		if o.Code != w.code || o.Fatal != "" {
			s.a.t.Errorf("%s %s%.300s: code %q, want %q %s", s.path, c.Method, c.Args, o.Code, w.code, o.Fatal)
			continue
		}
		switch v := w.value.(type) {
		case nil:
		case func([]byte):
			v(o.Value)
		default:
			if wanted, err := json.Marshal(v); err != nil || !bytes.Equal(wanted, o.Value) {
				s.a.t.Errorf("%s %s%.300s: %.300s, want %.300s", s.path, c.Method, c.Args, o.Value, wanted)
			}
		}
	}
	return outcomes
}

// Error codes of the SDK.
const (
	badRequest   = "api_bad_request"
	unauthorized = "access_unauthorized"
	notFound     = "api_not_found"
	notReady     = "state_not_ready"
)

// TestSlowSDK calls every method of the SDK against a leader and a follower, with every error that the
// SDK knows.
func TestSlowSDK(t *testing.T) {
	c := nodetest.New(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.InitialSettings.MaxVersionsPerSecret, cfg.InitialSettings.AllowPlaintextSpikeRecovery = 3, true
		// Each call is made only once, so a busy machine must not cause an election.
		cfg.Cluster.HeartbeatTimeout = 3 * time.Second
	}})
	called := map[string]bool{}
	leader := c.WaitLeader()
	peers := []struct {
		name, constructor string
		peer              int
	}{
		{"leader", "New", leader},
		{"follower", "NewWithContext", (leader + 1) % 3},
		{"other follower", "NewWithSource", (leader + 2) % 3},
	}
	for _, p := range peers {
		t.Run("sealed "+p.name, func(t *testing.T) { sealed(application{t, c, p.peer, p.constructor, called}) })
	}
	c.Bootstrap()
	c.WaitReady()
	for _, p := range peers {
		t.Run(p.name, func(t *testing.T) {
			a := application{t, c, p.peer, p.constructor, called}
			secrets(a)
			policies(a)
			ciphers(a)
			recovery(a)
		})
	}
	t.Run("restore", func(t *testing.T) { restore(t, c, called) })
	kind := reflect.TypeFor[*api.API]()
	for i := range kind.NumMethod() {
		if name := kind.Method(i).Name; !called[name] {
			t.Errorf("the SDK's method %s was not called", name)
		}
	}
	if t.Failed() {
		return
	}
	t.Logf("%d methods of the SDK were called", kind.NumMethod())
}

// The largest secret passes, and a larger one is refused. A cluster of one peer has no followers that
// could miss the leader meanwhile: with the race detector, such a write takes seconds of CPU.
func TestLargestSecret(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	application{t, c, 0, "New", map[string]bool{}}.as(nodetest.RolePath("superuser")).
		then("PutSecret", ok(), "sdk/large", map[string]string{"k": strings.Repeat("x", 1<<20)}).
		then("GetSecret", ok(map[string]any{"data": map[string]string{"k": strings.Repeat("x", 1<<20)}}), "sdk/large").
		then("PutSecret", fails(badRequest), "sdk/large", map[string]string{"k": strings.Repeat("x", 2<<20)}).
		run()
}

// sealed checks that everything but recover and restore returns "not ready".
func sealed(a application) {
	a.as(nodetest.RolePath("superuser")).
		then("PutSecret", fails(notReady), "a/b", map[string]string{"k": "v"}).
		then("GetSecret", fails(notReady), "a/b").
		then("ListSecretKeys", fails(notReady)).
		then("GetSecretMetadata", fails(notReady), "a/b", 0).
		then("ListAllPolicies", fails(notReady)).
		then("CipherEncryptStream", fails(notReady), []byte("x")).
		then("CipherEncrypt", fails(notReady), []byte("x"), "").
		run()
	a.as("/spike/bootstrap").then("Verify", fails(notReady), "text", make([]byte, 12), make([]byte, 44)).run()
	a.as(nodetest.RolePath("recover")).then("Recover", fails(notReady)).run()
}

func secrets(a application) {
	t := a.t
	values := map[string]string{"user": "app", "password": `<p&"ä🔑>`}
	const path = "sdk/db"
	a.as(nodetest.RolePath("superuser")).
		then("GetSecret", fails(notFound), path).
		then("GetSecretMetadata", fails(notFound), path, 0).
		then("DeleteSecret", fails(notFound), path).
		then("UndeleteSecret", fails(notFound), path, []int{}).
		then("PutSecret", ok(), path, values).
		then("GetSecret", ok(map[string]any{"data": values}), path).
		then("PutSecret", ok(), path, map[string]string{"user": "second"}).
		then("GetSecretVersion", ok(map[string]any{"data": values}), path, 1).
		then("GetSecretVersion", ok(map[string]any{"data": map[string]string{"user": "second"}}), path, 2).
		then("GetSecretVersion", fails(notFound), path, 3).
		then("DeleteSecret", ok(), path).
		then("GetSecret", ok(map[string]any{"data": values}), path).
		then("DeleteSecretVersions", ok(), path, []int{1, 77}).
		then("GetSecret", fails(notFound), path).
		then("GetSecretMetadata", fails(notFound), path, 0).
		then("UndeleteSecret", fails(notFound), path, []int{0}).
		then("UndeleteSecret", ok(), path, []int{}).
		then("UndeleteSecret", ok(), path, []int{1}).
		then("GetSecretMetadata", ok(func(b []byte) { metadata(t, b) }), path, 2).
		then("PutSecret", ok(), "sdk/empty", map[string]string{}).
		then("GetSecret", ok(map[string]any{"data": map[string]string{}}), "sdk/empty").
		then("PutSecret", fails(badRequest), "sdk/bad", map[string]string{"k\n": "v"}).
		then("PutSecret", fails(badRequest), "with\nnewline", values).
		then("PutSecret", fails(badRequest), "/sdk/slash", values).
		then("ListSecretKeys", ok([]string{"sdk/db", "sdk/empty"})).
		run()
	a.as("/workload/stranger").
		then("PutSecret", fails(unauthorized), path, values).
		then("GetSecret", fails(unauthorized), path).
		then("GetSecret", fails(unauthorized), "sdk/missing").
		then("GetSecretVersion", fails(unauthorized), path, 1).
		then("GetSecretMetadata", fails(unauthorized), path, 0).
		then("DeleteSecret", fails(unauthorized), path).
		then("DeleteSecretVersions", fails(unauthorized), path, []int{1}).
		then("UndeleteSecret", fails(unauthorized), path, []int{1}).
		then("ListSecretKeys", fails(unauthorized)).
		then("ListPolicies", fails(unauthorized), "", "").
		then("CipherEncryptStream", fails(unauthorized), []byte("x")).
		run()
	su := a.c.Client(nodetest.RolePath("superuser"))
	for _, path := range []string{"sdk/db", "sdk/empty"} {
		if _, err := su.Purge(t.Context(), path); err != nil {
			t.Error(err)
		}
	}
}

// metadata checks the form that SPIKE documents. SPIKE's sqlite store instead returns one version
// "0".
func metadata(t *testing.T, b []byte) {
	var m struct {
		Versions map[int]struct {
			Version     int     `json:"version"`
			CreatedTime string  `json:"createdTime"`
			DeletedTime *string `json:"deletedTime"`
		} `json:"versions"`
		Metadata struct {
			CurrentVersion, OldestVersion, MaxVersions int
			CreatedTime, UpdatedTime                   string
		} `json:"metadata"`
	}
	if err := json.Unmarshal(b, &m); err != nil {
		t.Errorf("%v: %s", err, b)
		return
	}
	if len(m.Versions) != 2 || m.Versions[1].Version != 1 || m.Versions[2].Version != 2 ||
		m.Versions[1].DeletedTime != nil ||
		m.Metadata.CurrentVersion != 2 || m.Metadata.OldestVersion != 1 || m.Metadata.MaxVersions != 3 ||
		m.Metadata.UpdatedTime == "" {
		t.Errorf("metadata %s", b)
	}
}

func policies(a application) {
	const spiffe, path = `^spiffe://example\.org/workload/web$`, `^web/.*$`
	item := func(names ...string) []map[string]string {
		list := []map[string]string{}
		for _, name := range names {
			list = append(list, map[string]string{"id": "", "name": name})
		}
		return list
	}
	su := nodetest.RolePath("superuser")
	a.as(su).
		then("ListAllPolicies", ok(item())).
		// Difference: SPIKE answers 500, which the SDK reports as net_peer_connection.
		then("GetPolicy", fails(notFound), "web").
		then("DeletePolicy", fails(notFound), "web").
		then("CreatePolicy", ok(), "web", spiffe, path, []string{"read", "write"}).
		then("CreatePolicy", ok(), "lists", spiffe, "^spike/system/secret$", []string{"list"}).
		then("GetPolicy", ok(func(b []byte) {
			var p struct {
				Name, PathPattern string
				SPIFFEIDPattern   string `json:"spiffiedPattern"`
				Permissions       []string
			}
			if err := json.Unmarshal(b, &p); err != nil || p.Name != "web" || p.PathPattern != path ||
				p.SPIFFEIDPattern != spiffe || len(p.Permissions) != 2 {
				a.t.Errorf("policy %s: %v", b, err)
			}
		}), "web").
		then("ListPolicies", ok(item("web")), "", path).
		then("ListPolicies", ok(item("lists", "web")), spiffe, "").
		then("ListPolicies", ok(item()), "", "web").
		then("ListAllPolicies", ok(item("lists", "web"))).
		// Difference: unanchored and invalid patterns are bad requests (SPIKE: 200 and 500).
		then("CreatePolicy", fails(badRequest), "bad", spiffe, "web", []string{"read"}).
		then("CreatePolicy", fails(badRequest), "bad", spiffe, "^(web$", []string{"read"}).
		then("CreatePolicy", fails(badRequest), "bad", spiffe, path, []string{}).
		then("CreatePolicy", fails(badRequest), "b.d", spiffe, path, []string{"read"}).
		run()
	a.as("/workload/web").
		then("PutSecret", ok(), "web/db", map[string]string{"k": "v"}).
		then("GetSecret", ok(map[string]any{"data": map[string]string{"k": "v"}}), "web/db").
		then("ListSecretKeys", ok([]string{"web/db"})).
		then("GetSecret", fails(unauthorized), "other/db").
		then("CreatePolicy", fails(unauthorized), "mine", spiffe, "^.*$", []string{"super"}).
		then("GetPolicy", fails(unauthorized), "web").
		then("DeletePolicy", fails(unauthorized), "web").
		then("ListAllPolicies", fails(unauthorized)).
		run()
	a.as(su).
		then("DeletePolicy", ok(), "web").
		then("DeletePolicy", ok(), "lists").
		then("ListAllPolicies", ok(item())).
		run()
	a.as("/workload/web").then("GetSecret", fails(unauthorized), "web/db").run()
	if _, err := a.c.Client(su).Purge(a.t.Context(), "web/db"); err != nil {
		a.t.Error(err)
	}
}

func ciphers(a application) {
	const lite = "/spike/workload/role/lite"
	text := []byte("some text")
	sealed := a.as(lite).
		then("CipherEncryptStream", ok(), text).
		then("CipherEncryptStream", ok(), bytes.Repeat([]byte("x"), 65536)).
		then("CipherEncryptStream", fails(badRequest), bytes.Repeat([]byte("x"), 65537)).
		// The SDK drops the nonce of this call. So its result cannot be decrypted with any server.
		then("CipherEncrypt", ok(), text, "").
		then("CipherEncrypt", fails(badRequest), bytes.Repeat([]byte("x"), 65537), "").
		run()
	var stream, long []byte
	for i, into := range []*[]byte{&stream, &long} {
		if err := json.Unmarshal(sealed[i].Value, into); err != nil || len(*into) < 1+12+24+16 {
			a.t.Fatalf("%s: %v", sealed[i].Value, err)
		}
	}
	version, nonce, ciphertext := int(stream[0]), stream[1:13], stream[13:]
	broken := append(bytes.Clone(stream[:len(stream)-1]), stream[len(stream)-1]^1)
	a.as(nodetest.RolePath("superuser")).
		then("CipherDecryptStream", ok(text), stream).
		// Difference: a ciphertext of the greatest size can be decrypted (SPIKE: 400).
		then("CipherDecryptStream", ok(bytes.Repeat([]byte("x"), 65536)), long).
		then("CipherDecrypt", ok(text), version, nonce, ciphertext, "").
		then("CipherDecryptStream", fails(badRequest), broken).
		then("CipherDecryptStream", fails(badRequest), []byte{}).
		// Difference: an invalid ciphertext is a bad request (SPIKE: 500).
		then("CipherDecrypt", fails(badRequest), version, nonce, broken[13:], "").
		then("CipherDecrypt", fails(badRequest), 2, nonce, ciphertext, "").
		run()
	a.as("/spike/bootstrap").
		then("Verify", ok(), string(text), nonce, ciphertext).
		then("Verify", fails(badRequest), string(text), nonce, broken[13:]).
		// A Keeper accepts SPIKE's bare contribution, but no peer unseals with it.
		then("Contribute", ok(), bytes.Repeat([]byte{7}, 32), "1").
		run()
	// Keepers refuse all other identities in the handshake. So the previous call did reach them.
	a.as(nodetest.RolePath("superuser")).then("Contribute", fails("net_peer_connection"), bytes.Repeat([]byte{7}, 32),
		"1").run()
	a.as("/workload/stranger").then("Verify", fails(unauthorized), string(text), nonce, ciphertext).run()
	a.as(lite).then("GetSecret", fails(unauthorized), "a/b").run()
}

func recovery(a application) {
	outcomes := a.as(nodetest.RolePath("recover")).then("Recover", ok()).run()
	if shards := shardsOf(a.t, outcomes[0]); len(shards) != 3 {
		a.t.Errorf("%d shards", len(shards))
	}
	// Difference: restore is refused on an unsealed cluster (SPIKE: initializes again).
	a.as(nodetest.RolePath("restore")).then("Restore", fails(badRequest), 1, shardsOf(a.t, outcomes[0])[1]).run()
	// Without the role, the SDK sends no request.
	for _, method := range []string{"Recover", "Restore"} {
		s := a.as(nodetest.RolePath("superuser")).then(method, ok())
		if method == "Restore" {
			s = a.as(nodetest.RolePath("superuser")).then(method, ok(), 1, [32]byte{1})
		}
		if o := run(a.t, s.environment(), session{a.constructor, s.calls})[0]; !strings.Contains(o.Fatal,
			"can only be performed from SPIKE Pilot") {
			a.t.Errorf("%s as superuser: %+v", method, o)
		}
	}
}

func shardsOf(t *testing.T, o outcome) map[int][32]byte {
	t.Helper()
	var shards map[int][32]byte
	if err := json.Unmarshal(o.Value, &shards); err != nil {
		t.Fatalf("%s: %v", o.Value, err)
	}
	return shards
}

// restore stops every process, so that the Keepers are empty. Then the shares exported before
// unseal the cluster. Each is given to another peer.
func restore(t *testing.T, c *nodetest.Cluster, called map[string]bool) {
	at := func(peer int) application { return application{t, c, peer % 3, "New", called} }
	su := nodetest.RolePath("superuser")
	at(0).as(su).then("PutSecret", ok(), "kept", map[string]string{"k": "v"}).run()
	shards := shardsOf(t, at(0).as(nodetest.RolePath("recover")).then("Recover", ok()).run()[0])
	for i := range 3 {
		c.StopKeeper(i)
		c.Stop(i)
	}
	for i := range 3 {
		c.StartKeeper(i)
		c.Start(i)
	}
	leader := c.WaitLeader()
	at(leader).as(su).then("GetSecret", fails(notReady), "kept").run()
	type status struct {
		ShardsCollected, ShardsRemaining int
		Restored                         bool
	}
	progress := func(want status) func([]byte) {
		return func(b []byte) {
			var got status
			// Use the field names of the SDK, not its JSON tags.
			fields := map[string]any{}
			if err := json.Unmarshal(b, &fields); err != nil {
				t.Errorf("%s: %v", b, err)
			}
			for name, v := range fields {
				switch n, _ := v.(float64); strings.ToLower(name) {
				case "shardscollected", "collected":
					got.ShardsCollected = int(n)
				case "shardsremaining", "remaining":
					got.ShardsRemaining = int(n)
				case "restored":
					got.Restored, _ = v.(bool)
				}
			}
			if got != want {
				t.Errorf("%s, want %+v", b, want)
			}
		}
	}
	restorer := nodetest.RolePath("restore")
	at(leader+1).as(restorer).
		then("Restore", fails(badRequest), 2, shards[1]). // the shares given before still count
		then("Restore", ok(progress(status{1, 1, false})), 1, shards[1]).
		run()
	at(leader).as(restorer).then("Restore", ok(progress(status{2, 0, true})), 3, shards[3]).run()
	c.WaitReady()
	for i := range 3 {
		at(i).as(su).then("GetSecret", ok(map[string]any{"data": map[string]string{"k": "v"}}), "kept").run()
	}
}

// The page for SPIKE's users lists every setting that a peer reads under one of SPIKE's names.
func TestTheDocumentNamesTheSettings(t *testing.T) {
	t.Parallel()
	doc, err := os.ReadFile("../../docs/compatibility.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, setting := range node.Settings.Settings {
		if len(setting.EnvVars) < 2 {
			continue
		}
		for _, name := range setting.EnvVars {
			if !strings.Contains(string(doc), name) {
				t.Errorf("docs/compatibility.md does not name %s", name)
			}
		}
	}
}
