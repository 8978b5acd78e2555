package deploy

import (
	"fmt"
	"os"
	"os/exec"
	"testing"
)

// The cluster of docs/systemd.md gets its identities from real SPIRE, as docs/spire.md sets it up. It outlives a
// restart of the agent, and an entry that would make a peer another program.
func TestDeploySPIRE(t *testing.T) {
	t.Parallel()
	var programs []string
	for _, program := range []string{"spire-server", "spire-agent"} {
		path, err := exec.LookPath(program)
		if err != nil {
			fmt.Fprintf(os.Stderr,
				"\n*** REAL SPIRE IS NOT TESTED: %s is not in PATH; 'make spire' builds it into bin/spire\n\n", program)
			t.Skip("SKIPPED: SPIRE is not here")
		}
		programs = append(programs, path)
	}
	dir := prepare(t)
	if out, err := exec.Command("cp", append(programs, dir+"/bin/")...).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	inMachine(t, dir, `
install bin/spire-* /usr/local/bin/
systemctl start dbus
`+commands(t, "systemd.md", "Install")+commands(t, "spire.md")+`
id() { echo unix:///run/spire/agent/api.sock; }
fetch() { runuser -u "$1" -- spire-agent api fetch x509 -socketPath /run/spire/agent/api.sock "${@:2}"; }
until fetch root; do sleep 0.2; done # the agent has heard of the entries
`+commands(t, "systemd.md", "Settings", "Start")+`
if spikectl status | grep -i 'alarm.*identity'; then exit 1; fi

entries() { spikectl spire entries --create --server-socket /run/spire/server/api.sock \
	--parent spiffe://spike.ist/host/desk "$@"; }
entries --peer a --selector systemd:id:spike-nexus@b.service --role lite=unix:user:daemon
until fetch daemon; do sleep 0.2; done
systemctl restart spire-agent
until fetch daemon; do sleep 0.2; done
spikectl status --wait 60s
if spikectl status | grep -i 'alarm.*identity'; then exit 1; fi
for port in 9453 9463 9473; do
	test "$(SPIKE_NEXUS_API_URLS=https://127.0.0.1:$port spikectl secret get tenants/acme/db password)" = s3cr3t
done

# A client without SPIFFE compares the name of the peer.
mkdir svid; fetch root -write svid
curl --fail --silent --cacert svid/bundle.0.pem --cert svid/svid.0.pem --key svid/svid.0.key \
	https://localhost:9463/v1/sys/status | grep -q '"leader"'
`)
}
