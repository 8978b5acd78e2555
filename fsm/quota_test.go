package fsm_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

func putQuota(name string, expected, maxBytes, maxSecrets uint64) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_PutQuota{PutQuota: &fsmpb.PutQuota{
		ExpectedRevision: expected,
		Token:            token(name),
		Name:             []byte("sealed " + name),
		MaxBytes:         maxBytes,
		MaxSecrets:       maxSecrets,
	}}}
}

func deleteQuota(name string) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_DeleteQuota{DeleteQuota: &fsmpb.DeleteQuota{Token: token(name)}}}
}

func assignQuota(id uint64, names ...string) *fsmpb.Command {
	q := &fsmpb.AssignQuota{Id: id}
	for _, n := range names {
		q.Tokens = append(q.Tokens, token(n))
	}
	return &fsmpb.Command{Op: &fsmpb.Command_AssignQuota{AssignQuota: q}}
}

// in makes the put of one secret count towards a quota.
func in(id uint64, c *fsmpb.Command) *fsmpb.Command {
	operation(c).Quota = id
	return c
}

// use returns the id, the size and the number of secrets of the only quota.
func use(t tester, m *fsm.Machine) (id, size, secrets uint64) {
	t.Helper()
	list := m.View().Quotas()
	if len(list) != 1 {
		t.Fatal(fmt.Sprintf("%d quotas", len(list)))
	}
	return list[0].Id, list[0].UsedBytes, list[0].UsedSecrets
}

// A write that grows the use of a quota beyond a limit is refused, and changes nothing. The use is
// that of the records, whatever happens to them.
func TestQuota(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	want(t, do(t, m, put("old", 0, 1, "x")), fsmpb.Code_OK)
	want(t, do(t, m, putQuota("tenant", 0, 0, 3)), fsmpb.Code_OK)
	want(t, do(t, m, putQuota("tenant", 0, 0, 9)), fsmpb.Code_CONFLICT)
	id, _, _ := use(t, m)
	want(t, do(t, m, assignQuota(id, "old", "none", "old")), fsmpb.Code_OK)
	for _, name := range []string{"a", "b"} {
		want(t, do(t, m, in(id, put(name, 0, 1, "x"))), fsmpb.Code_OK)
	}
	if _, size, n := use(t, m); n != 3 || size == 0 || m.View().FullestQuotaFraction() != 1 {
		t.Fatal(size, n, m.View().FullestQuotaFraction())
	}
	_, before := m.View().StateHashes()
	want(t, do(t, m, in(id, put("c", 0, 1, "x"))), fsmpb.Code_QUOTA_FULL)
	if r := do(t, m, all(put("free", 0, 1, "x"), in(id, put("c", 0, 1, "x")))); r.Code != fsmpb.Code_QUOTA_FULL ||
		r.Operation != 2 {
		t.Error(r)
	}
	if r := do(t, m, all(del("a", secret(m, "a").Revision),
		in(id, put("c", 0, 1, "x")))); r.Code != fsmpb.Code_QUOTA_FULL || r.Operation != 2 {
		t.Error(r)
	}
	if _, after := m.View().StateHashes(); after != before {
		t.Error("a refused write changed the state")
	}
	want(t, do(t, m, put("free", 0, 1, "x")), fsmpb.Code_OK)
	want(t, do(t, m, in(id, put("a", secret(m, "a").Revision, 2, "y"))), fsmpb.Code_OK) // no more secrets than before
	want(t, do(t, m, all(purge("b", secret(m, "b").Revision), in(id, put("c", 0, 1, "x")))), fsmpb.Code_OK)

	_, size, _ := use(t, m)
	want(t, do(t, m, putQuota("tenant", m.View().QuotaRevision(), size, 0)), fsmpb.Code_OK)
	want(t, do(t, m, in(id, put("a", secret(m, "a").Revision, 3, "y"))), fsmpb.Code_QUOTA_FULL)
	want(t, do(t, m, del("a", secret(m, "a").Revision)), fsmpb.Code_OK)
	want(t, do(t, m, destroy("a", secret(m, "a").Revision, 1, 2)), fsmpb.Code_OK)
	want(t, do(t, m, reseal(resealed("c", secret(m, "c").Revision, 1, "a longer ciphertext"))), fsmpb.Code_OK)

	if _, _, n := use(t, m); n != 3 {
		t.Error("secrets: ", n)
	}

	want(t, do(t, m, deleteQuota("tenant")), fsmpb.Code_OK)
	want(t, do(t, m, deleteQuota("tenant")), fsmpb.Code_NOT_FOUND)
	want(t, do(t, m, assignQuota(id, "old")), fsmpb.Code_NOT_FOUND)
	want(t, do(t, m, in(id, put("a", secret(m, "a").Revision, 3, "y"))), fsmpb.Code_OK)
	want(t, do(t, m, putQuota("tenant", m.View().QuotaRevision(), 1, 1)), fsmpb.Code_OK)
	if again, size, n := use(t, m); again == id || size != 0 || n != 0 {
		t.Error("a new quota takes over the secrets of a deleted one")
	}
}

// A writer that did not know of a quota must decide again.
func TestQuotaChangeInvalidatesBasis(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	write := put("a", 0, 1, "x")
	write.Basis = &fsmpb.Basis{QuotaRevision: proto.Uint64(m.View().QuotaRevision())}
	want(t, do(t, m, putQuota("tenant", 0, 1, 0)), fsmpb.Code_OK)
	want(t, do(t, m, write), fsmpb.Code_BASIS_MOVED)
	write.Basis.QuotaRevision = proto.Uint64(m.View().QuotaRevision())
	want(t, do(t, m, write), fsmpb.Code_OK)
}

// Whatever happens to secrets and quotas, the use of a quota is that of the records that name it. A
// machine that is restored from a snapshot computes it from these records. No accepted write grows it
// over a limit.
func TestQuotasOfRandomHistories(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		m := founded(t, &fsmpb.Settings{MaxVersions: 2})
		archive := fsm.New(fsm.Options{})
		if err := archive.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
			t.Fatal(err)
		}
		name := func(label string) string { return rapid.SampledFrom([]string{"a", "b", "c", "d"}).Draw(t, label) }
		restores := byte(0)
		for range rapid.IntRange(1, 30).Draw(t, "commands") {
			ids := []uint64{0, 1 << 40}
			before := map[uint64]*fsm.Quota{}
			for _, q := range m.View().Quotas() {
				ids, before[q.Id] = append(ids, q.Id, q.Id), q
			}
			id := rapid.SampledFrom(ids).Draw(t, "id")
			write := func(n string) *fsmpb.Command {
				s := secret(m, n)
				return in(id, put(n, s.GetRevision(), fsm.NextVersion(s),
					strings.Repeat("x", rapid.IntRange(1, 900).Draw(t, "size"))))
			}
			n := name("name")
			s := secret(m, n)
			var r *fsmpb.Result
			kind := rapid.SampledFrom([]string{
				"put", "put", "put", "configure", "two", "purge", "destroy", "reseal", "quota", "quota", "assign",
				"lift", "archive", "restore",
			}).Draw(t, "kind")
			switch kind {
			case "put":
				r = do(t, m, write(n))
			case "configure":
				r = do(t, m,
					in(id, configure(n, s.GetRevision(), &fsmpb.Operation{
						Custom: make([]byte, rapid.IntRange(0, 900).Draw(t, "custom")),
					})))
			case "two":
				if other := name("other"); other != n && s != nil {
					r = do(t, m, all(purge(n, s.Revision), write(other)))
				}
			case "purge":
				r = do(t, m, purge(n, s.GetRevision()))
			case "destroy":
				r = do(t, m, destroy(n, s.GetRevision(), s.GetCurrent()))
			case "reseal":
				r = do(t, m, reseal(resealed(n, max(1, s.GetRevision()), max(1, s.GetCurrent()), "short")))
			case "quota":
				r = do(t, m, putQuota(n, m.View().QuotaRevision(), rapid.Uint64Range(0, 3000).Draw(t, "bytes"),
					rapid.Uint64Range(1, 4).Draw(t, "secrets")))
			case "assign":
				r = do(t, m, assignQuota(max(1, id), n, name("another")))
			case "lift":
				r = do(t, m, deleteQuota(n))
			case "archive":
				archive = restarted(t, m)
			case "restore":
				if m.View().Seal().GetCommitted() == nil {
					want(t, do(t, m, begin(1, nil)), fsmpb.Code_OK)
					want(t, do(t, m, commit(1)), fsmpb.Code_OK)
				}
				restores++
				want(t, do(t, m, beginRestore(restores, archive.View())), fsmpb.Code_OK)
				for _, c := range chunks(restores, archive.View(), 500) {
					want(t, do(t, m, c), fsmpb.Code_OK)
				}
				want(t, do(t, m, commitRestore(restores, archive.View(), m)), fsmpb.Code_OK)
				for _, q := range m.View().Quotas() {
					if q.UsedSecrets != 0 {
						t.Fatal("an archived secret counts to a quota of another time")
					}
				}
			}

			twin := restarted(t, m)
			again := twin.View().Quotas()
			if len(again) != len(m.View().Quotas()) {
				t.Fatal("quotas are lost")
			}
			for i, q := range m.View().Quotas() {
				if *again[i] != (fsm.Quota{
					Quota:       again[i].Quota,
					UsedBytes:   q.UsedBytes,
					UsedSecrets: q.UsedSecrets,
				}) ||
					again[i].Id != q.Id {
					t.Fatal(kind, q, again[i])
				}
				was := before[q.Id]
				written := (kind == "put" || kind == "configure" || kind == "two") && r.GetCode() == fsmpb.Code_OK
				if written &&
					(q.UsedBytes > max(was.UsedBytes, q.MaxBytes) && q.MaxBytes > 0 ||
						q.UsedSecrets > max(was.UsedSecrets, q.MaxSecrets)) {
					t.Fatal("a write passed the limits: ", q, was)
				}
			}
		}
	})
}
