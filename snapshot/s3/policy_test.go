//go:build !minio

package s3_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	awss3 "github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/s3"
)

// allow combines the documents of deploy/s3 into one bucket policy. Each document gets the user
// with its name. Stores without user policies need this form.
func allow(t testing.TB, s *s3server.Server, bucket, prefix string, names ...string) {
	t.Helper()
	var policy struct {
		Version   string
		Statement []map[string]any
	}
	for _, name := range names {
		raw, err := os.ReadFile(filepath.Join("..", "..", "deploy", "s3", name+".json"))
		if err != nil {
			t.Fatal(err)
		}
		var document struct {
			Version   string
			Statement []map[string]any
		}
		d := json.NewDecoder(
			strings.NewReader(strings.NewReplacer("BUCKET", bucket, "PREFIX", prefix).Replace(string(raw))))
		d.DisallowUnknownFields()
		if err := d.Decode(&document); err != nil {
			t.Fatal(err)
		}
		for _, statement := range document.Statement {
			statement["Sid"] = name + statement["Sid"].(string)
			statement["Principal"] = map[string]any{"AWS": []string{name}}
			policy.Statement = append(policy.Statement, statement)
		}
		policy.Version = document.Version
	}
	b, err := json.Marshal(policy)
	if err != nil {
		t.Fatal(err)
	}
	text := string(b)
	if _, err := s.Client(t).PutBucketPolicy(t.Context(),
		&awss3.PutBucketPolicyInput{Bucket: &bucket, Policy: &text}); err != nil {
		t.Fatal(err)
	}
}

// Each of the three roles can do its work with its policy, and nothing else.
func TestSlowLeastPrivilege(t *testing.T) {
	t.Parallel()
	s := s3server.Start(t)
	root := open(t, s.Bucket(t, "archive"))
	users := map[string]*s3server.Server{}
	for _, name := range []string{"writer", "restorer", "pruner"} {
		users[name] = s.User(t, name)
		if err := put(t.Context(), open(t, users[name].URL("archive")), "some/where/x", "x"); !errors.Is(err,
			snapshot.ErrForbidden) {
			t.Fatalf("%s, before there is a policy: %v", name, err)
		}
	}
	allow(t, s, "archive", "some/where", "writer", "restorer", "pruner")
	as := func(name string) *snapshot.Archive {
		return snapshot.New(open(t, users[name].URL("archive")), "some/where", t.TempDir())
	}

	// The writer ships, and a second one continues from its end. This also works with a backend
	// without conditional PUT.
	log := &source{}
	for n, options := range []string{"", "", "&conditional=false"} {
		log.grow(20)
		sh := shipper(snapshot.New(open(t, users["writer"].URL("archive")+options), "some/where", t.TempDir()), log,
			cluster)
		run(t, sh, func() {
			eventually(t, "everything is shipped", func() bool { return sh.Status().ShippedIndex == log.at() })
		})
		if n > 0 && sh.Status().Error != "" {
			t.Error(sh.Status().Error)
		}
	}
	list, err := as("writer").List(t.Context(), cluster)
	if err != nil || len(list) == 0 {
		t.Fatal(list, err)
	}
	object := "some/where/" + list[0].Name

	// A peer archives its audit log with these rights, and lists the archived files.
	records := snapshot.Header{
		ClusterID:    cluster,
		Incarnation:  1,
		WriterPeerID: "nexus-2",
		FirstIndex:   1,
		LastIndex:    9,
		Created:      time.Now(),
	}
	for _, want := range []error{nil, snapshot.ErrExists} {
		_, err := as("writer").PutAuditFile(t.Context(), records, box{}, func(w io.Writer) error {
			_, err := io.WriteString(w, "records")
			return err
		}, nil)
		if !errors.Is(err, want) {
			t.Errorf("%v, want %v", err, want)
		}
	}
	if logs, err := as("writer").ListAuditFiles(t.Context(), cluster, 1, "nexus-2"); err != nil || len(logs) != 1 ||
		logs[0].FirstIndex != 1 || logs[0].LastIndex != 9 {
		t.Errorf("%+v, %v", logs, err)
	}

	// The restorer reads everything.
	if got, last := replayed(t, as("restorer"), cluster); last != log.at() || !bytes.Equal(got, state(last)) {
		t.Errorf("to %d: %s", last, got)
	}

	// No role can do more than its work.
	if err := put(t.Context(), root, "elsewhere", "secret"); err != nil {
		t.Fatal(err)
	}
	can := map[string][]string{"writer": {"create"}, "restorer": {"open"}, "pruner": {"delete"}}
	for name, user := range users {
		b := open(t, user.URL("archive"))
		for what, try := range map[string]func(object string) error{
			"create": func(object string) error { return put(t.Context(), b, object+"-by-"+name, "x") },
			"open":   func(object string) error { _, err := get(t.Context(), b, object); return err },
			"delete": func(object string) error { return b.Delete(t.Context(), object) },
		} {
			if allowed := can[name][0] == what; what != "delete" || !allowed {
				if err := try(object); allowed && err != nil || !allowed && !errors.Is(err, snapshot.ErrForbidden) {
					t.Errorf("%s: %s below the prefix: %v", name, what, err)
				}
			}
			if err := try("elsewhere"); !errors.Is(err, snapshot.ErrForbidden) {
				t.Errorf("%s: %s outside the prefix: %v", name, what, err)
			}
		}
		for _, err := range b.List(t.Context(), "", "") {
			if !errors.Is(err, snapshot.ErrForbidden) {
				t.Errorf("%s lists the whole bucket: %v", name, err)
			}
		}
	}

	// The pruner lists and deletes.
	h, write := log.State()
	h.ClusterID, h.Incarnation, h.WriterPeerID, h.Created = cluster, 1, "nexus-1", time.Now()
	newest, _, err := as("writer").PutSnapshot(t.Context(), h, box{}, write, nil)
	if err != nil && !errors.Is(err, snapshot.ErrExists) {
		t.Fatal(err)
	}
	verified := map[string]bool{newest.Name: true}
	list, err = as("pruner").List(t.Context(), cluster)
	if err != nil {
		t.Fatal(err)
	}
	_, drop := snapshot.SplitByRetention(list, snapshot.Retention{}, verified)
	done, err := as("pruner").Prune(t.Context(), drop)
	if err != nil || done.DeletedCount != len(drop) || len(drop) == 0 {
		t.Errorf("%+v, %v", done, err)
	}
	if got, last := replayed(t, as("restorer"), cluster); last != log.at() || !bytes.Equal(got, state(last)) {
		t.Errorf("after pruning to %d: %s", last, got)
	}
	if _, err := as("writer").Prune(t.Context(), list); !errors.Is(err, snapshot.ErrForbidden) {
		t.Errorf("the writer prunes: %v", err)
	}

	// A probe tells each role its rights.
	for name, want := range map[string]s3.Capabilities{
		"writer": {
			CanCreateObjects: s3.ProbeYes,
			CanReadObjects:   s3.ProbeForbidden,
			CanListObjects:   s3.ProbeYes,
			CanDeleteObjects: s3.ProbeForbidden,
			ConditionalPut:   s3.ProbeYes,
			ConsistentList:   s3.ProbeYes,
			Versioning:       s3.ProbeNo,
			ObjectLock:       s3.ProbeForbidden,
		},
		"restorer": {
			CanCreateObjects: s3.ProbeForbidden,
			CanReadObjects:   s3.ProbeUnknown,
			CanListObjects:   s3.ProbeYes,
			CanDeleteObjects: s3.ProbeUnknown,
			ConditionalPut:   s3.ProbeUnknown,
			ConsistentList:   s3.ProbeUnknown,
			Versioning:       s3.ProbeUnknown,
			ObjectLock:       s3.ProbeForbidden,
		},
		"pruner": {
			CanCreateObjects: s3.ProbeForbidden,
			CanReadObjects:   s3.ProbeUnknown,
			CanListObjects:   s3.ProbeYes,
			CanDeleteObjects: s3.ProbeUnknown,
			ConditionalPut:   s3.ProbeUnknown,
			ConsistentList:   s3.ProbeUnknown,
			Versioning:       s3.ProbeUnknown,
			ObjectLock:       s3.ProbeForbidden,
		},
	} {
		got, err := open(t, users[name].URL("archive")).ProbeCapabilities(t.Context(), "some/where")
		if left := len(got.UndeletedProbeObjects); err != nil || left != map[string]int{"writer": 2}[name] {
			t.Errorf("%s: %d objects are left, %v", name, left, err)
		}
		if got.UndeletedProbeObjects, got.ClockSkew = nil, 0; got.String() != want.String() {
			t.Errorf("%s:\n%vinstead of\n%v", name, got, want)
		}
	}
	if list, err := as("restorer").List(t.Context(), [16]byte{}); err != nil ||
		slices.ContainsFunc(list, func(i snapshot.ObjectInfo) bool { return strings.Contains(i.Name, "probe") }) {
		t.Errorf("the archive shows what a probe left: %v", err)
	}
}
