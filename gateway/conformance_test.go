package gateway_test

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

// programs are the S3 clients that people use, and what they do with the bucket "clients". Their
// settings come from the environment.
var programs = map[string]string{
	"aws": `aws s3 sync tree s3://clients/aws --only-show-errors
		aws s3 cp big s3://clients/big --only-show-errors
		aws s3 mv s3://clients/big s3://clients/moved --only-show-errors
		aws s3 sync s3://clients/aws back --only-show-errors
		aws s3 cp s3://clients/moved big.back --only-show-errors
		diff -r tree back
		cmp big big.back
		aws s3 rm s3://clients --recursive --only-show-errors`,
	"rclone": `export RCLONE_CONFIG_GW_TYPE=s3 RCLONE_CONFIG_GW_PROVIDER=Other
		export RCLONE_CONFIG_GW_ENV_AUTH=true RCLONE_CONFIG_GW_ENDPOINT=$AWS_ENDPOINT_URL RCLONE_CA_CERT=$AWS_CA_BUNDLE
		unset AWS_CA_BUNDLE # rclone 1.60 cannot read it
		rclone copy tree gw:clients/rclone
		rclone copy big gw:clients/rclone/sub --s3-upload-cutoff 6M --s3-chunk-size 5M
		rclone check tree gw:clients/rclone --one-way --download
		rclone move gw:clients/rclone gw:clients/moved
		rclone check tree gw:clients/moved --one-way
		rclone purge gw:clients/moved`,
	"restic": `export RESTIC_REPOSITORY=s3:$AWS_ENDPOINT_URL/clients/restic
		export RESTIC_PASSWORD=test RESTIC_CACHE_DIR=$PWD/cache
		restic() { command restic --cacert "$AWS_CA_BUNDLE" "$@"
		}
		restic init
		restic backup tree big
		rm -r tree/dir
		restic backup tree big
		restic forget --keep-last 1 --prune
		restic check --read-data
		restic restore latest --target restored
		cmp big "$(find restored -name big)"`,
	"s3cmd": `host=${AWS_ENDPOINT_URL#https://}
		s3() {
			s3cmd --config=/dev/null --access_key=$AWS_ACCESS_KEY_ID --secret_key="$AWS_SECRET_ACCESS_KEY" \
				--host=$host --host-bucket=$host --ca-certs=$AWS_CA_BUNDLE "$@"
		}
		s3 sync tree/ s3://clients/s3cmd/
		s3 put big s3://clients/big --multipart-chunk-size-mb=5
		s3 get s3://clients/big big.back
		cmp big big.back
		s3 ls s3://clients/s3cmd/
		s3 del --recursive --force s3://clients/`,
}

// shell runs a script with an access key in its environment.
func shell(t *testing.T, g *gatewaytest.Gateway, id, dir, script string, env ...string) []byte {
	ctx, cancel := context.WithTimeout(t.Context(), 25*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-exc", script)
	cmd.Dir, cmd.Env = dir, slices.Concat(os.Environ(), env, []string{
		"AWS_ACCESS_KEY_ID=" + id, "AWS_SECRET_ACCESS_KEY=" + gatewaytest.SecretOf(id),
		"AWS_ENDPOINT_URL=https://" + g.S3Address(), "AWS_DEFAULT_REGION=us-east-1", "AWS_CA_BUNDLE=" +
			g.Backends["de-1"].CA,
	})
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Errorf("%v\n%s", err, out)
	}
	return out
}

// TestConformance lets the programs that people use, and two suites of others, work with a gateway. It
// is a tier of its own: "make test-clients" runs it.
func TestConformance(t *testing.T) {
	if os.Getenv("SPIKE_TEST_S3") == "" {
		t.Skip("make test-clients runs it")
	}
	w := gatewaytest.NewEnv(t, "de-2", "ch-1")
	for _, id := range []string{"suite", "main", "alt", "tenant"} {
		w.PutSecret("keys/"+id, "secret", gatewaytest.SecretOf(id), "tenant", id, "right", "own")
	}
	g := w.NewGateway("--region", "us-east-1").Start(t) // the suites expect that other regions are refused
	t.Run("versitygw", func(t *testing.T) { runVersitygw(t, g) })
	t.Run("s3-tests", func(t *testing.T) { runS3Tests(t, g) })
	g.CreateBucket(t, "clients")
	for program, script := range programs {
		t.Run(program, func(t *testing.T) {
			if _, err := exec.LookPath(program); err != nil {
				t.Skipf("NOT TESTED: %s is not installed", program)
			}
			dir := t.TempDir()
			for name, content := range map[string][]byte{
				"big":        testkit.RandomBytes(17 << 20),
				"tree/a b+c": testkit.RandomBytes(10),
				"tree/dir/ü": bytes.Repeat([]byte("x"), 70000),
				"tree/empty": nil,
			} {
				file := filepath.Join(dir, name)
				check(t, os.MkdirAll(filepath.Dir(file), 0o700))
				check(t, os.WriteFile(file, content, 0o600))
			}
			shell(t, g, "owner", dir, script)
		})
	}
}

// runVersitygw runs the suite of versitygw. That suite calls ./versitygw to create users, and finds a
// script there that creates access keys instead.
func runVersitygw(t *testing.T, g *gatewaytest.Gateway) {
	users := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user := regexp.MustCompile(`create-user -a (\S+) -s (\S+) -r (admin|userplus|user)$`).
			FindStringSubmatch(r.FormValue("line"))
		if user == nil {
			w.WriteHeader(http.StatusNotImplemented)
			return
		}
		// The suite's users name the buckets of its root user, so they are in that tenant. Policies give them rights.
		grant := map[string][2]string{
			"admin":    {"suite", "own"},
			"userplus": {"suite", "none"},
			"user":     {"suite", "none"},
		}[user[3]]
		g.PutSecret("keys/"+user[1], "secret", user[2], "tenant", grant[0], "right", grant[1])
		c := g.ClientWith(aws.Credentials{AccessKeyID: user[1], SecretAccessKey: user[2]})
		if len(user[2]) >= 16 {
			gatewaytest.AwaitCode(t, "NoSuchBucket", func() error {
				return testkit.ErrOf(c.ListObjectsV2(r.Context(), &s3.ListObjectsV2Input{Bucket: new("missing")}))
			})
		}
	}))
	defer users.Close()
	dir := t.TempDir()
	check(t, os.WriteFile(filepath.Join(dir, "versitygw"),
		[]byte("#!/bin/sh\nexec curl -sf --data-urlencode \"line=$*\" "+users.URL), 0o700))
	out := shell(t, g, "suite", "../tools/s3", `suite=$(go tool -n versitygw)
		unset AWS_CA_BUNDLE
		cd "$DIR"
		"$suite" test --allow-insecure --endpoint $AWS_ENDPOINT_URL full-flow --versioning-enabled || true`, "DIR="+dir)
	compare(t, "versitygw", out, `PASS \x1b\[0m(\S+)`)
}

// runS3Tests runs ceph/s3-tests, without the cases for Ceph's extensions and for whole features that the
// gateway lacks. It also leaves out those that expect tags in one order, which the library does not keep, and one that
// needs days to be seconds.
func runS3Tests(t *testing.T, g *gatewaytest.Gateway) {
	dir := os.Getenv("SPIKE_TEST_S3TESTS")
	if dir == "" {
		t.Skip("NOT TESTED: SPIKE_TEST_S3TESTS does not name a folder with ceph/s3-tests")
	}
	host, port, _ := strings.Cut(g.S3Address(), ":")
	config := fmt.Sprintf("[DEFAULT]\nhost=%s\nport=%s\nis_secure=True\nssl_verify=False\napi_name=\n[fixtures]\n"+
		"bucket prefix=ceph-{random}-\n", host, port)
	for section, id := range map[string]string{
		"s3 main":      "main",
		"s3 alt":       "alt",
		"s3 tenant":    "tenant",
		"iam":          "main",
		"iam root":     "main",
		"iam alt root": "alt",
	} {
		config += fmt.Sprintf("[%s]\nsecret_key=%s\naccess_key=%s\nuser_id=%[3]s\ndisplay_name=%[3]s\ntenant=%[3]s\n"+
			"email=%[3]s@example.org\n", section, gatewaytest.SecretOf(id), id)
	}
	file := filepath.Join(t.TempDir(), "s3tests.conf")
	check(t, os.WriteFile(file, []byte(config), 0o600))
	plugins, err := filepath.Abs("testdata")
	check(t, err)
	out := shell(t, g, "main",
		dir, `AWS_MAX_ATTEMPTS=1 ${PYTHON:-python3} -m pytest -p no:cacheprovider -W ignore -v --tb=short \
		-p qualify_buckets s3tests/functional/test_s3.py \
		-k 'not (_tags or obj_tagging or multipart_tagging or delete_marker_expiration)' \
		-m 'not (fails_on_aws or lifecycle_transition or (encryption and not sse_s3) or '\
'bucket_logging or cloud_transition or cloud_restore)' || true`,
		"S3TEST_CONF="+file, "PYTHONPATH="+plugins, "PYTHONDONTWRITEBYTECODE=1")
	compare(t, "s3-tests", out, `::(\S+) PASSED`)
}

// compare fails the test if a case of the baseline has not passed. With SPIKE_TEST_UPDATE set, it adds
// the other cases that passed. It never takes one out.
func compare(t *testing.T, suite string, out []byte, pass string) {
	check(t, os.WriteFile(filepath.Join(t.ArtifactDir(), suite+".log"), out, 0o644))
	var passed []string
	for _, found := range regexp.MustCompile(pass).FindAllSubmatch(out, -1) {
		passed = append(passed, string(found[1]))
	}
	file := filepath.Join("testdata", suite)
	text, err := os.ReadFile(file)
	check(t, err)
	baseline := strings.Fields(string(text))
	for _, name := range baseline {
		if !slices.Contains(passed, name) {
			t.Errorf("%s has passed before", name)
		}
	}
	t.Logf("%d cases pass, and the baseline has %d names", len(passed), len(baseline))
	if os.Getenv("SPIKE_TEST_UPDATE") != "" {
		all := slices.Compact(slices.Sorted(slices.Values(append(passed, baseline...))))
		check(t, os.WriteFile(file, []byte(strings.Join(all, "\n")+"\n"), 0o644))
	}
}
