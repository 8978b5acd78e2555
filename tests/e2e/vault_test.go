package e2e

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// Each page in docs/vault-clients is played with the real program, as an application and at a follower. The leader
// is killed before the command in the middle, or before the only one.
func TestInteropVaultClients(t *testing.T) {
	t.Parallel()
	installed, err := filepath.Abs("../../bin")
	if err != nil {
		t.Fatal(err)
	}
	conda := filepath.Join(installed, "interop/vault")
	c := startDevCluster(t)
	operator := c.client(superuser)
	env := slices.Concat(c.prepareVaultApplication(), []string{
		"PATH=" + conda + "/bin:" + installed + "/vaultclients:/usr/bin:" + os.Getenv("PATH"), // Debian's Python
		"PLUGINS=" + conda + "/plugins",
	})
	for _, client := range []struct{ page, program, installer string }{
		{"cli", conda + "/bin/vault", "tools/install-interop"},
		{"agent", conda + "/bin/vault", "tools/install-interop"},
		{"sops", conda + "/bin/sops", "tools/install-interop"},
		{"opentofu", conda + "/bin/tofu", "tools/install-interop"},
		{"hvac", "/usr/lib/python3/dist-packages/hvac", "tools/install-interop"},
		{"go", installed + "/vaultclients/vaultapi", "make test-vault-libraries"},
		{"external-secrets", installed + "/vaultclients/externalsecrets", "make test-vault-libraries"},
	} {
		t.Run(client.page, func(t *testing.T) {
			if _, err := os.Stat(client.program); err != nil {
				t.Skipf("%s is missing; '%s' provides it", client.program, client.installer)
			}
			dir, leader := t.TempDir(), c.leader(operator)
			commands := readClientPage(t, "../../docs/vault-clients/"+client.page+".md", dir)
			env := append(slices.Clone(env), "HOME="+dir, "VAULT_ADDR="+c.vaultURL((leader+1)%len(c.urls)))
			for i, command := range commands {
				if i == len(commands)/2 {
					c.kill(peerName(leader))
					defer c.awaitConvergence(operator)
					defer c.start(peerName(leader))
				}
				if client.page == "hvac" { // it does not retry, and an election may outlast a request
					c.leader(operator)
				}
				command.run(t, dir, env)
			}
		})
	}
}

// The variables of "dev env" are enough for Vault's CLI, and give it the shell's role.
func TestInteropVaultWithDevEnv(t *testing.T) {
	t.Parallel()
	programs, err := filepath.Abs("../../bin/interop/vault/bin")
	if _, statErr := os.Stat(programs + "/vault"); err != nil || statErr != nil {
		t.Skip("vault is not installed; tools/install-interop needs micromamba for it")
	}
	c, dir := startDevCluster(t, "--peers", "1", "--keepers", "1"), t.TempDir()
	env := []string{"PATH=" + programs + ":" + bin + ":" + os.Getenv("PATH"), "HOME=" + dir, "DIR=" + c.dir}
	const shell = `eval "$(spikectl dev env --dir "$DIR" `
	for _, command := range []pageCommand{
		{shell + `)" && vault kv put secret/a b=c && spikectl secret get a`, []string{"b: c"}},
		{shell + `--role auditor)" && ! vault kv get secret/a`, []string{"permission denied"}},
		{shell + `)" && openssl x509 -in "$VAULT_CLIENT_CERT" -checkend 2592000`, []string{"will not expire"}},
	} {
		command.run(t, dir, env)
	}
}

// vaultURL returns the address of Vault's API at a peer. The peers' ports are ten apart.
func (c *cluster) vaultURL(peer int) string {
	const host = "https://127.0.0.1:"
	port, _ := strconv.Atoi(strings.TrimPrefix(c.env["VAULT_ADDR"], host))
	return host + strconv.Itoa(port+10*peer)
}

// prepareVaultApplication returns the variables of an application with a certificate and a service account's token.
// Both have all rights below app/, and on the transit keys.
func (c *cluster) prepareVaultApplication() []string {
	operator, issuer, dir := c.client(superuser), jwtissuer.Start(c.t), c.t.TempDir()
	rule := issuer.Rule("app", "/workload/app")
	rule.Claims = map[string][]any{"sub": {"system:serviceaccount:default:app"}}
	if _, err := operator.PutLoginRule(ctx, rule); err != nil {
		c.t.Fatal(err)
	}
	jwt := issuer.Sign(jwtissuer.Claims{"sub": "system:serviceaccount:default:app"})
	if err := os.WriteFile(dir+"/jwt", []byte(jwt), 0o600); err != nil {
		c.t.Fatal(err)
	}
	for i, domain := range []string{harness.TrustDomain, "login." + harness.TrustDomain} {
		for j, prefix := range []string{"app/", "spike/system/transit/"} {
			c.ctl("policy", "create", "--name", "app"+strconv.Itoa(2*i+j), "--spiffeid-pattern",
				"exact:spiffe://"+domain+"/workload/app", "--path-pattern", "prefix:"+prefix,
				"--permissions", "read,write,list,execute")
		}
	}
	c.ctl("dev", "identity", "add", "workload/app", "--write", dir, "--dir", c.dir)
	return []string{
		"VAULT_CACERT=" + c.env["VAULT_CACERT"], "VAULT_CLIENT_CERT=" + dir + "/svid.pem",
		"VAULT_CLIENT_KEY=" + dir + "/svid_key.pem", "JWT_FILE=" + dir + "/jwt",
	}
}

// pageCommand is a line for the shell, and texts that its output must have.
type pageCommand struct {
	line   string
	output []string
}

var fencedBlock = regexp.MustCompile("(?s)```(\\w+)\n(.*?)```")

// readClientPage returns the commands in the console blocks. It writes each block that begins with "# NAME" into dir.
func readClientPage(t *testing.T, page, dir string) (commands []pageCommand) {
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range fencedBlock.FindAllStringSubmatch(string(text), -1) {
		lines := strings.Split(strings.TrimSpace(block[2]), "\n")
		if name, isFile := strings.CutPrefix(lines[0], "# "); isFile {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(block[2]), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if block[1] != "console" {
			continue
		}
		for _, line := range lines {
			if command, ok := strings.CutPrefix(line, "$ "); ok {
				commands = append(commands, pageCommand{line: command})
			} else if line != "…" {
				commands[len(commands)-1].output = append(commands[len(commands)-1].output, line)
			}
		}
	}
	if len(commands) == 0 {
		t.Fatalf("%s has no commands", page)
	}
	return commands
}

func (p pageCommand) run(t *testing.T, dir string, env []string) {
	t.Helper()
	limit, cancel := context.WithTimeout(ctx, 2*timeout)
	defer cancel()
	cmd := exec.CommandContext(limit, "sh", "-c", p.line)
	cmd.Dir, cmd.Env, cmd.WaitDelay = dir, env, timeout
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", p.line, err, out)
	}
	for _, want := range p.output {
		if !strings.Contains(strings.Join(strings.Fields(string(out)), " "), strings.Join(strings.Fields(want), " ")) {
			t.Errorf("%s: the output lacks %q:\n%s", p.line, want, out)
		}
	}
}
