package lifecycle_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/lifecycle"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	day          = 24 * time.Hour
	afterTenDays = "<Expiration><Days>10</Days></Expiration>"
	oldVersions  = "<NoncurrentVersionExpiration><NoncurrentDays>10</NoncurrentDays></NoncurrentVersionExpiration>"
	loneMarkers  = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
	oldUploads   = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>10</DaysAfterInitiation>" +
		"</AbortIncompleteMultipartUpload>"
)

var check = testkit.NoError

func document(filter, actions string) string {
	return "<LifecycleConfiguration><Rule><ID>r</ID><Filter>" + filter + "</Filter><Status>Enabled</Status>" + actions +
		"</Rule></LifecycleConfiguration>"
}

// fixture is a bucket with a worker. It is the worker's auditor, too.
type fixture struct {
	*lifecycle.Worker
	t            *testing.T
	bucket       int64
	records      []audit.Record
	beforeDelete func() error // runs between the worker's decision and its transaction
}

func newFixture(t *testing.T, versioning, rules string) *fixture {
	f := &fixture{t: t, bucket: 1}
	f.Worker = &lifecycle.Worker{Catalog: testkit.NewCatalog(t), Auditor: f}
	for _, name := range []string{"de-1", "de-2"} {
		check(t, f.Catalog.RegisterBackend(t.Context(), testkit.LocationOf(name), "blobs", nil))
	}
	check(t, f.Catalog.CreateBucket(t.Context(), catalog.Bucket{
		ID:             f.bucket,
		Name:           "logs",
		Tenant:         "acme",
		PlacementRule:  placement.Rule{Class: placement.StorageClasses[1]},
		BucketSettings: catalog.BucketSettings{Versioning: versioning, Lifecycle: rules},
	}))
	return f
}

func (f *fixture) Record(r audit.Record, _, _ bool) error {
	f.records = append(f.records, r)
	if f.beforeDelete != nil {
		return f.beforeDelete()
	}
	return nil
}

// put writes a version. Its ETag is its name in want.
func (f *fixture) put(key, name string, size int64, meta catalog.ObjectMeta) catalog.Object {
	o, err := f.Catalog.PutObject(f.t.Context(), f.bucket, catalog.Object{Key: key, ETag: name, Size: size, Meta: meta},
		nil, nil)
	check(f.t, err)
	return o
}

func (f *fixture) putVersions(key, names string) (latest catalog.Object) {
	for name := range strings.FieldsSeq(names) {
		latest = f.put(key, name, 0, catalog.ObjectMeta{})
	}
	return latest
}

func (f *fixture) delete(key, version string) error {
	return testkit.ErrOf(f.Catalog.DeleteObject(f.t.Context(), f.bucket,
		catalog.DeleteRequest{Key: key, Version: version}))
}

// applyAfter lets the worker run some days from now, with stores that agree about the time.
func (f *fixture) applyAfter(days time.Duration) error {
	now := time.Now().Add(days * day)
	f.ReadBackendClocks = func(context.Context) []time.Time { return []time.Time{now, now, {}} }
	return f.ApplyRules(f.t.Context(), now)
}

// want compares the names of all versions. A delete marker is called "-KEY".
func (f *fixture) want(names string) {
	f.t.Helper()
	page, err := f.Catalog.ListVersions(f.t.Context(), f.bucket, catalog.ListQuery{Limit: 100})
	check(f.t, err)
	var found []string
	for _, o := range page.Entries {
		if o.IsDeleteMarker {
			o.ETag = "-" + o.Key
		}
		found = append(found, o.ETag)
	}
	if got := strings.Join(found, " "); got != names {
		f.t.Errorf("the bucket has %q instead of %q", got, names)
	}
}

func TestFiltersSelectWhatExpires(t *testing.T) {
	f := newFixture(t, "", document("<And><Prefix>tmp/</Prefix><Tag><Key>k</Key><Value></Value></Tag>"+
		"<ObjectSizeGreaterThan>1</ObjectSizeGreaterThan><ObjectSizeLessThan>3</ObjectSizeLessThan></And>",
		afterTenDays))
	tagged := catalog.ObjectMeta{Tags: map[string]string{"k": ""}}
	f.put("other", "elsewhere", 2, tagged)
	f.put("tmp/a", "small", 1, tagged)
	f.put("tmp/b", "selected", 2, tagged)
	f.put("tmp/c", "large", 3, tagged)
	f.put("tmp/d", "untagged", 2, catalog.ObjectMeta{})
	check(t, f.applyAfter(9))
	f.want("elsewhere small selected large untagged")
	check(t, f.applyAfter(11))
	f.want("elsewhere small large untagged")
	if len(f.records) != 1 || f.records[0].GrantedBy != "rule r" ||
		!strings.HasSuffix(f.records[0].Path, "logs/tmp/b") {
		t.Errorf("the audit log has %+v", f.records)
	}
}

func TestADisabledRuleDeletesNothing(t *testing.T) {
	f := newFixture(t, "", strings.Replace(document("", afterTenDays), "Enabled", "Disabled", 1))
	f.putVersions("a", "a1")
	check(t, f.applyAfter(11))
	f.want("a1")
}

func TestAnExpiredObjectGetsAMarkerBeforeItGoes(t *testing.T) {
	f := newFixture(t, catalog.VersioningEnabled,
		document("", "<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>"+oldVersions))
	f.putVersions("a", "a1 a2")
	check(t, f.applyAfter(0))
	f.want("-a a2 a1")
	check(t, f.applyAfter(9))
	f.want("-a a2 a1")
	check(t, f.applyAfter(11))
	f.want("")
}

func TestNewerVersionsAndLockedVersionsStay(t *testing.T) {
	keepTwo := strings.Replace(oldVersions,
		"<NoncurrentDays>", "<NewerNoncurrentVersions>2</NewerNoncurrentVersions><NoncurrentDays>", 1)
	f := newFixture(t, catalog.VersioningEnabled, document("", keepTwo+loneMarkers))
	f.put("a", "held", 0, catalog.ObjectMeta{LegalHold: new(true)})
	f.put("a", "retained", 0, catalog.ObjectMeta{
		Retention: catalog.Retention{Mode: "GOVERNANCE", Until: time.Now().Add(99 * day)},
	})
	f.putVersions("a", "a1 a2 a3 a4 a5")
	f.putVersions("b", "b1")
	check(t, errors.Join(f.delete("b", ""), f.delete("c", "")))
	check(t, f.applyAfter(11))
	f.want("a5 a4 a3 retained held -b b1")
}

func TestAbandonedUploadsAreAborted(t *testing.T) {
	f := newFixture(t, "", document("<Prefix>tmp/</Prefix>", oldUploads))
	for _, key := range []string{"other", "tmp/a"} {
		check(t, testkit.ErrOf(f.Catalog.CreateUpload(t.Context(), f.bucket, key, catalog.ObjectMeta{})))
	}
	for _, c := range []struct{ days, left int }{{9, 2}, {11, 1}} {
		check(t, f.applyAfter(time.Duration(c.days)))
		page, err := f.Catalog.ListUploads(t.Context(), f.bucket, catalog.ListQuery{Limit: 10})
		if err != nil || len(page.Entries) != c.left || page.Entries[0].Key != "other" {
			t.Errorf("after %d days: %+v, %v", c.days, page, err)
		}
	}
}

func TestChangesDuringAScanAreRespected(t *testing.T) {
	t.Run("a new object", func(t *testing.T) {
		f := newFixture(t, "", document("", afterTenDays))
		f.putVersions("a", "old")
		f.beforeDelete = func() error { f.putVersions("a", "new"); return nil }
		check(t, f.applyAfter(11))
		f.want("new")
	})
	t.Run("a version that is current again", func(t *testing.T) {
		f := newFixture(t, catalog.VersioningEnabled, document("", oldVersions))
		latest := f.putVersions("a", "a1 a2")
		f.beforeDelete = func() error { return f.delete("a", latest.Version) }
		check(t, f.applyAfter(11))
		f.want("a1")
	})
	t.Run("deleted rules", func(t *testing.T) {
		f := newFixture(t, "", document("", afterTenDays))
		f.putVersions("a", "a1")
		f.putVersions("b", "b1")
		f.beforeDelete = func() error {
			return f.Catalog.UpdateBucketSettings(t.Context(), f.bucket, func(b *catalog.Bucket) error {
				b.Lifecycle = ""
				return nil
			})
		}
		check(t, f.applyAfter(11))
		f.want("b1")
	})
	t.Run("a failing audit log", func(t *testing.T) {
		f := newFixture(t, "", document("", afterTenDays))
		f.putVersions("a", "a1")
		f.beforeDelete = func() error { return errors.New("the disk is full") }
		check(t, testkit.Expect(f.applyAfter(11) != nil, "the failure was not reported"))
		f.want("a1")
		f.beforeDelete = nil
		check(t, f.applyAfter(11))
		f.want("")
	})
}

func TestOneWrongClockDeletesNothing(t *testing.T) {
	f := newFixture(t, "", document("", "<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>"))
	f.putVersions("a", "a1")
	store := backend.NewClient(testkit.StartBackend(t, "de-1").Config)
	defer store.Close()
	wrong := time.Now().Add(11 * day)
	askStore := func(ctx context.Context) []time.Time { return backend.ReadClocks(ctx, []*backend.Client{store}) }
	for _, f.ReadBackendClocks = range []func(context.Context) []time.Time{
		func(context.Context) []time.Time { return nil },
		func(context.Context) []time.Time { return []time.Time{wrong, {}, time.Now()} },
		askStore,
	} {
		if err := f.ApplyRules(t.Context(), wrong); !errors.Is(err, lifecycle.ErrClockUnconfirmed) {
			t.Errorf("with a wrong clock: %v", err)
		}
	}
	f.want("a1")
	check(t, f.ApplyRules(t.Context(), time.Now()))
	f.want("")
}

func TestDaysAreRoundedUpToMidnight(t *testing.T) {
	rules, err := lifecycle.Parse([]byte(document("", afterTenDays)))
	check(t, err)
	got := rules.CurrentVersionExpiry(catalog.Object{Modified: time.Date(2026, 1, 15, 10, 30, 0, 0, time.UTC)})
	check(t, testkit.Expect(got.Time.Equal(time.Date(2026, 1, 26, 0, 0, 0, 0, time.UTC)), "%v", got))
}

func TestUnclearRulesAreRefused(t *testing.T) {
	const tag = "<Tag><Key>k</Key><Value>v</Value></Tag>"
	for i, text := range []string{
		"<LifecycleConfiguration/>",
		document("", ""),
		document("", "<Expiration/>"),
		document("", "<Expiration><Days>0</Days></Expiration>"),
		document("", "<Expiration><Days/></Expiration>"),
		document("", "<Expiration><Date>2020-01-01T12:00:00Z</Date></Expiration>"),
		document("", "<Expiration><Days>1</Days><Date>2020-01-01T00:00:00Z</Date></Expiration>"),
		document("", "<NoncurrentVersionExpiration/>"),
		document("<Prefix>a</Prefix>"+tag, afterTenDays),
		document("<And>"+tag+tag+"</And>", afterTenDays),
		document("<ObjectSizeLessThan>0</ObjectSizeLessThan>", afterTenDays),
		document(tag, oldUploads),
		document(tag, loneMarkers),
		document("", "<Prefix>a</Prefix>"+afterTenDays),
		strings.Replace(document("", afterTenDays), "<Filter></Filter>", "", 1),
	} {
		if _, err := lifecycle.Parse([]byte(text)); !errors.Is(err, lifecycle.ErrMalformed) &&
			!errors.Is(err, lifecycle.ErrInvalidRule) {
			t.Errorf("case %d, %s: %v", i, text, err)
		}
	}
}

// What is stored reads back the same, and expires nothing before its creation plus a day, except by a date.
func FuzzParse(f *testing.F) {
	f.Add(document("<And><Prefix>a</Prefix><Tag><Key>k</Key><Value>v</Value></Tag></And>", afterTenDays+oldVersions))
	f.Add(document("<Prefix></Prefix>", loneMarkers+oldUploads))
	f.Add(document("", fmt.Sprintf("<Expiration><Days>%d</Days></Expiration>", 1<<31-1)))
	f.Fuzz(func(t *testing.T, text string) {
		rules, err := lifecycle.Parse([]byte(text))
		if err != nil {
			return
		}
		stored, err := rules.Encode()
		if err != nil {
			return
		}
		again, err := lifecycle.Parse([]byte(stored))
		check(t, err)
		if encoded, err := again.Encode(); err != nil || encoded != stored {
			t.Errorf("%s became %s: %v", stored, encoded, err)
		}
		created := time.Date(2026, 1, 15, 10, 30, 0, 0, time.UTC)
		if e := again.CurrentVersionExpiry(catalog.Object{Modified: created}); e.RuleID != "" &&
			!strings.Contains(stored, "<Date>") && e.Time.Before(created.Add(day)) {
			t.Errorf("%s expires at %v", stored, e.Time)
		}
	})
}
