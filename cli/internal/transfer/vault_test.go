package transfer_test

import (
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/transfer"
	"github.com/spike-ha/spike-ha/cli/internal/vaultpolicy"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// vaultServer is a real Vault, to which the environment points.
type vaultServer struct{ address string }

func startVault(t *testing.T) vaultServer {
	program, err := exec.LookPath(must(filepath.Abs("../../../bin/interop/vault/bin/vault")))
	if err != nil {
		if program, err = exec.LookPath("vault"); err != nil {
			t.Skip("this test needs the program vault; run tools/install-interop")
		}
	}
	var log nodetest.SafeBuffer
	var v vaultServer
	for attempt := 0; v.address == ""; attempt++ { // Vault cannot choose its port, and another test may take a free one
		listener := nodetest.Listen(t, "127.0.0.1:0")
		listener.Close()
		address, exited := listener.Addr().String(), make(chan struct{})
		server := exec.CommandContext(t.Context(), program, "server", "-dev", "-dev-root-token-id=root",
			"-dev-no-store-token", "-dev-listen-address="+address)
		server.Stdout, server.Stderr, server.Env = &log, &log,
			[]string{"HOME=" + t.TempDir(), "PATH=" + os.Getenv("PATH")}
		must(0, server.Start())
		go func() { _ = server.Wait(); close(exited) }()
		t.Cleanup(func() { <-exited })
		nodetest.Eventually(t, "Vault starts", func() error {
			select {
			case <-exited:
				return nil
			default:
			}
			if !strings.Contains(log.String(), "Root Token:") {
				return fmt.Errorf("its log: %s", log.String())
			}
			v.address = "http://" + address
			return nil
		})
		if v.address == "" && attempt == 3 {
			t.Fatal(log.String())
		}
	}
	nodetest.Eventually(t, "the engine is ready", func() error {
		_, err := v.try("GET", "secret/config", "")
		return err
	})
	t.Setenv("VAULT_ADDR", v.address)
	t.Setenv("VAULT_TOKEN", "root")
	return v
}

func (v vaultServer) try(method, path, body string) ([]byte, error) {
	request := must(http.NewRequest(method, v.address+"/v1/"+path, strings.NewReader(body)))
	request.Header.Set("X-Vault-Token", "root")
	response := must(http.DefaultClient.Do(request))
	defer response.Body.Close()
	content := must(io.ReadAll(response.Body))
	if response.StatusCode >= 300 {
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, response.Status, content)
	}
	return content, nil
}

// run sends requests, one in each line: METHOD PATH BODY.
func (v vaultServer) run(script string) {
	for line := range strings.Lines(script) {
		words := append(strings.SplitN(strings.TrimSpace(line), " ", 3), "")
		must(v.try(words[0], words[1], words[2]))
	}
}

func (v vaultServer) putPolicy(name, text string) {
	must(v.try("PUT", "sys/policies/acl/"+name, string(must(json.Marshal(map[string]string{"policy": text})))))
}

func (v vaultServer) newToken(policies ...string) string {
	var response struct{ Auth map[string]any }
	must(0, json.Unmarshal(must(v.try("POST", "auth/token/create",
		fmt.Sprintf(`{"policies":%s}`, must(json.Marshal(policies))))), &response))
	return response.Auth["client_token"].(string)
}

// compare checks each version that Vault has of a secret, and the metadata.
func (v vaultServer) compare(t *testing.T, cl *client.Client, name, path string) {
	t.Helper()
	var want struct {
		Data struct {
			Current  secret.Version    `json:"current_version"`
			Custom   map[string]string `json:"custom_metadata"`
			CAS      bool              `json:"cas_required"`
			Versions map[secret.Version]struct {
				Deletion string `json:"deletion_time"`
			}
		}
	}
	must(0, json.Unmarshal(must(v.try("GET", "secret/metadata/"+name, "")), &want))
	got := must(cl.Metadata(t.Context(), path))
	if got.CurrentVersion != want.Data.Current || len(got.Versions) != len(want.Data.Versions) ||
		got.CASRequired != want.Data.CAS || fmt.Sprint(got.Custom) != fmt.Sprint(want.Data.Custom) {
		t.Errorf("%s: %+v instead of %+v", name, got, want)
	}
	for _, info := range got.Versions {
		var version struct {
			Data struct{ Data json.RawMessage }
		}
		content, vaultErr := v.try("GET", fmt.Sprintf("secret/data/%s?version=%d", name, info.Version), "")
		_ = json.Unmarshal(content, &version)
		_, response, err := cl.GetValues(t.Context(), path, info.Version)
		if (err == nil) != (vaultErr == nil) || string(response.Values) != string(version.Data.Data) {
			t.Errorf("%s, version %d: %s, %v instead of %s",
				name, info.Version, response.Values, err, version.Data.Data)
		}
		if expires, _ := time.Parse(time.RFC3339, want.Data.Versions[info.Version].Deletion); err == nil &&
			(info.Expires == nil) != expires.IsZero() {
			t.Errorf("%s, version %d expires at %v instead of %v", name, info.Version, info.Expires, expires)
		}
	}
}

func TestInteropImportFromVault(t *testing.T) {
	v := startVault(t)
	c, cluster := newCluster(t)
	v.run(`POST secret/data/json {"data":{"big":12345678901234567890,"f":1.10,"l":[null,true,{"a":"<é>"}]}}
		POST secret/data/a%20b/%C3%A9%3F%25%23 {"data":{"k":"v"}}
		POST secret/data/a%20b {"data":{}}
		POST secret/metadata/empty {"custom_metadata":{"owner":"shop"},"cas_required":true}
		POST secret/data/expiring {"data":{"k":"stays"}}
		POST secret/metadata/expiring {"delete_version_after":"100h"}
		POST secret/data/expiring {"data":{"k":"expires"}}
		POST secret/data/gone {"data":{"k":"v"}}
		POST secret/metadata/history {"max_versions":12}
		POST sys/mounts/old {"type":"kv"}
		POST old/dir/one {"k":"1"}`)
	for i := range 15 {
		v.run(fmt.Sprintf(`POST secret/data/history {"data":{"k":"%d"}}`, i+1))
	}
	v.run(`POST secret/delete/history {"versions":[5,15]}
		POST secret/destroy/history {"versions":[7]}`)
	clitest.Run(t, c, "import", "vault", "--dry-run")
	if paths := must(cluster.Client.List(t.Context(), types.ListRequest{})).Keys; len(paths) > 0 {
		t.Errorf("the dry run wrote %v", paths)
	}
	t.Log(clitest.Run(t, c, "import", "vault"))
	if out := clitest.Run(t, c, "import", "vault"); !strings.Contains(out, "0 created, 0 updated, 8 unchanged") {
		t.Error(out)
	}
	v.run(`POST secret/data/history {"data":{"k":"16"}}
		POST secret/destroy/history {"versions":[8]}
		DELETE secret/data/gone
		POST old/dir/one {"k":"2"}`)
	for range 2 {
		clitest.Run(t, c, "import", "vault", "--final")
	}
	for name, path := range map[string]string{
		"json": "json", "a%20b/%C3%A9%3F%25%23": "a b/é?%#", "a%20b": "a b", "empty": "empty", "expiring": "expiring",
		"gone": "gone", "history": "history",
	} {
		v.compare(t, cluster.Client, name, "secret/"+path)
	}
	clitest.Run(t, c, "import", "vault", "old/dir", "--to", "/")
	if got := historyOf(t, cluster.Client, "old/dir/one") + ", " +
		historyOf(t, cluster.Client, "one"); got != "1 2, 2" {
		t.Errorf("from version 1 of KV: %s", got)
	}

	v.run(`POST sys/mounts/transit {"type":"transit"}
		POST old/badkey {"a\nb":"hunter2"}
		POST old/hidden {"k":"v"}
		POST old/locked/s {"k":"v"}`)
	v.putPolicy("reader", `path "old/*" {capabilities=["read","list"]} path "transit/*" {capabilities=["read"]}
		path "old/hidden" {capabilities=["deny"]} path "old/locked*" {capabilities=["deny"]}`)
	t.Setenv("VAULT_TOKEN", v.newToken("reader"))
	out, status := clitest.Try(c, "import", "vault", "--to", "second", "--format", "json")
	var report transfer.Report
	must(0, json.NewDecoder(strings.NewReader(out)).Decode(&report))
	var names []string
	for _, problem := range report.Problems {
		names = append(names, problem.Name)
	}
	if status != 2 || fmt.Sprint(names) != "[transit/ old/locked/ old/badkey old/hidden]" ||
		report.Secrets.Created != 1 || strings.Contains(out, "hunter2") {
		t.Errorf("status %d: %s", status, out)
	}
	t.Setenv("VAULT_TOKEN", "root")
	v.run("DELETE old/dir/one\nPOST old/dir/two {\"k\":\"v\"}")
	if out, _ := clitest.Try(c, "import", "vault", "old/dir", "--to", "/"); !strings.Contains(out, "no longer has it") {
		t.Error(out)
	}

	file := filepath.Join(t.TempDir(), "policies.yaml")
	v.putPolicy("shop", `path "secret/data/shop/*" {capabilities=["read"]}`)
	out, _ = clitest.Try(c, "import", "vault-policies", "--map", "shop=exact:spiffe://a/shop", "--out", file,
		"--mount", "secret=", "--allow-wider-read")
	t.Log(out)
	clitest.Run(t, c, "policy", "apply", "--file", file)
	if rights := must(cluster.Client.Rights(t.Context(), "spiffe://a/shop", "shop/db")).Rights; len(rights) != 1 {
		t.Errorf("rights: %v: %s", rights, out)
	}
}

// Vault itself says what a token with two random policies may do.
func TestInteropTranslationGrantsNoMoreThanVault(t *testing.T) {
	v, random := startVault(t), rand.New(rand.NewPCG(1, 2))
	pick := func(words string) string { list := strings.Fields(words); return list[random.IntN(len(list))] }
	names := strings.Fields("a b ab a/a a/b a/ab b/a b/b ab/b a/a/a a/b/a b/a/b")
	var paths []string
	for _, name := range names {
		paths = append(paths, "secret/data/"+name, "secret/metadata/"+name)
	}
	id, granted := nodetest.ExactPattern("spiffe://a/b"), 0
	for range 200 {
		in := vaultpolicy.Input{
			Policies:        map[string]string{},
			Identities:      map[string][]secret.Pattern{"p": {id}, "q": {id}},
			Mounts:          []vaultpolicy.Mount{{Path: "secret", KVVersion: 2}},
			AllowWiderWrite: true,
			AllowWiderRead:  random.IntN(2) == 0,
		}
		for _, name := range []string{"p", "q"} {
			for range 1 + random.IntN(3) {
				in.Policies[name] += fmt.Sprintf("path %q {capabilities=[%s]}\n",
					pick("secret/data/ secret/data/ secret/+/ +/data/ secret/metadata/ secret/")+
						pick("* * a* a/* a a/b + +/b +/* a/+ a/a* +/a/*"),
					pick(`"read" "read" "deny" "create" "create","update" "read","create","update"`))
			}
			v.putPolicy(name, in.Policies[name])
		}
		var vault struct{ Data map[string][]string }
		must(0, json.Unmarshal(must(v.try("POST", "sys/capabilities",
			string(must(json.Marshal(map[string]any{"token": v.newToken("p", "q"), "paths": paths}))))), &vault))
		var compiled []*policy.Compiled
		for _, p := range must(vaultpolicy.Translate(in)).Policies {
			compiled = append(compiled, must(policy.Compile(secret.Policy{
				Name:        p.Name,
				SPIFFEID:    p.SPIFFEID,
				Path:        p.Path,
				Permissions: must(secret.ParsePermissions(p.Permissions)),
			})))
		}
		for _, name := range names {
			check := func(permission secret.Permission, endpoint, capability string) {
				if !policy.NewSet(compiled...).Decide(secret.Caller{ID: id.Text}, permission, secret.Path(name)).
					Allowed {
					return
				}
				if granted++; !slices.Contains(vault.Data["secret/"+endpoint+"/"+name], capability) {
					t.Fatalf("only the translation grants %s on %s/%s: %v", capability, endpoint, name, in.Policies)
				}
			}
			check(secret.Read, "data", "read")
			check(secret.Write, "data", "create")
			check(secret.Write, "data", "update")
			if !in.AllowWiderRead {
				check(secret.Read, "metadata", "read")
			}
		}
	}
	if granted < 200 {
		t.Errorf("only %d rights were translated", granted)
	}
}
