package deploy

import (
	"os/exec"
	"testing"
)

// The cluster of docs/containers.md serves from the images of a release, without rights. A peer whose
// container was removed comes back with its data.
func TestDeployContainers(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("podman"); err != nil {
		t.Skip("SKIPPED: the images are run only where podman is installed")
	}
	dir := prepare(t)
	images(t, dir)
	inMachine(t, dir, `
mkdir -p /etc/containers
printf '[storage]\ndriver = "overlay"\nrunroot = "/run/containers/storage"\ngraphroot = "%s/storage"\n' "$PWD" \
	>/etc/containers/storage.conf
printf '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n' >/etc/containers/containers.conf
podman info >/dev/null || exit 77 # containers cannot run here
install bin/* /usr/local/bin/
`+commands(t, "containers.md")+`
podman rm --force --time 20 a
contain nexus a --data-dir /data --listen 127.0.0.1:9453 --peer-listen 127.0.0.1:9455 \
	--metrics-listen 127.0.0.1:9456 --peers $PEERS --keepers $KEEPERS
spikectl status --wait 60s
test "$(spikectl secret get tenants/acme/db password)" = s3cr3t
! spikectl status | grep ALARM.*memory
`)
}
