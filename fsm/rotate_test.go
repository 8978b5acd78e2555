package fsm_test

import (
	"testing"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A reseal is not a change for observers or writers: there is no act, and all revisions stay.
func TestResealIsNoChange(t *testing.T) {
	t.Parallel()
	m, a, _, p := ready(t)
	var last fsm.Delta
	_, stop := m.Observe(changed(func(d fsm.Delta) { last = d }))
	defer stop()
	policies := m.View().PolicyRevision()
	data, _ := m.View().StateHashes()

	if r := do(t, m, reseal(resealed("a", a, 2, "sealed anew"))); r.Code != fsmpb.Code_OK || r.Resealed != 1 {
		t.Fatal(r)
	}
	if len(last.Events) != 0 || len(last.Secrets) != 1 || last.Secrets[0].New.Revision != a {
		t.Fatal("told: ", last)
	}
	if r := do(t, m, resealPolicy("p", p, "body anew")); r.Code != fsmpb.Code_OK || r.Resealed != 1 {
		t.Fatal(r)
	}
	if m.View().PolicyRevision() != policies {
		t.Fatal("the policies moved")
	}
	if after, _ := m.View().StateHashes(); after == data {
		t.Fatal("other ciphertexts, and the same hash")
	}
	want(t, do(t, m, put("a", a, 3, "three")), fsmpb.Code_OK) // decided before the reseal
	// The command skips records that have changed since, even if others in it were resealed.
	if r := do(t, m, reseal(resealed("a", a, 2, "late"),
		resealed("a", secret(m, "a").Revision, 3, "THREE"))); r.Resealed != 1 {
		t.Fatal(r)
	}
	if v := secret(m, "a").Versions; string(v[len(v)-2].Value) != "sealed anew" ||
		string(v[len(v)-1].Value) != "THREE" {
		t.Fatal(v)
	}
	want(t, do(t, m, setSeal(true, m.View().Seal().Generation)), fsmpb.Code_OK)
	want(t, do(t, m, reseal(resealed("a", a, 1, "x"))), fsmpb.Code_SEALED)
	want(t, do(t, m, replace(1, "sealed keyring", "x", 2)), fsmpb.Code_SEALED)
}

// A stale ciphertext never replaces a record, also beside a current one.
func TestResealSkipsWhatChanged(t *testing.T) {
	t.Parallel()
	m := after(t, put("a", 0, 1, "x"), put("a", 2, 2, "x"), putPolicy("p", 0, "x"))
	current := resealed("a", 3, 1, "x")
	hash := second(m.View().StateHashes())
	for c, n := range map[*fsmpb.Command]uint64{
		resealPolicy("p", 3, "y"): 0, resealPolicy("p", 5, "y"): 0, resealPolicy("gone", 4, "y"): 0,
		reseal(current, resealed("a", 2, 2, "y")): 1, reseal(current, resealed("gone", 3, 2, "y")): 1,
	} {
		if r := do(t, m, c); r.Code != fsmpb.Code_OK || r.Resealed != n || second(m.View().StateHashes()) != hash {
			t.Error(c, r)
		}
	}
}

// Version 0 stands for the custom metadata. A reseal replaces it, but gives none to a secret without any.
func TestResealCustomMetadata(t *testing.T) {
	t.Parallel()
	with := func(custom string) *fsm.Machine {
		return after(t, configure("a", 0, &fsmpb.Operation{Custom: []byte(custom)}))
	}
	for before, want := range map[string]string{"old": "sealed anew", "": ""} {
		m := with(before)
		do(t, m, reseal(resealed("a", secret(m, "a").Revision, 0, "sealed anew")))
		got, _ := m.View().StateHashes()
		if hash, _ := with(want).View().StateHashes(); string(secret(m, "a").Custom) != want || got != hash {
			t.Errorf("%q became %q, or the hash is wrong", before, secret(m, "a").Custom)
		}
	}
}
