package store_test

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func ptr[T any](v T) *T { return &v }

// A revoked password must not come back by itself.
func TestDeletedNewestVersion(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, v := range []string{"old", "older", "leaked"} {
		if _, err := w.PutSecret(ctx, su, "a/b", values(v), nil); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 { // deleting again must not reach the version before
		if _, err := w.DeleteVersions(ctx, su, "a/b", nil); err != nil {
			t.Fatal(err)
		}
	}
	_, err := w.GetSecret(ctx, su, "a/b", 0)
	wantCode(t, err, secret.CodeNotFound)
	if e := err.(*secret.Error); e.Reason != secret.ReasonDeleted ||
		!slices.Equal(e.ReadableVersions, []secret.Version{1, 2}) {
		t.Fatalf("%+v", e)
	}
	skipDeletedVersions := su
	skipDeletedVersions.FallBackToUndeletedVersion = true
	if v, err := w.GetSecret(ctx, skipDeletedVersions, "a/b", 0); err != nil || v.Version != 2 {
		t.Fatal(v, err)
	}
	if _, err := w.PutSecret(ctx, su, "a/b", values("x"),
		ptr[secret.Version](2)); secret.CodeOf(err) != secret.CodeConflict {
		t.Fatal(err)
	}
	if c, err := w.PutSecret(ctx, su, "a/b", values("x"), ptr[secret.Version](3)); err != nil || c.Version != 4 {
		t.Fatal(c, err)
	}
}

func TestMetadataOfASecret(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	set := func(c store.MetadataChange) error {
		_, err := w.PutMetadata(ctx, su, "a/b", c)
		return err
	}
	if err := set(store.MetadataChange{
		Custom:      map[string]*string{"owner": ptr("a"), "stage": ptr("test")},
		CASRequired: ptr(true),
		MaxVersions: ptr(uint32(2)),
	}); err != nil {
		t.Fatal(err)
	}
	_, err := w.GetSecret(ctx, su, "a/b", 0)
	wantCode(t, err, secret.CodeNotFound)
	_, err = w.PutSecret(ctx, su, "a/b", values("x"), nil)
	wantCode(t, err, secret.CodeInvalid)
	for v := range secret.Version(4) {
		if _, err := w.PutSecret(ctx, su, "a/b", values("x"), &v); err != nil {
			t.Fatal(err)
		}
	}
	if err := set(store.MetadataChange{Custom: map[string]*string{"stage": nil, "team": ptr("b")}}); err != nil {
		t.Fatal(err)
	}
	m, err := w.GetMetadata(ctx, su, "a/b", 0)
	if err != nil || !maps.Equal(m.Custom, map[string]string{"owner": "a", "team": "b"}) || !m.CASRequired ||
		m.Current != 4 || m.OldestVersion != 3 || len(m.Versions) != 2 {
		t.Fatalf("%+v, %v", m, err)
	}
	for _, c := range []store.MetadataChange{
		{MaxVersions: ptr(uint32(1001))},
		{DeleteAfter: ptr(-time.Second)},
		{DeleteAfter: ptr(time.Millisecond)},
		{Custom: map[string]*string{"": nil}},
		{Custom: map[string]*string{"a\n": ptr("")}},
		{Custom: map[string]*string{"a": ptr(string(make([]byte, 513)))}},
	} {
		wantCode(t, set(c), secret.CodeInvalid)
	}
	_, err = w.PutMetadata(ctx, web, "a/b", store.MetadataChange{CASRequired: ptr(false)})
	wantCode(t, err, secret.CodeDenied)
}

// Custom metadata may be at all its limits at once. Only quotes and backslashes can make it too
// large, and the state machine accepts all that is not.
func TestLargestCustomMetadata(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	const all = 64 * 512                      // bytes of the values
	const spare = 63<<10 - 64*(128+512+6) - 1 // bytes left for escapes
	for i, x := range []struct {
		character string
		times     int
		want      secret.Code
	}{
		{"x", all, ""},
		{"&", all, ""},
		{"<", all, ""},
		{`"`, spare, ""},
		{`"`, spare + 1, secret.CodeTooLarge},
		{`\`, all, secret.CodeTooLarge},
	} {
		text := strings.Repeat(x.character, x.times) + strings.Repeat("x", all-x.times)
		change, want := map[string]*string{}, map[string]string{}
		for n := range 64 {
			key, value := fmt.Sprintf("%0128d", n), text[n*512:][:512]
			change[key], want[key] = &value, value
		}
		path := fmt.Sprint("a/", i)
		_, err := w.PutMetadata(ctx, su, path, store.MetadataChange{Custom: change})
		if secret.CodeOf(err) != x.want {
			t.Errorf("%d times %s: %v", x.times, x.character, err)
		}
		if m, getErr := w.GetMetadata(ctx, su, path, 0); err == nil && !maps.Equal(m.Custom, want) {
			t.Errorf("%d times %s: %d keys came back: %v", x.times, x.character, len(m.Custom), getErr)
		}
	}
}

// The leader deletes versions whose time has come, and no others.
func TestExpiry(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	from := w.ReadStateIndex()
	for _, path := range []string{"soon", "later", "never"} {
		after := map[string]time.Duration{"soon": time.Second, "later": time.Hour}[path]
		if _, err := w.PutMetadata(ctx, su, path, store.MetadataChange{DeleteAfter: &after}); err != nil {
			t.Fatal(err)
		}
		if _, err := w.PutSecret(ctx, su, path, values("x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	go w.RunExpiry(running, func() bool { return true })
	for {
		watched, err := w.Watch(ctx, su, store.WatchQuery{Path: "soon", AfterIndex: from, MaxWait: 10 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		from = watched.ThroughIndex
		if n := len(watched.Events); n > 0 && watched.Events[n-1].Kind == store.EventDeleted {
			break
		}
	}
	_, err := w.GetSecret(ctx, su, "soon", 0)
	wantCode(t, err, secret.CodeNotFound)
	for _, path := range []string{"later", "never"} {
		if _, err := w.GetSecret(ctx, su, path, 0); err != nil {
			t.Error(path, err)
		}
	}
}

func TestMetadataTellsTheHistoryOfASecret(t *testing.T) {
	t.Parallel()
	at := func(second int) time.Time { return time.Unix(int64(second), 0).UTC() }
	w, now := newFixture(t), 1
	s := w.newPeerStore(func(c *store.Config) { c.Now = func() time.Time { return at(now) } })
	step := func(_ store.WriteResult, err error) { t.Helper(); wantCode(t, err, ""); now++ }
	step(s.PutMetadata(ctx, su, "a", store.MetadataChange{MaxVersions: ptr(uint32(3))}))
	if m, err := s.GetMetadata(ctx, su, "a", 0); err != nil || m.Current != 0 || m.OldestVersion != 0 {
		t.Errorf("without a value: %+v, %v", m, err)
	}
	step(s.PutSecret(ctx, su, "a", values("1"), nil))
	step(s.DestroyVersions(ctx, su, "a", []secret.Version{1}))
	if m, err := s.GetMetadata(ctx, su, "a", 0); err != nil || m.Current != 1 || m.OldestVersion != 1 {
		t.Errorf("without a live version: %+v, %v", m, err)
	}
	step(s.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: ptr(time.Minute)}))
	step(s.PutMetadata(ctx, su, "a", custom("k", "v")))
	step(s.PutSecret(ctx, su, "a", values("2"), nil))
	want := store.Metadata{
		Current:       2,
		OldestVersion: 1,
		Created:       at(1),
		Updated:       at(6),
		MaxVersions:   3,
		DeleteAfter:   time.Minute,
		Custom:        map[string]string{"k": "v"},
		RaftIndex:     w.ReadStateIndex(),
		Versions: []store.VersionInfo{
			{Version: 1, Created: at(2), DeletedAt: at(3), Destroyed: true},
			{Version: 2, Created: at(6), ExpiresAt: at(66)},
		},
	}
	if got, err := s.GetMetadata(ctx, su, "a", 0); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
}

// Version 3 is deleted. Only in the SPIKE protocol does that make version 2 the current one.
func TestCurrentVersionOfADeletion(t *testing.T) {
	t.Parallel()
	type versions = []secret.Version
	for _, c := range []struct {
		skipDeletedVersions bool
		named, want         versions
	}{
		{false, nil, versions{3}},
		{false, versions{0, 1}, versions{1, 3}},
		{true, nil, versions{2}},
		{true, versions{0, 1}, versions{1, 2}},
	} {
		w, r := newPopulatedFixture(t), su
		r.FallBackToUndeletedVersion = c.skipDeletedVersions
		w.put("a", "3")
		wantCode(t, errOf(w.DeleteVersions(ctx, su, "a", nil)), "")
		if got, err := w.DeleteVersions(ctx, r, "a", c.named); err != nil ||
			!slices.Equal(got.ChangedVersions, c.want) {
			t.Errorf("%+v: %+v, %v", c, got, err)
		}
	}
}
