package vault_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/api/vault"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

const someData = `{"data":{"a":"b"}}`

func TestPathsAreJudgedOnceAfterDecoding(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	nodetest.Put(t, c.operator, "other/db", "hidden")
	app := c.connect(0, appPath)
	app.expect(200, "PUT", "secret/data/app%2Fdb", someData)
	app.expect(200, "GET", "secret/data/app/db", "")
	app.expect(200, "GET", "secret%2Fdata%2Fapp%2Fdb", "")
	app.expect(403, "GET", "secret/data/other%2Fdb", "")
	app.expect(200, "PUT", "secret/data/app/%252E%252E%252Fother", someData)
	if got := app.expect(200, "LIST", "secret/metadata/app%2F", "").text("data.keys"); got !=
		`["%2E%2E%2Fother","db"]` {
		t.Errorf("keys: %s", got)
	}
	for _, path := range []string{
		"app/../other/db", "app/%2E%2E/other/db", "app%2F..%2Fother%2Fdb", "app//db", "app/%2Fdb", "/app/db",
		"app/./db", "app/db%00", "app/%FF", "app/" + strings.Repeat("x", 500),
	} {
		app.expect(400, "GET", "secret/data/"+path, "")
		app.expect(400, "PUT", "secret/data/"+path, someData)
		app.expect(400, "DELETE", "secret/metadata/"+path, "")
		app.expect(400, "LIST", "secret/metadata/"+path, "")
	}
	for _, path := range []string{
		"secret//data/other/db", "/secret/data/other/db", "sys/../secret/data/other/db",
		"auth/../secret/data/other/db", "transit/keys/..%2F..%2Fother%2Fdb",
	} {
		if r := c.connect(0, superuserPath).send("GET", "/v1/"+path, ""); r.status/100 != 4 {
			t.Errorf("%s: status %d", path, r.status)
		}
	}
}

func TestValuesComeBackAsTheyWereWritten(t *testing.T) {
	t.Parallel()
	const values = `{"big":12345678901234567890,"flag":true,"fraction":1.5,"list":["a",1],"nothing":null,` +
		`"object":{"":{"b":"c"}},"tls.crt":"dots","ключ":"unicode"}`
	app := newCluster(t, 1, nil).connect(0, appPath)
	app.expect(200, "PUT", "secret/data/app/db", `{"data":`+values+`}`)
	app.expect(200, "PATCH", "secret/data/app/db", `{"data":{"flag":true}}`)
	if r := app.expect(200, "GET", "secret/data/app/db", ""); !strings.Contains(r.raw, values) {
		t.Error(r.raw)
	}
}

func TestMountsStayInTheirFolders(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *node.Config) { cfg.Vault.Mounts = "kv/prod=app/prod,team=app/p,all=" })
	root := c.connect(0, superuserPath)
	nodetest.Put(t, c.operator, "app/p", "beside the folder")
	root.expect(200, "PUT", "kv/prod/data/db", someData)
	root.expect(200, "PUT", "team/data/own", someData)
	c.connect(0, appPath).expect(200, "GET", "all/data/app/prod/db", "")
	for path, want := range map[string]string{
		"kv/prod/metadata": `["db"]`,
		"team/metadata/":   `["own"]`,
		"all/metadata/app": `["p","p/","prod/"]`,
	} {
		if got := root.expect(200, "LIST", path, "").text("data.keys"); got != want {
			t.Errorf("%s: %s, want %s", path, got, want)
		}
	}
	for _, path := range []string{"../prod/db", "..%2Fprod%2Fdb", "", ".", "/", "rod/db"} {
		if r := root.send("GET", "/v1/team/data/"+path, ""); r.status/100 != 4 {
			t.Errorf("%q: status %d: %s", path, r.status, r.raw)
		}
	}
	root.expect(400, "LIST", "team/metadata/..", "")
	root.expect(400, "LIST", "team/metadata?after=../", "")
	root.expect(404, "GET", "secret/data/app/p", "")
	if got := root.expect(200, "GET", "sys/internal/ui/mounts/kv/prod/db", "").text("data.path"); got != "kv/prod/" {
		t.Errorf("mount: %s", got)
	}
	root.expect(403, "GET", "sys/internal/ui/mounts/kv/production", "")
}

func TestParseMountsRefusesAmbiguity(t *testing.T) {
	for _, text := range []string{
		"", "secret", "a=,a=x", "a=,a/b=x", "sys=", "auth/x=", "transit=", "a=../x", "a=spike/system", "{a}=", "a//b=",
	} {
		if mounts, err := vault.ParseMounts(text); err == nil {
			t.Errorf("%q gives %v", text, mounts)
		}
	}
}

func TestInvalidTokensAreRefused(t *testing.T) {
	t.Parallel()
	var clock nodetest.Clock
	c := newCluster(t, 3, func(cfg *node.Config) { cfg.Now = clock.Now })
	nodetest.Put(t, c.operator, "app/db", "value")
	var apps []caller
	for peer := range 3 {
		apps = append(apps, c.connect(peer, appPath))
	}
	login := func(as caller) string { return as.expect(200, "PUT", "auth/cert/login", "").text("auth.client_token") }
	child := func(token, ttl string) string {
		return apps[0].withToken(token).expect(200, "PUT", "auth/token/create", `{"ttl":"`+ttl+`"}`).
			text("auth.client_token")
	}
	// The certificate alone would be enough, so a 403 shows that the token is not ignored.
	check := func(status int, token string) {
		t.Helper()
		for _, app := range apps {
			for _, path := range []string{"secret/data/app/db", "auth/token/lookup-self"} {
				app.withToken(token).expect(status, "GET", path, "")
			}
		}
	}
	token := login(apps[0])
	check(200, token)
	check(403, token[:len(token)-2])
	check(403, "hvs.token-of-vault")
	check(403, login(newCluster(t, 1, nil).connect(0, appPath)))
	for _, path := range []string{"", "/workload/other", superuserPath} {
		c.connect(1, path).withToken(token).expect(403, "GET", "secret/data/app/db", "")
	}
	c.connect(1, "").withToken("svid").expect(403, "GET", "secret/data/app/db", "")

	revoked := login(apps[1])
	orphan := child(revoked, "30m")
	apps[2].withToken(revoked).expect(204, "PUT", "auth/token/revoke-self", "")
	check(403, revoked)
	check(403, orphan)

	bearer := c.loginWithJWT(0)
	check(200, bearer)
	if _, err := c.operator.RevokeSessions(t.Context(), types.RevokeRequest{Rule: "ci"}); err != nil {
		t.Fatal(err)
	}
	check(403, bearer)

	expired := child(token, "10m")
	check(200, expired)
	clock.Advance(11 * time.Minute)
	for _, app := range apps { // each peer takes the new time when it has compared clocks with the others
		nodetest.Eventually(t, "the token expires", func() error {
			if r := app.withToken(expired).send("GET", "/v1/secret/data/app/db", ""); r.status != 403 {
				return fmt.Errorf("status %d", r.status)
			}
			return nil
		})
	}
	check(200, token)
}

func TestRefusalsSayWhatToUseInstead(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	root := c.connect(0, superuserPath)
	for _, refusal := range []struct {
		status             int
		method, path, body string
		headers            []string
		words              string
	}{
		{404, "PUT", "secret/data/a", someData, []string{"X-Vault-Namespace", "team"}, "use a mount"},
		{404, "PUT", "auth/cert/login", "", []string{"X-Vault-Namespace", "team"}, "use a mount"},
		{404, "LIST", "sys/namespaces", "", nil, "use a mount"},
		{400, "PUT", "secret/data/a", someData, []string{"X-Vault-Wrap-TTL", "60"}, "let the receiver log in"},
		{400, "PUT", "auth/cert/login", "", []string{"X-Vault-Wrap-TTL", "1m"}, "let the receiver log in"},
		{400, "PUT", "sys/wrapping/unwrap", "", nil, "let the receiver log in"},
		{400, "PUT", "secret/data/a", someData, []string{"X-Vault-MFA", "totp:1"}, "identity provider"},
		{400, "PUT", "auth/approle/login", `{"role_id":"a","secret_id":"b"}`, nil, "AppRole is not supported"},
		{400, "PUT", "auth/renamed/login", `{"role_id":"a"}`, nil, "AppRole is not supported"},
		{400, "PUT", "auth/userpass/login/ann", `{"password":"a"}`, nil, "identity provider"},
		{400, "PUT", "auth/aws/login", `{"iam_request_url":"a"}`, nil, "by JWT and by certificate"},
		{404, "PUT", "pki/issue/web", `{"common_name":"a"}`, nil, "SPIRE"},
		{403, "PUT", "sys/policies/acl/app", `{"policy":""}`, nil, "spikectl"},
		{403, "GET", "sys/policy", "", nil, "spikectl"},
		{403, "PUT", "sys/mounts/kv", `{"type":"kv"}`, nil, "--vault-mounts"},
		{403, "PUT", "auth/cert/certs/app", "{}", nil, "spikectl"},
		{400, "PUT", "auth/token/create", `{"policies":["reader"]}`, nil, "rights of its parent"},
		{400, "PUT", "auth/token/create", `{"num_uses":1}`, nil, "rights of its parent"},
		{400, "PUT", "transit/keys/k", `{"exportable":true}`, nil, "never leaves"},
	} {
		r := root.expect(refusal.status, refusal.method, refusal.path, refusal.body, refusal.headers...)
		if !strings.Contains(r.text("errors"), refusal.words) {
			t.Errorf("%s: %s lacks %q", refusal.path, r.raw, refusal.words)
		}
	}
	root.expect(404, "LIST", "secret/metadata", "")
	root.expect(404, "LIST", "transit/keys", "")
}

// A follower responds to a write before it has applied it, so the next write begins with a stale view.
func TestPutAtAFollowerHasTheNewestMetadata(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	app := c.connect((c.WaitLeader()+1)%3, appPath)
	for n := range 20 {
		app.expect(204, "PUT", "secret/metadata/app/db", fmt.Sprintf(`{"custom_metadata":{"n":"%d"}}`, n))
		if r := app.expect(200, "PUT", "secret/data/app/db", someData); r.number("data.custom_metadata.n") != n {
			t.Errorf("after metadata %d: %s", n, r.raw)
		}
	}
}

func TestConcurrentPatchesLoseNoKey(t *testing.T) {
	t.Parallel()
	const writers, patches = 6, 4
	c := newCluster(t, 3, nil)
	app := c.connect(0, appPath)
	app.expect(200, "PUT", "secret/data/app/db", `{"data":{}}`)
	var all sync.WaitGroup
	for writer := range writers {
		app := c.connect(writer%3, appPath)
		all.Go(func() {
			for n := 0; n < patches; {
				r := app.send("PATCH", "/v1/secret/data/app/db", fmt.Sprintf(`{"data":{"%d-%d":"x"}}`, writer, n))
				if r.status == http.StatusOK {
					n++
				} else if r.status != http.StatusTooManyRequests {
					t.Errorf("status %d: %s", r.status, r.raw)
					return
				}
			}
		})
	}
	all.Wait()
	r := app.expect(200, "GET", "secret/data/app/db", "")
	if strings.Count(r.text("data.data"), `"x"`) != writers*patches ||
		r.number("data.metadata.version") != writers*patches+1 {
		t.Errorf("after %d patches: %s", writers*patches, r.raw)
	}
}

// Vault's clients send no id with a write. So the peer cannot tell a retry after a lost response from a new write.
func TestRetriedWriteIsAVersionOrAConflict(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	first, second := c.connect(0, appPath), c.connect(1, appPath)
	first.expect(200, "PUT", "secret/data/app/db", someData)
	if r := second.expect(200, "PUT", "secret/data/app/db", someData); r.number("data.version") != 2 {
		t.Errorf("the retry: %s", r.raw)
	}
	const withCAS = `{"data":{"a":"c"},"options":{"cas":2}}`
	first.expect(200, "PUT", "secret/data/app/db", withCAS)
	second.expect(400, "PUT", "secret/data/app/db", withCAS)
	if r := second.expect(200, "GET", "secret/data/app/db", ""); r.number("data.metadata.version") != 3 {
		t.Errorf("after the retry with cas: %s", r.raw)
	}
}

func TestOnlyWritesThatWereNotDoneAreRetried(t *testing.T) {
	if status := vault.StatusOfUnknownOutcome; status >= 500 || status < 400 ||
		slices.Contains([]int{http.StatusPreconditionFailed, http.StatusTooManyRequests}, status) {
		t.Errorf("Vault's clients would repeat a write with an unknown outcome after status %d", status)
	}
}
