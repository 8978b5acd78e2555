package store_test

import (
	"testing"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// The settings of the archive change one by one. Other settings do not affect them.
func TestArchiveSettings(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	day, never, daily, versions, ages, many := uint64(86400), uint64(0), uint32(7), uint32(5), uint64(1<<40),
		uint32(1<<30)
	set := func(c store.SettingsChange) (store.Settings, error) { return w.PutSettings(ctx, su, c) }
	if got, err := w.GetSettings(ctx, su); err != nil || got.ArchiveDrillSeconds != day ||
		got.Retention != (store.SnapshotRetention{}) {
		t.Fatal(got, err)
	}
	if _, err := set(store.SettingsChange{MaxVersions: &versions}); err != nil {
		t.Fatal(err)
	}
	for _, c := range []store.SettingsChange{
		{ArchiveSnapshotSeconds: &ages}, {ArchiveDrillSeconds: &ages}, {KeepMonthly: &many},
	} {
		_, err := set(c)
		wantCode(t, err, secret.CodeInvalid)
	}
	for _, c := range []store.SettingsChange{
		{KeepDaily: &daily}, {ArchiveDrillSeconds: &never}, {ArchiveSnapshotSeconds: &day}, {MaxVersions: &daily},
	} {
		if _, err := set(c); err != nil {
			t.Fatal(err)
		}
	}
	got, err := w.GetSettings(ctx, su)
	if err != nil || got.ArchiveDrillSeconds != 0 || got.ArchiveSnapshotSeconds != day ||
		got.Retention != (store.SnapshotRetention{Daily: 7}) || got.MaxVersions != 7 {
		t.Fatal(got, err)
	}
}

func TestWireRecoveryChangesOnlyWhenNamed(t *testing.T) {
	t.Parallel()
	w, r := newFixture(t), su
	r.ResponseRaftIndexOut = new(uint64)
	for i, c := range []store.SettingsChange{
		{SpikeRecovery: ptr(true)}, {IndexReads: ptr(true)}, {SpikeRecovery: ptr(false)},
	} {
		made, err := w.PutSettings(ctx, su, c)
		wantCode(t, err, "")
		if got, err := w.GetSettings(ctx, r); err != nil || got != made || got.SpikeRecovery != (i < 2) ||
			*r.ResponseRaftIndexOut != got.RaftIndex {
			t.Errorf("change %d: %+v at index %d, %v", i, got, *r.ResponseRaftIndexOut, err)
		}
	}
}
