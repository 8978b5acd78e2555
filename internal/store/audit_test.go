package store_test

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/audit/denials"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Names are hashed, unless the operator chose clear names. A peer without keys records none.
func TestNamesInRecords(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	plain := w.newPeerStore(func(c *store.Config) { c.AuditPlaintextPaths = true })
	hashed := func(name string) string { h, _ := w.keys.HashPath(name); return h }
	longest := "web/" + strings.Repeat("x", secret.MaxPathBytes-4)
	for i, c := range []struct {
		s              *store.Store
		sealed         bool
		asks, path, by string
		code           secret.Code
	}{
		{w.Store, false, "web", hashed("web"), "policy " + hashed("p"), secret.CodeNotFound},
		{w.Store, false, "", "", "", secret.CodeDenied},
		{plain, false, longest, longest, "policy p", secret.CodeNotFound},
		{plain, false, longest + "x", hashed(longest + "x"), "", secret.CodeDenied},
		{plain, true, "web", "", "policy ", secret.CodeSealed},
	} {
		w.keys.sealed = c.sealed
		_, err := c.s.GetSecret(ctx, web, c.asks, 0)
		if a := w.audit.last(); a.Path != c.path || a.GrantedBy != c.by || secret.CodeOf(err) != c.code {
			t.Errorf("request %d: %+v, %v", i, a, err)
		}
	}
}

// The refusals of an allowed caller are never counted in series. Each record names its object.
func TestEachRefusalOfAnAllowedCallerIsAudited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	s := w.newPeerStore(func(c *store.Config) { c.AuditPlaintextPaths = true })
	check := func(err error, op, path, detail string) {
		t.Helper()
		w.wantRecords(w.audit.len()-1, op+" decision refuse invalid")
		if a := w.audit.last(); err == nil || a.Path != path || a.Detail != detail {
			t.Fatalf("%+v, %v", a, err)
		}
	}
	transact := func(ops ...store.Op) error { return errOf(s.Transact(ctx, su, ops)) }
	good, bad := putOp("a", "1"), store.Op{Kind: store.OpPurge, Path: "/b"}
	check(transact(), "secret.transact", "", "")
	for range denials.MaxIndividualRecordsPerWindow {
		check(transact(bad, good), "secret.transact", "/b", "operation 1 of 2, secret.purge")
		check(transact(good, bad), "secret.transact", "/b", "operation 2 of 2, secret.purge")
		check(errOf(s.List(ctx, su, store.ListQuery{Prefix: "/b"})), "secret.list", "/b", "")
		check(errOf(s.Watch(ctx, su, store.WatchQuery{Path: "/b"})), "secret.watch", "/b", "")
	}
	if slices.Contains(w.audit.durable, true) {
		t.Error("a refusal without an intent cost an fsync")
	}
}

func TestUndecidedRequestsAreAudited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.log.noRead = secret.Errorf(secret.CodeUnavailable, "no leader")
	for i := range operations(nil, web) {
		o := operations(w.newPeerStore(func(c *store.Config) {
			c.RaftLog, c.AuditPlaintextPaths = w.log, true
		}), web)[i]
		if o.on == "" {
			continue
		}
		n := w.audit.len()
		wantCode(t, o.do(), secret.CodeUnavailable)
		w.wantRecords(n, o.op+" decision refuse unavailable")
		if a := w.audit.last(); a.Path != o.object {
			t.Errorf("%+v", a)
		}
	}
}

// Records say whose rights were checked, and which settings were changed.
func TestDetailsInRecords(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, r := range []struct{ asks, about store.Request }{{su, web}, {web, su}} {
		_, _ = w.EffectivePermissions(ctx, r.asks, r.about.Caller, "a")
		if a := w.audit.last(); a.Detail != "subject "+r.about.Caller.ID {
			t.Errorf("%+v", a)
		}
	}
	for i := range reflect.TypeFor[store.SettingsChange]().NumField() {
		var change store.SettingsChange
		field := reflect.ValueOf(&change).Elem().Field(i)
		field.Set(reflect.New(field.Type().Elem()))
		if field.Elem().Kind() == reflect.Uint64 {
			field.Elem().SetUint(1 << 20)
		} else if field.Elem().CanUint() {
			field.Elem().SetUint(5)
		}
		n := w.audit.len()
		_, err := w.PutSettings(ctx, su, change)
		if a := w.audit.records[n]; err != nil || !strings.HasSuffix(a.Detail, fmt.Sprint("=", field.Elem())) {
			t.Errorf("setting %d: %+v, %v", i, a, err)
		}
	}
}
