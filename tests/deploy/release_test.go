package deploy

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// A release has the same bytes each time, and what it packs runs.
func TestDeployRelease(t *testing.T) {
	t.Parallel()
	const version = "v0.0.1"
	var sums [2][]byte
	dir := t.TempDir()
	for i := range sums {
		build := exec.Command("make", "-C", "../..", "release", "RELEASE="+version, "ONLY=linux/"+runtime.GOARCH,
			"OUT="+dir)
		if out, err := build.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		var err error
		if sums[i], err = os.ReadFile(filepath.Join(dir, "SHA256SUMS")); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(sums[0], sums[1]) {
		t.Errorf("two builds differ:\n%s\n%s", sums[0], sums[1])
	}
	for _, kind := range []string{
		".tar.gz", ".deb", "nexus_" + version, "keeper_" + version, ".image.tar", ".sbom.json", "_kubernetes.yaml",
	} {
		if !strings.Contains(string(sums[0]), kind) {
			t.Errorf("no %s among\n%s", kind, sums[0])
		}
	}
	name := "spike-ha_" + version + "_linux_" + runtime.GOARCH
	script := "set -e; cd " + dir + "; sha256sum --check --quiet SHA256SUMS; tar -xzf " + name + ".tar.gz; cd " + name +
		`
bin/spikectl version
bin/nexus --version
bin/keeper --version
ls docs/setup.md deploy/systemd/spike-nexus@.service deploy/helm/spike-ha/Chart.yaml man/nexus.1
bash -n completions/spikectl.bash
! command -v dpkg-deb >/dev/null || dpkg-deb --contents ../*.deb`
	out, err := exec.Command("bash", "-c", script).CombinedOutput()
	if err != nil || strings.Count(string(out), version) < 3 {
		t.Fatalf("%v\n%s", err, out)
	}
	t.Logf("%s", out)
}
