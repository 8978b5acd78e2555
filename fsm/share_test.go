package fsm_test

import (
	"bytes"
	"testing"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A second state uses the records of the current one where they are equal, and only there.
func TestEqualSecretsAreShared(t *testing.T) {
	t.Parallel()
	// with returns a state whose secret "differs" has this value. Revisions and times are the same.
	with := func(m *fsm.Machine, value string) *fsm.Machine {
		want(t, do(t, m, put("equal", 0, 1, "one")), fsmpb.Code_OK)
		want(t, do(t, m, put("differs", 0, 1, value)), fsmpb.Code_OK)
		return m
	}
	load := func(m, from *fsm.Machine) *fsm.Machine {
		if err := m.Restore(bytes.NewReader(snapshot(t, from.View()))); err != nil {
			t.Fatal(err)
		}
		return m
	}
	beside := func(m *fsm.Machine) *fsm.Machine { return fsm.New(fsm.Options{InternSecretsFrom: m.View()}) }
	from := with(settled(t), "then")
	for name, build := range map[string]func(live *fsm.Machine) *fsm.Machine{
		"leader's snapshot": func(live *fsm.Machine) *fsm.Machine { return load(live, from) },
		"archived snapshot": func(live *fsm.Machine) *fsm.Machine { return load(beside(live), from) },
		"archived log": func(live *fsm.Machine) *fsm.Machine {
			return with(load(beside(live), settled(t)), "then")
		},
		"staging area": func(live *fsm.Machine) *fsm.Machine {
			want(t, do(t, live, beginRestore(1, from.View())), fsmpb.Code_OK)
			for _, c := range chunks(1, from.View(), 500) {
				want(t, do(t, live, c), fsmpb.Code_OK)
			}
			want(t, do(t, live, commitRestore(1, from.View(), live)), fsmpb.Code_OK)
			return live
		},
	} {
		live := with(settled(t), "now")
		record := secret(live, "equal")
		m := build(live)
		if secret(m, "equal") != record {
			t.Errorf("%s: an equal secret is in memory twice", name)
		}
		if got := secret(m, "differs").Versions[0].Value; !bytes.Equal(got, secret(from, "differs").Versions[0].Value) {
			t.Errorf("%s: the secret that differs has the value %q", name, got)
		}
		restarted(t, m)
	}
}
