package deploy

import (
	"os/exec"
	"testing"
)

const serves = `
serves() { until systemctl status "spike-nexus@$1" | grep -q 'Status: "serving"'; do sleep 0.2; done; }
for peer in a b c; do serves $peer; done
`

// The cluster of docs/systemd.md serves under a real systemd, from the units that users get. A peer that is killed or
// stands still comes back, and one with damaged data stays down.
func TestDeploySystemd(t *testing.T) {
	t.Parallel()
	inMachine(t, prepare(t), commands(t, "systemd.md")+serves+`
if spikectl status | grep -E 'ALARM.*(memory|identity)'; then exit 1; fi

systemctl kill -s KILL spike-nexus@b
until [ "$(systemctl show -P NRestarts spike-nexus@b)" = 1 ]; do sleep 0.2; done
serves b

mkdir /etc/systemd/system/spike-nexus@a.service.d
printf '[Service]\nWatchdogSec=3\n' >/etc/systemd/system/spike-nexus@a.service.d/soon.conf
systemctl daemon-reload
systemctl restart spike-nexus@a
serves a
systemctl kill -s STOP spike-nexus@a
until [ "$(systemctl show -P NRestarts spike-nexus@a)" = 1 ]; do sleep 0.2; done
serves a
test "$(spikectl secret get tenants/acme/db password)" = s3cr3t

echo damaged >/var/lib/private/spike/c/raft/marker
systemctl kill -s KILL spike-nexus@c
until [ "$(systemctl show -P ExecMainStatus spike-nexus@c)" = 65 ]; do sleep 0.2; done
while [ "$(systemctl show -P ActiveState spike-nexus@c)" = deactivating ]; do sleep 0.2; done
test "$(systemctl show -P ActiveState spike-nexus@c)" = failed
for unit in deploy/systemd/*@.service; do systemd-analyze security --offline=yes --threshold=15 $unit >/dev/null; done
`)
}

// The same cluster serves from the Debian package of a release.
func TestDeployPackage(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("dpkg"); err != nil {
		t.Skip("SKIPPED: the package is installed only where dpkg is")
	}
	dir := prepare(t)
	images(t, dir)
	inMachine(t, dir, "dpkg --install dist/*.deb\n"+commands(t, "systemd.md", "Identities", "Settings", "Start")+serves)
}
