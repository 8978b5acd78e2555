package cli_test

import (
	"bufio"
	"context"
	"encoding/json"
	"html"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/interop"
	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// TestSlowLogins runs scripts that each have a cluster, an identity provider, and certificates in files.
func TestSlowLogins(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:                "testdata/logins",
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			t := env.T().(testing.TB)
			c, issuer := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1}), jwtissuer.Start(t)
			setClusterEnv(env, c)
			env.Values["issuer"] = issuer
			env.Setenv("SPIKE_CONFIG_DIR", filepath.Join(env.WorkDir, "config"))
			env.Setenv("ISSUER", issuer.URL)
			env.Setenv("GITHUB", startFakeGitHub(t, issuer))
			env.Setenv("API", strings.TrimPrefix(c.Address(0), "https://"))
			env.Setenv("NEXUS", c.WorkloadSocket("/spike/nexus/nexus-1"))
			c.WriteCAFile(filepath.Join(env.WorkDir, "ca.pem"))
			for name, path := range map[string]string{
				"app":       "/workload/app",
				"superuser": nodetest.RolePath("superuser"),
			} {
				c.WriteSVIDFiles(path, filepath.Join(env.WorkDir, name+".pem"), filepath.Join(env.WorkDir, name+".key"))
			}
			if err := os.WriteFile(filepath.Join(env.WorkDir, "keys.json"), issuer.KeySet(), 0o600); err != nil {
				return err
			}
			return os.WriteFile(filepath.Join(env.WorkDir, "issuer.pem"), []byte(issuer.CAPEM), 0o600)
		},
	})
}

// cmdJWT FILE CLAIMS writes a JWT with the claims of a JSON object.
func cmdJWT(ts *testscript.TestScript, _ bool, args []string) {
	var claims jwtissuer.Claims
	ts.Check(json.Unmarshal([]byte(args[1]), &claims))
	jwt := ts.Value("issuer").(*jwtissuer.Issuer).Sign(claims)
	ts.Check(os.WriteFile(ts.MkAbs(args[0]), []byte(jwt+"\n"), 0o600))
}

// startFakeGitHub returns the URL of a server that gives JWTs to a job, as GitHub Actions does.
func startFakeGitHub(t testing.TB, issuer *jwtissuer.Issuer) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer job-token" || r.FormValue("api-version") == "" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		_ = json.NewEncoder(w).Encode(map[string]string{"value": issuer.Sign(jwtissuer.Claims{
			"aud": r.FormValue("audience"), "repository_id": "42", "ref": "refs/heads/main", "run_id": "7",
		})})
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// People log in at npm's oidc-provider, with the code flow and with the device flow.
func TestInteropOIDCLogin(t *testing.T) {
	t.Parallel()
	interop.Require(t, "node")
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	provider := exec.CommandContext(ctx, "node", "testdata/oidcprovider.mjs", "../bin/interop")
	issuer := startAndFind(t, provider, `issuer (\S+)\n`)[1]
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	clitest.Run(t, c, "login", "rule", "put", "payments", "--provider", "oidc", "--issuer", issuer,
		"--audience", "spikectl", "--scope", "groups", "--claim", "groups=payments",
		"--identity", "/corp/payments/{sub}", "--allow-device-flow")
	clitest.Run(t, c, "policy", "create", "--name", "payments", "--permissions", "read", "--path-pattern",
		"prefix:pay/",
		"--spiffeid-pattern", "glob:spiffe://"+nodetest.LoginDomain+"/corp/payments/*")
	clitest.Run(t, c, "secret", "put", "pay/db", "password=hunter2")

	dir := t.TempDir()
	c.WriteCAFile(filepath.Join(dir, "ca.pem"))
	spikectl := func(args ...string) *exec.Cmd {
		cmd := exec.CommandContext(ctx, filepath.Join(programs, "spikectl"), args...)
		cmd.Env = []string{
			"SPIKE_CONFIG_DIR=" + dir, "SPIKE_CA=" + filepath.Join(dir, "ca.pem"),
			"SPIKE_NEXUS_API_URLS=" + c.Address(0), "SPIKE_TRUST_ROOT=" + nodetest.TrustDomain,
		}
		return cmd
	}
	for person, flag := range map[string]string{"ann": "--no-browser", "bob": "--device"} {
		login := spikectl("login", flag)
		prompt := startAndFind(t, login, `(?:code (\S+) .*)?\n  (http\S+)\n`)
		submitForms(t, prompt[2], url.Values{"login": {person}, "password": {"any"}, "user_code": {prompt[1]}})
		if err := login.Wait(); err != nil {
			t.Fatalf("login %s: %v", flag, err)
		}
		for command, want := range map[string]string{
			"whoami":            "/corp/payments/" + person,
			"secret get pay/db": "hunter2",
		} {
			if out, err := spikectl(strings.Fields(command)...).CombinedOutput(); !strings.Contains(string(out), want) {
				t.Errorf("%s after login %s: %v: %s", command, flag, err, out)
			}
		}
	}
}

// startAndFind starts a program, and returns the groups of pattern as soon as its output matches.
func startAndFind(t *testing.T, cmd *exec.Cmd, pattern string) []string {
	t.Helper()
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd.Stdout, cmd.Stderr = writer, writer
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	writer.Close()
	output, lines := "", bufio.NewScanner(reader)
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		for lines.Scan() {
			t.Log(lines.Text())
		}
		reader.Close()
	})
	for lines.Scan() {
		output += lines.Text() + "\n"
		if groups := regexp.MustCompile(pattern).FindStringSubmatch(output); groups != nil {
			return groups
		}
	}
	t.Fatalf("%s has ended; is it installed (tools/install-interop)?\n%s", cmd, output)
	return nil
}

// submitForms acts as a person with a browser. It opens a page, and submits forms until a page has none.
func submitForms(t *testing.T, address string, typed url.Values) {
	t.Helper()
	formPattern := regexp.MustCompile(`(?s)<form[^>]* action="([^"]+)".*?</form>`)
	inputPattern := regexp.MustCompile(`<input[^>]*\sname="([^"]+)"(?:[^>]*\svalue="([^"]*)")?`)
	cookies, _ := cookiejar.New(nil)
	browser := &http.Client{Jar: cookies}
	defer browser.CloseIdleConnections()
	response, err := browser.Get(address)
	for range 10 {
		if err != nil {
			t.Fatal(err)
		}
		page, _ := io.ReadAll(response.Body)
		response.Body.Close()
		if response.StatusCode != http.StatusOK {
			t.Fatalf("%s: %s\n%s", response.Request.URL, response.Status, page)
		}
		form := formPattern.FindStringSubmatch(string(page))
		if form == nil {
			return
		}
		fields := url.Values{}
		for _, input := range inputPattern.FindAllStringSubmatch(form[0], -1) {
			if fields.Set(input[1], input[2]); input[2] == "" {
				fields.Set(input[1], typed.Get(input[1]))
			}
		}
		action, _ := response.Request.URL.Parse(html.UnescapeString(form[1]))
		response, err = browser.PostForm(action.String(), fields)
	}
	t.Fatal("the provider shows one form after another")
}
