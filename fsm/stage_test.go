package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

func restoreID(n byte) [16]byte { return [16]byte(bytes.Repeat([]byte{n}, 16)) }

func beginRestore(n byte, of *fsm.View) *fsmpb.Command {
	return &fsmpb.Command{
		Op: &fsmpb.Command_BeginRestore{BeginRestore: of.BeginRestoreCommand(restoreID(n), restoreID(n+100))},
	}
}

func chunks(n byte, of *fsm.View, size int) (list []*fsmpb.Command) {
	for c := range of.RestoreChunks(restoreID(n), size) {
		list = append(list, &fsmpb.Command{Op: &fsmpb.Command_RestoreChunk{RestoreChunk: c}})
	}
	return list
}

// commitRestore returns the command that commits a restore onto the current state of a machine.
func commitRestore(n byte, of *fsm.View, onto *fsm.Machine) *fsmpb.Command {
	data, _ := of.StateHashes()
	id := restoreID(n)
	seal := onto.View().Seal()
	replaces := sha256.Sum256(seal.Keyring)
	return &fsmpb.Command{Op: &fsmpb.Command_CommitRestore{CommitRestore: &fsmpb.CommitRestore{
		Id:       id[:],
		DataHash: data[:],
		Keyring: &fsmpb.ReplaceKeyring{
			Committed: seal.GetCommitted().GetId(),
			Replaces:  replaces[:],
			Keyring:   []byte("restored keyring"),
			Epochs:    []*fsmpb.Epoch{{Purpose: "data", Id: []byte{n, 9}}},
		},
	}}}
}

func abandonRestore(n byte) *fsmpb.Command {
	id := restoreID(n)
	return &fsmpb.Command{Op: &fsmpb.Command_AbandonRestore{AbandonRestore: &fsmpb.AbandonRestore{Id: id[:]}}}
}

// archived returns a machine with an older state to restore. Its secrets have several versions, one
// of them large.
func archived(t tester) *fsm.Machine {
	t.Helper()
	m := founded(t, &fsmpb.Settings{MaxVersions: 5})
	for i := range 8 {
		r := do(t, m, at(int64(i+1), put(fmt.Sprint("s", i), 0, 1, "one")))
		for v := range i % 4 {
			r = do(t, m, at(int64(i+20), put(fmt.Sprint("s", i), r.Revision, uint64(v+2), strings.Repeat("x", 200))))
			want(t, r, fsmpb.Code_OK)
		}
		switch i {
		case 5:
			want(t, do(t, m, del("s5", r.Revision)), fsmpb.Code_OK)
		case 6:
			want(t, do(t, m, destroy("s6", r.Revision, 2)), fsmpb.Code_OK)
		}
	}
	for i := range 4 {
		want(t, do(t, m, putPolicy(fmt.Sprint("p", i), 0, "body")), fsmpb.Code_OK)
	}
	return m
}

// settled returns a machine with all kinds of records and no pending share set.
func settled(t tester) *fsm.Machine {
	t.Helper()
	m := full(t)
	want(t, do(t, m, abandon(2)), fsmpb.Code_OK)
	return m
}

// machineWithStagedRestore returns such a machine with a half-finished restore, which stopped in the middle of a
// secret.
func machineWithStagedRestore(t tester) *fsm.Machine {
	t.Helper()
	m, from := settled(t), archived(t)
	want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
	for _, c := range chunks(1, from.View(), 500) {
		want(t, do(t, m, c), fsmpb.Code_OK)
		if c.GetRestoreChunk().Partial {
			return m
		}
	}
	t.Fatal("no secret went over two chunks")
	return nil
}

// restarted returns a machine that was restored from the snapshot of m.
func restarted(t tester, m *fsm.Machine) *fsm.Machine {
	t.Helper()
	n := fsm.New(fsm.Options{})
	if err := n.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), n.View())
	return n
}

// One entry replaces the state by the staged one. Earlier decisions are stale afterwards. Write ids
// and anchors stay.
func TestRestoreInPlace(t *testing.T) {
	t.Parallel()
	from := archived(t)
	for _, size := range []int{1, 300, 700, 1 << 20} {
		m := settled(t)
		before, was := m.View(), m.View().Seal()
		window, anchor := before.DedupWindowLen(), before.MinAcceptedWriteIDIndex()
		want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
		list := chunks(1, from.View(), size)
		for i, c := range list {
			want(t, do(t, m, c), fsmpb.Code_OK)
			if s, ok := m.View().StagedRestore(); !ok || s.NextSequence != uint64(i+2) {
				t.Fatal(size, i, s)
			}
			if data, _ := m.View().StateHashes(); data != first(before.StateHashes()) {
				t.Fatal("staging changed the data")
			}
			if i%3 == 0 {
				m = restarted(t, m)
			}
		}
		late := put("late", 0, 1, "x")
		policies, generation := before.PolicyRevision(), was.Generation
		var told []fsm.Delta
		_, stop := m.Observe(changed(func(d fsm.Delta) { told = append(told, d) }))
		// Other commands in the same entry: those before the commit are lost with the old state.
		byPolicies, bySeal := put("late", 0, 1, "x"), put("late", 0, 1, "x")
		byPolicies.Basis, bySeal.Basis = &fsmpb.Basis{PolicyRevision: &policies},
			&fsmpb.Basis{SealGeneration: &generation}
		r := apply(t, m, m.View().Index()+1, encode(t, late), encode(t, commitRestore(1, from.View(), m)),
			encode(t, byPolicies), encode(t, bySeal))
		want(t, r[0], fsmpb.Code_OK)
		want(t, r[1], fsmpb.Code_OK)
		want(t, r[2], fsmpb.Code_BASIS_MOVED)
		want(t, r[3], fsmpb.Code_BASIS_MOVED)
		stop()
		v := m.View()
		if first(v.StateHashes()) != first(from.View().StateHashes()) || v.SecretCount() != 8 || v.PolicyCount() != 4 {
			t.Fatal(size, "not the archived state")
		}
		if len(told) != 1 || !told[0].StateReplaced || !told[0].SealStateChanged ||
			len(told[0].Secrets)+len(told[0].Events)+len(told[0].Policies) != 0 {
			t.Fatal(size, told)
		}
		if _, ok := v.StagedRestore(); ok || v.DedupWindowLen() != window || v.MinAcceptedWriteIDIndex() != anchor ||
			string(v.Seal().Keyring) != "restored keyring" || v.Seal().Sealed ||
			!proto.Equal(v.Seal().Committed, was.Committed) || v.LastRestore().GetIndex() != v.Index() {
			t.Fatal(size, v.Seal(), v.LastRestore())
		}
		if _, ok := v.AuditAnchor("nexus-1"); !ok {
			t.Fatal("anchors are gone")
		}
		if d := v.DiffTo(from.View()); d.Secrets != (fsm.ChangeCounts{}) || d.Policies != (fsm.ChangeCounts{}) {
			t.Fatal(d)
		}
		// The size is the same as on a machine that restores this state.
		m = restarted(t, m)
		a, b := secret(m, "s3"), secret(from, "s3")
		if !proto.Equal(a, b) {
			t.Fatal(a, b)
		}
		r0 := do(t, m, put("s3", a.Revision, fsm.NextVersion(a), "goes on"))
		want(t, r0, fsmpb.Code_OK)
		if r0.Revision <= before.PolicyRevision() {
			t.Fatal("a revision returned")
		}
	}
}

func first(a, _ [32]byte) [32]byte { return a }

// Each refusal changes nothing and names its reason.
func TestRestoreInPlaceRefuses(t *testing.T) {
	t.Parallel()
	from := archived(t)
	list := chunks(1, from.View(), 1200)
	if len(list) < 3 {
		t.Fatal(len(list))
	}
	m := settled(t)
	refused := func(c *fsmpb.Command, code fsmpb.Code, reason string) {
		t.Helper()
		_, before := m.View().StateHashes()
		r := do(t, m, c)
		want(t, r, code)
		if !strings.Contains(r.Reason, reason) {
			t.Errorf("%s, not %s", r.Reason, reason)
		}
		if _, after := m.View().StateHashes(); after != before {
			t.Errorf("%s: something was changed", reason)
		}
	}
	changed := func(c *fsmpb.Command, change func(*fsmpb.RestoreChunk)) *fsmpb.Command {
		n := proto.Clone(c).(*fsmpb.Command)
		change(n.GetRestoreChunk())
		return n
	}
	refused(list[0], fsmpb.Code_SUPERSEDED, "not the staged")
	refused(commitRestore(1, from.View(), m), fsmpb.Code_SUPERSEDED, "not the staged")
	refused(abandonRestore(1), fsmpb.Code_SUPERSEDED, "not the staged")
	want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
	refused(list[1], fsmpb.Code_CONFLICT, "missing")
	want(t, do(t, m, list[0]), fsmpb.Code_OK)
	_, before := m.View().StateHashes()
	want(t, do(t, m, list[0]), fsmpb.Code_OK)
	want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
	if _, after := m.View().StateHashes(); after != before {
		t.Error("a repetition changed something")
	}
	second := list[1]
	refused(changed(second, func(c *fsmpb.RestoreChunk) { c.Id = restoreIDOf(2) }), fsmpb.Code_SUPERSEDED, "")
	refused(changed(second, func(c *fsmpb.RestoreChunk) { c.Secrets = nil }), fsmpb.Code_INVALID, "empty chunk")
	refused(changed(second, func(c *fsmpb.RestoreChunk) {
		c.Secrets[0].Token = make([]byte, 32)
	}), fsmpb.Code_INVALID, "out of order")
	refused(changed(second, func(c *fsmpb.RestoreChunk) {
		c.Secrets[len(c.Secrets)-1].Current = 99
	}), fsmpb.Code_INVALID, "current")
	refused(changed(second, func(c *fsmpb.RestoreChunk) {
		c.Secrets[0].Revision = 1 << 40
	}), fsmpb.Code_INVALID, "numbers")
	refused(changed(second, func(c *fsmpb.RestoreChunk) { c.Secrets[0].Versions = nil }), fsmpb.Code_INVALID, "version")
	refused(changed(second, func(c *fsmpb.RestoreChunk) {
		c.Partial, c.Policies = true, []*fsmpb.Policy{{}}
	}), fsmpb.Code_INVALID, "whole")
	many := make([]*fsmpb.Version, fsm.MaxRestoreChunkRecords)
	for i := range many {
		many[i] = &fsmpb.Version{}
	}
	refused(changed(second, func(c *fsmpb.RestoreChunk) {
		c.Secrets[0].Versions = many
	}), fsmpb.Code_INVALID, "too many records")
	refused(commitRestore(1, from.View(), m), fsmpb.Code_INVALID, "announced")
	for _, c := range list[1:] {
		want(t, do(t, m, c), fsmpb.Code_OK)
	}
	last := list[len(list)-1]
	refused(changed(last, func(c *fsmpb.RestoreChunk) {
		c.Sequence++
		c.Secrets = nil
		c.Policies[len(c.Policies)-1].Token = bytes.Repeat([]byte{0xff}, 32)
		c.Policies = c.Policies[len(c.Policies)-1:]
	}), fsmpb.Code_INVALID, "announced")
	wrong := commitRestore(1, from.View(), m)
	wrong.GetCommitRestore().DataHash[0] ^= 1
	refused(wrong, fsmpb.Code_INVALID, "announced")
	wrong = commitRestore(1, from.View(), m)
	wrong.GetCommitRestore().Keyring.Replaces[0] ^= 1
	refused(wrong, fsmpb.Code_CONFLICT, "keyring")
	generation := m.View().Seal().Generation + 1
	wrong = commitRestore(1, from.View(), m)
	wrong.Basis = &fsmpb.Basis{SealGeneration: &generation}
	refused(wrong, fsmpb.Code_BASIS_MOVED, "")
	want(t, do(t, m, begin(5, shareID(1))), fsmpb.Code_OK)
	refused(commitRestore(1, from.View(), m), fsmpb.Code_CONFLICT, "pending")
	want(t, do(t, m, abandon(5)), fsmpb.Code_OK)
	want(t, do(t, m, setSeal(true, m.View().Seal().Generation)), fsmpb.Code_OK)
	refused(commitRestore(1, from.View(), m), fsmpb.Code_SEALED, "")
	want(t, do(t, m, setSeal(false, m.View().Seal().Generation)), fsmpb.Code_OK)
	want(t, do(t, m, putSettings(m.View().SettingsRevision(), &fsmpb.Settings{StateLimitBytes: 100})), fsmpb.Code_OK)
	refused(commitRestore(1, from.View(), m), fsmpb.Code_STATE_FULL, "")
	want(t, do(t, m, beginRestore(2, from.View())), fsmpb.Code_OK) // replaces the staged restore
	refused(changed(list[0], func(c *fsmpb.RestoreChunk) { c.Id = restoreIDOf(2) }), fsmpb.Code_STATE_FULL, "")
	refused(list[0], fsmpb.Code_SUPERSEDED, "")
	want(t, do(t, m, abandonRestore(2)), fsmpb.Code_OK)
	if _, ok := m.View().StagedRestore(); ok {
		t.Error("still staged")
	}
}

func restoreIDOf(n byte) []byte { id := restoreID(n); return id[:] }

// A state may be archived during a restore. A cluster that begins from it has no staged restore.
func TestPrepareSeedDropsStagedRestore(t *testing.T) {
	t.Parallel()
	m, from := settled(t), archived(t)
	want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
	want(t, do(t, m, chunks(1, from.View(), 700)[0]), fsmpb.Code_OK)
	_, incarnation := m.View().ClusterIdentity()
	if err := m.PrepareForNewIncarnation(m.View().Seal(), incarnation); err != nil {
		t.Fatal(err)
	}
	if _, ok := m.View().StagedRestore(); ok {
		t.Error("still staged")
	}
	restarted(t, m)
}

// TestRestoreModel restores random states in random chunks over other random states. Writes,
// repeated chunks, early chunks and restarts come in between. All machines must agree at every
// index, and the result must be exactly the archived state.
func TestRestoreModel(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		from := founded(t, &fsmpb.Settings{MaxVersions: 4})
		grow := func(m *fsm.Machine) *fsmpb.Command {
			name := rapid.SampledFrom([]string{"a", "b", "c", "d", "e"}).Draw(t, "name")
			s := secret(m, name)
			switch rapid.SampledFrom([]string{"put", "put", "delete", "destroy", "purge", "policy"}).Draw(t, "kind") {
			case "delete":
				return del(name, s.GetRevision())
			case "destroy":
				return destroy(name, s.GetRevision(), 1, 2)
			case "purge":
				return purge(name, s.GetRevision())
			case "policy":
				p, _ := m.View().Policy(fsm.LookupToken(token(name)))
				return putPolicy(name, p.GetRevision(), rapid.StringN(1, 40, 40).Draw(t, "body"))
			}
			return at(rapid.Int64().Draw(t, "time"),
				put(name, s.GetRevision(), fsm.NextVersion(s), rapid.StringN(1, 99, -1).Draw(t, "value")))
		}
		for range rapid.IntRange(0, 25).Draw(t, "archived") {
			do(t, from, grow(from))
		}
		m := settled(t)
		twin := restarted(t, m)
		both := func(c *fsmpb.Command) *fsmpb.Result {
			r := do(t, m, c)
			if s := do(t, twin, c); !proto.Equal(r, s) {
				t.Fatal(r, s)
			}
			equal(t, m.View(), twin.View())
			if rapid.IntRange(0, 3).Draw(t, "restart") == 0 {
				twin = restarted(t, m)
			}
			return r
		}
		want(t, both(beginRestore(1, from.View())), fsmpb.Code_OK)
		list := chunks(1, from.View(), rapid.IntRange(1, 800).Draw(t, "size"))
		for next := 0; next < len(list); {
			switch rapid.IntRange(0, 5).Draw(t, "step") {
			case 0:
				both(grow(m))
			case 1:
				want(t, both(list[rapid.IntRange(0, next).Draw(t, "again")]), fsmpb.Code_OK)
				next = int(must(m.View().StagedRestore()).NextSequence) - 1
			case 2:
				if early := rapid.IntRange(next, len(list)-1).Draw(t, "early"); early > next {
					want(t, both(list[early]), fsmpb.Code_CONFLICT)
				}
			default:
				want(t, both(list[next]), fsmpb.Code_OK)
				next++
			}
		}
		revisions := []uint64{}
		for s := range m.View().Secrets() {
			revisions = append(revisions, s.Revision)
		}
		want(t, both(commitRestore(1, from.View(), m)), fsmpb.Code_OK)
		if first(m.View().StateHashes()) != first(from.View().StateHashes()) {
			t.Fatal("not the archived state")
		}
		for s := range from.View().Secrets() {
			if got, ok := m.View().Secret(fsm.LookupToken(s.Token)); !ok || !proto.Equal(got, s) {
				t.Fatal(got, s)
			}
		}
		r := both(put("new", 0, 1, "x"))
		if r.Code != fsmpb.Code_OK || slices.Contains(revisions, r.Revision) {
			t.Fatal("a revision returned: ", r)
		}
	})
}

func must(s fsm.StagedRestore, ok bool) fsm.StagedRestore {
	if !ok {
		panic("nothing is staged")
	}
	return s
}

// Restore refuses a snapshot with an inconsistent staging area.
func TestForgedStagingArea(t *testing.T) {
	t.Parallel()
	good := snapshot(t, machineWithStagedRestore(t).View())
	area := slices.IndexFunc(records(t, good), func(r *fsmpb.SnapshotRecord) bool { return r.GetStaging() != nil })
	for i, forge := range []func(*fsmpb.SnapshotRecord){
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Secrets++ },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Next++ },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Next = 0 },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().DataHash[0] ^= 1 },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Begun = nil },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Begun.Request = nil },
		func(r *fsmpb.SnapshotRecord) { r.GetStaging().Begun.Revision = 1 },
	} {
		recs := records(t, good)
		forge(recs[area])
		if err := fsm.New(fsm.Options{}).Restore(bytes.NewReader(assemble(t, good[:magicLen], recs))); !errors.Is(err,
			fsm.ErrCorruptSnapshot) {
			t.Error(i, err)
		}
	}
}

// A policy that was written at another time counts as changed, even if its revision is the same.
func TestDifferenceOfPolicies(t *testing.T) {
	t.Parallel()
	with := func(time int64) *fsm.View {
		m := founded(t, nil)
		want(t, do(t, m, at(time, putPolicy("p", 0, "x"))), fsmpb.Code_OK)
		return m.View()
	}
	for time, changes := range map[int64]uint64{7: 0, 8: 1} {
		if d := with(7).DiffTo(with(time)); d.Policies != (fsm.ChangeCounts{Changed: changes}) {
			t.Errorf("written at 7 and %d: %+v", time, d.Policies)
		}
	}
}

// A restore commits only the announced records.
func TestRestoreMustMatchAnnouncedCounts(t *testing.T) {
	t.Parallel()
	from := after(t, put("a", 0, 1, "x"), putPolicy("p", 0, "x")).View()
	for field := range 3 {
		for count, code := range map[uint64]fsmpb.Code{0: fsmpb.Code_INVALID, 2: fsmpb.Code_OK} {
			c := beginRestore(1, from)
			b := c.GetBeginRestore()
			*[]*uint64{&b.Secrets, &b.Versions, &b.Policies}[field] = count
			m := after(t, begin(1, nil), commit(1), c)
			want(t, do(t, m, chunks(1, from, 1<<20)[0]), code)
			want(t, do(t, m, commitRestore(1, from, m)), fsmpb.Code_INVALID)
			if s, _ := m.View().StagedRestore(); s.StagedRecords != count || s.ExpectedRecords != b.Secrets+b.Policies {
				t.Error(s)
			}
		}
	}
	other := after(t, put("a", 0, 1, "y"), putPolicy("p", 0, "x")).View()
	m := after(t, begin(1, nil), commit(1), beginRestore(1, from), chunks(1, other, 1<<20)[0])
	want(t, do(t, m, commitRestore(1, from, m)), fsmpb.Code_INVALID)

	// A secret that was announced to continue must do so.
	from = after(t, put("a", 0, 1, "x")).View()
	open := chunks(1, from, 1<<20)[0]
	open.GetRestoreChunk().Partial = true
	m = after(t, begin(1, nil), commit(1), beginRestore(1, from), open)
	want(t, do(t, m, commitRestore(1, from, m)), fsmpb.Code_INVALID)
	if r := do(t, m, chunks(1, other, 1)[1]); r.Reason != "a secret is not whole" {
		t.Error(r)
	}
}

// Each of three secrets is in one state, in both, or in none.
func TestDifferenceOfSecrets(t *testing.T) {
	t.Parallel()
	var views []*fsm.View
	for set := range 8 {
		m := after(t, at(1, put("0", 0, 1, "x")), at(2, put("1", 0, 1, "x")), at(3, put("2", 0, 1, "x")))
		for i := range uint64(3) {
			if set>>i&1 == 0 {
				want(t, do(t, m, purge(fmt.Sprint(i), i+2)), fsmpb.Code_OK)
			}
		}
		views = append(views, m.View())
	}
	count := func(set int) uint64 { return uint64(bits.OnesCount(uint(set))) }
	for a, from := range views {
		for b, to := range views {
			wanted := fsm.Diff{
				Secrets:          fsm.ChangeCounts{Added: count(b &^ a), Removed: count(a &^ b)},
				NewestChangeTime: int64(bits.Len(uint(a))),
			}
			if got := from.DiffTo(to); got != wanted {
				t.Errorf("from %03b to %03b: %+v", a, b, got)
			}
		}
	}
	if d := views[1].DiffTo(after(t, put("0", 0, 1, "x")).View()); d.Secrets != (fsm.ChangeCounts{Changed: 1}) {
		t.Error(d)
	}
}

// A chunk is checked against the chunks before it, also after a restart.
func TestChunksContinueWhatIsStaged(t *testing.T) {
	t.Parallel()
	from := after(t, put("a", 0, 1, "x"), put("a", 2, 2, "y"), putPolicy("p", 0, "x")).View()
	other := after(t, put("b", 0, 1, "x"), put("b", 2, 2, "y")).View()
	a, b := chunks(1, from, 1), chunks(1, other, 1) // one chunk for each version and policy
	for why, pair := range map[string][2]*fsmpb.Command{
		"": {a[0], a[1]},
		"the chunk does not continue the partial secret": {a[0], b[1]},
		"versions out of order":                          {a[0], a[0]},
		"a secret after a policy":                        {a[2], a[0]},
		"policies out of order":                          {a[2], a[2]},
		"secrets out of order":                           {chunks(1, other, 1<<20)[0], b[0]},
	} {
		pair[0].GetRestoreChunk().Sequence = 1
		m := restarted(t, after(t, beginRestore(1, from), pair[0]))
		pair[1].GetRestoreChunk().Sequence = 2
		if r := do(t, m, pair[1]); r.Reason != why {
			t.Errorf("%v, want %q", r, why)
		}
	}
}
