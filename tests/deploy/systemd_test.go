package deploy

import (
	"os/exec"
	"testing"
)

const serves = `
serves() { until systemctl status "spike-nexus@$1" | grep -q 'Status: "serving"'; do sleep 0.2; done; }
for peer in a b c; do serves $peer; done
`

// failsClosed shows that no service starts without its secret. "bare" has no check of its own.
const failsClosed = `
cat >/etc/systemd/system/bare.service <<'END'
[Service]
Type=oneshot
LoadCredential=db:/run/spike/secret-db
ExecStart=cp %d/db /run/bare
END
refused() {
	rm -f /run/bare
	if systemctl start bare; then exit 1; fi
	test "$(systemctl show -P ExecMainStatus bare)" = 243
	test ! -e /run/bare
	systemctl reset-failed bare
}
systemctl start bare
test "$(cat /run/bare)" = s3cr3t

mv /etc/spike/client.env /etc/spike/away
refused
sed 's/:94.3/:1/g' /etc/spike/away >/etc/spike/client.env # no peer answers there
refused
mv /etc/spike/away /etc/spike/client.env

systemctl mask --runtime spike-secret-db@.service
mv /etc/systemd/system/spike-secret-db@.service /etc/spike/away
systemctl daemon-reload
if systemctl start app; then exit 1; fi
mv /etc/spike/away /etc/systemd/system/spike-secret-db@.service
systemctl unmask --runtime spike-secret-db@.service
systemctl restart spike-secret-db.socket
systemctl start app

spikectl policy delete host --yes
refused
if systemctl start app; then exit 1; fi
`

// The cluster of docs/systemd.md serves under a real systemd, from the units that users get. A peer that is killed or
// stands still comes back, and one with damaged data stays down. A service does not start without its secret.
func TestDeploySystemd(t *testing.T) {
	t.Parallel()
	inMachine(t, prepare(t), commands(t, "systemd.md")+serves+failsClosed+`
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
