package fsm_test

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// crowded is the snapshot of a state with a secret of fsm.MaxVersionsPerSecret versions, a deleted secret,
// and further ones for transactions.
var crowded = sync.OnceValue(func() []byte {
	t := panics{}
	m := founded(t, nil)
	want(t, do(t, m, begin(1, nil)), fsmpb.Code_OK)
	want(t, do(t, m, commit(1)), fsmpb.Code_OK)
	entry := [][]byte{
		encode(t, put("deleted", 0, 1, "x")), encode(t, del("deleted", 2)),
		encode(t, configure("wide", 0, &fsmpb.Operation{MaxVersions: fsm.MaxVersionsPerSecret})),
	}
	revision := uint64(len(entry)) + 1 // the first revision is that of the settings
	for i := range fsm.MaxOpsPerTransaction - 1 {
		entry = append(entry, encode(t, put(fmt.Sprint("s", i), 0, 1, "x")))
	}
	for v := range uint64(fsm.MaxVersionsPerSecret) {
		entry = append(entry, encode(t, put("wide", revision, v+1, "x")))
		revision = uint64(len(entry)) + 1
	}
	entry = append(entry, encode(t, putPolicy("p", 0, "x")),
		encode(t, putQuota("q", m.View().QuotaRevision(), 1<<40, 1<<40)))
	for _, r := range apply(t, m, m.View().Index()+1, entry...) {
		want(t, r, fsmpb.Code_OK)
	}
	return snapshot(t, m.View())
})

// panics is a tester for data that several tests share.
type panics struct{}

func (panics) Helper()           {}
func (panics) Fatal(args ...any) { panic(fmt.Sprint(args...)) }

func crowd(t tester) *fsm.Machine {
	t.Helper()
	m := fsm.New(fsm.Options{})
	if err := m.Restore(bytes.NewReader(crowded())); err != nil {
		t.Fatal(err)
	}
	return m
}

// readBack restores a machine from the snapshot of m.
func readBack(t tester, m *fsm.Machine) *fsm.Machine {
	t.Helper()
	n := fsm.New(fsm.Options{})
	if err := n.Restore(bytes.NewReader(snapshot(t, m.View()))); err != nil {
		t.Fatal(err)
	}
	if _, all := n.View().StateHashes(); all != second(m.View().StateHashes()) {
		t.Fatal("the restored state is another one")
	}
	return n
}

func second[A, B any](_ A, b B) B { return b }

// numbers returns the first n version numbers.
func numbers(n int) []uint64 {
	list := make([]uint64, n)
	for i := range list {
		list[i] = uint64(i + 1)
	}
	return list
}

// A transaction may name the greatest number of versions and also have operations that name none.
// Then it changes more versions than it names. A peer with such a result must be able to restart.
func TestTransactionAtItsLimits(t *testing.T) {
	t.Parallel()
	m := crowd(t)
	r := do(t, m, with(1, 1, extremes["transaction"](func(limit int) int { return limit }, m)))
	want(t, r, fsmpb.Code_OK)
	changed := 0
	for _, o := range r.Operations {
		changed += len(o.Versions)
	}
	if changed != fsm.MaxVersionsPerSecret+fsm.MaxOpsPerTransaction-1 {
		t.Fatal(changed, " versions changed")
	}
	readBack(t, m)
}

// A value of the largest size passes through the log, a snapshot, and a restore in place.
func TestSlowLargestValue(t *testing.T) {
	t.Parallel()
	settings := &fsmpb.Settings{SecretLimitBytes: fsm.MaxSecretValueBytes}
	m := founded(t, settings)
	c := put("large", 0, 1, strings.Repeat("x", fsm.MaxSecretValueBytes))
	operation(c).Name = bytes.Repeat([]byte("n"), fsm.MaxEncryptedNameBytes)
	operation(c).PathKeyId = bytes.Repeat([]byte("k"), fsm.MaxKeyIDBytes)
	want(t, do(t, m, c), fsmpb.Code_OK)
	from := readBack(t, m)
	want(t, do(t, m, beginRestore(1, from.View())), fsmpb.Code_OK)
	for _, c := range chunks(1, from.View(), 1) {
		want(t, do(t, m, c), fsmpb.Code_OK)
	}
	readBack(t, m)
}

// near returns a number around a limit: the limit itself, or a random one.
type near func(limit int) int

func (n near) bytes(limit int) []byte { return bytes.Repeat([]byte("b"), n(limit)) }

func (n near) epochs() (list []*fsmpb.Epoch) {
	for i := range n(fsm.MaxKeyEpochs) {
		list = append(list, &fsmpb.Epoch{
			Purpose: fmt.Sprint("purpose ", i),
			Id:      bytes.Repeat([]byte("i"), fsm.MaxKeyIDBytes),
		})
	}
	return list
}

// extremes has commands of about the greatest allowed size.
var extremes = map[string]func(near, *fsm.Machine) *fsmpb.Command{
	"put": func(n near, m *fsm.Machine) *fsmpb.Command {
		c := put(fmt.Sprint("new at ", m.View().Index()), 0, 1, "x")
		p := operation(c)
		p.Name, p.PathKeyId = n.bytes(fsm.MaxEncryptedNameBytes), n.bytes(fsm.MaxKeyIDBytes)
		return c
	},
	"configure": func(n near, m *fsm.Machine) *fsmpb.Command {
		return configure("wide", secret(m, "wide").GetRevision(), &fsmpb.Operation{
			MaxVersions: uint32(n(fsm.MaxVersionsPerSecret)),
			DeleteAfter: uint64(n(fsm.MaxDeleteAfterSeconds)),
			Custom:      n.bytes(fsm.MaxCustomMetadataBytes),
		})
	},
	"put again": func(_ near, m *fsm.Machine) *fsmpb.Command {
		s := secret(m, "wide")
		return put("wide", s.GetRevision(), fsm.NextVersion(s), "y")
	},
	"delete": func(n near, m *fsm.Machine) *fsmpb.Command {
		return del("wide", secret(m, "wide").GetRevision(), numbers(n(fsm.MaxVersionsPerSecret))...)
	},
	"undelete": func(n near, m *fsm.Machine) *fsmpb.Command {
		return undel("deleted", secret(m, "deleted").GetRevision(), numbers(n(fsm.MaxVersionsPerSecret))...)
	},
	"destroy": func(n near, m *fsm.Machine) *fsmpb.Command {
		return destroy("wide", secret(m, "wide").GetRevision(), numbers(n(fsm.MaxVersionsPerSecret))...)
	},
	"transaction": func(n near, m *fsm.Machine) *fsmpb.Command {
		ops := []*fsmpb.Command{del("wide", secret(m, "wide").GetRevision(), numbers(n(fsm.MaxVersionsPerSecret))...)}
		for i := range n(fsm.MaxOpsPerTransaction) - 1 {
			name := fmt.Sprint("s", i)
			ops = append(ops, del(name, secret(m, name).GetRevision()))
		}
		return all(ops...)
	},
	"policy": func(n near, m *fsm.Machine) *fsmpb.Command {
		p, _ := m.View().Policy(fsm.LookupToken(token("p")))
		c := putPolicy("p", p.GetRevision(), "")
		c.GetPutPolicy().Body = n.bytes(fsm.MaxEncryptedPolicyBytes)
		return c
	},
	"purge": func(_ near, m *fsm.Machine) *fsmpb.Command {
		return purge("wide", secret(m, "wide").GetRevision())
	},
	"delete policy": func(_ near, m *fsm.Machine) *fsmpb.Command {
		p, _ := m.View().Policy(fsm.LookupToken(token("p")))
		return delPolicy("p", p.GetRevision())
	},
	"assign quota": func(n near, m *fsm.Machine) *fsmpb.Command {
		var names []string
		for i := range n(4096) {
			names = append(names, fmt.Sprint("s", i))
		}
		return assignQuota(m.View().Quotas()[0].Id, names...)
	},
	"seal": func(n near, m *fsm.Machine) *fsmpb.Command {
		return setSeal(n(1) == 1, m.View().Seal().GetGeneration())
	},
	"quota": func(n near, m *fsm.Machine) *fsmpb.Command {
		c := putQuota(fmt.Sprint("new at ", m.View().Index()), m.View().QuotaRevision(), uint64(n(1<<62)),
			uint64(n(1<<62)))
		c.GetPutQuota().Name = n.bytes(fsm.MaxEncryptedNameBytes)
		return c
	},
	"settings": func(n near, m *fsm.Machine) *fsmpb.Command {
		seconds := uint64(n(fsm.MaxArchiveIntervalSeconds))
		return putSettings(m.View().SettingsRevision(), &fsmpb.Settings{
			MaxVersions:      uint32(n(fsm.MaxVersionsPerSecret)),
			StateLimitBytes:  uint64(n(1<<63 - 2)),
			SecretLimitBytes: uint64(n(fsm.MaxSecretValueBytes)),
			WindowEntries:    uint64(n(fsm.MaxDedupEntries)),
			WindowBytes:      uint64(n(1 << 30)),
			Archive: &fsmpb.ArchiveCare{
				SnapshotSeconds: seconds,
				DrillSeconds:    &seconds,
				Hourly:          uint32(n(fsm.MaxRetainedSnapshots)),
			},
		})
	},
	"smallest window": func(n near, m *fsm.Machine) *fsmpb.Command {
		return putSettings(m.View().SettingsRevision(), &fsmpb.Settings{
			WindowEntries: uint64(n(2)),
			WindowBytes:   uint64(n(64 << 10)),
		})
	},
	"share set": func(n near, m *fsm.Machine) *fsmpb.Command {
		if id := m.View().Seal().GetPending().GetId(); id != nil {
			c := commit(id[0])
			c.GetCommitShareSet().Keyring, c.GetCommitShareSet().Epochs = n.bytes(fsm.MaxKeyringBytes), n.epochs()
			return c
		}
		committed := m.View().Seal().GetCommitted().GetId()
		c := begin(committed[0]+1, committed)
		set, keeper := c.GetBeginShareSet().Set, string(n.bytes(fsm.MaxPeerNameBytes))
		set.Shares = uint32(n(fsm.MaxShares))
		set.Threshold, set.Fingerprints, set.Keepers = set.Shares, nil, nil
		for range set.Shares {
			set.Fingerprints, set.Keepers = append(set.Fingerprints, token("share")), append(set.Keepers, keeper)
		}
		return c
	},
	"keyring": func(n near, m *fsm.Machine) *fsmpb.Command {
		seal := m.View().Seal()
		c := replace(seal.GetCommitted().GetId()[0], string(seal.Keyring), "", 0)
		c.GetReplaceKeyring().Keyring, c.GetReplaceKeyring().Epochs = n.bytes(fsm.MaxKeyringBytes), n.epochs()
		return c
	},
	"anchor": func(n near, _ *fsm.Machine) *fsmpb.Command {
		c := anchor(string(n.bytes(fsm.MaxPeerNameBytes)), uint64(n(2)))
		c.GetAnchorAudit().File = string(n.bytes(fsm.MaxPeerNameBytes))
		return c
	},
	"drill": func(n near, m *fsm.Machine) *fsmpb.Command {
		c := drill(byte(m.View().Index()), string(n.bytes(fsm.MaxDrillReasonBytes)))
		c.GetRecordDrill().Drill.Object, c.GetRecordDrill().
			Drill.Peer = string(n.bytes(fsm.MaxDrillObjectNameBytes)), string(n.bytes(fsm.MaxPeerNameBytes))
		return c
	},
	"recovery": func(_ near, m *fsm.Machine) *fsmpb.Command {
		return &fsmpb.Command{
			Op: &fsmpb.Command_RecordRecovery{
				RecordRecovery: &fsmpb.RecordRecovery{Committed: m.View().Seal().GetCommitted().GetId()},
			},
		}
	},
	"refusal": func(n near, _ *fsm.Machine) *fsmpb.Command {
		return &fsmpb.Command{Op: &fsmpb.Command_RefuseWrite{RefuseWrite: &fsmpb.RefuseWrite{Refusal: &fsmpb.Refusal{
			Code: string(n.bytes(32)), Current: uint64(n(1<<63 - 2)), Operation: uint32(n(fsm.MaxOpsPerTransaction)),
		}}}}
	},
	"reseal": func(n near, m *fsm.Machine) *fsmpb.Command {
		var list []*fsmpb.ResealedVersion
		for _, v := range numbers(n(fsm.MaxRecordsPerReseal)) {
			list = append(list, resealed("wide", secret(m, "wide").GetRevision(), v, "z"))
		}
		return reseal(list...)
	},
	"restore": func(n near, m *fsm.Machine) *fsmpb.Command {
		id := restoreID(1)
		s, ok := m.View().StagedRestore()
		if !ok {
			most := uint64(n(1<<63 - 2))
			return &fsmpb.Command{Op: &fsmpb.Command_BeginRestore{BeginRestore: &fsmpb.BeginRestore{
				Id:       id[:],
				Request:  id[:],
				DataHash: token("data"),
				Secrets:  most,
				Versions: most,
				Policies: most,
				Revision: most,
			}}}
		}
		versions := numbers(n(fsm.MaxVersionsPerSecret))
		one := &fsmpb.Secret{
			Token:       fmt.Appendf(nil, "%032d", s.NextSequence),
			PathKeyId:   n.bytes(fsm.MaxKeyIDBytes),
			Name:        n.bytes(fsm.MaxEncryptedNameBytes),
			Revision:    1,
			Current:     uint64(len(versions)),
			Oldest:      1,
			MaxVersions: fsm.MaxVersionsPerSecret,
		}
		for _, v := range versions {
			one.Versions = append(one.Versions, &fsmpb.Version{Version: v, Value: []byte("x")})
		}
		return &fsmpb.Command{
			Op: &fsmpb.Command_RestoreChunk{
				RestoreChunk: &fsmpb.RestoreChunk{Id: id[:], Sequence: s.NextSequence, Secrets: []*fsmpb.Secret{one}},
			},
		}
	},
}

// Restore can read everything that Apply can write. Each command is applied twice, with values at
// its limits.
func TestEveryLimitCanBeRestored(t *testing.T) {
	t.Parallel()
	for kind, command := range extremes {
		m := crowd(t)
		for id := range byte(2) {
			c := with(id, 1, command(func(limit int) int { return limit }, m))
			c.WriteId.Request = bytes.Repeat([]byte("r"), 32)
			r := do(t, m, c)
			if r.Code != fsmpb.Code_OK && r.Code != fsmpb.Code_REFUSED &&
				(id == 0 || kind == "share set" || kind == "restore") {
				t.Error(kind, r.Code, r.Reason)
			}
		}
		readBack(t, m)
	}
}

// The greatest number of peers anchor, and then one more.
func TestAnchorsAtTheirLimit(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	var entry [][]byte
	for i := range fsm.MaxAuditAnchors + 1 {
		entry = append(entry, encode(t, anchor(fmt.Sprint("peer-", i), 1)))
	}
	r := apply(t, m, 2, entry...)
	want(t, r[fsm.MaxAuditAnchors-1], fsmpb.Code_OK)
	want(t, r[fsm.MaxAuditAnchors], fsmpb.Code_TOO_LARGE)
	readBack(t, m)
}

// The greatest number of quotas is set, and then one more.
func TestQuotasAtTheirLimit(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	for i := range fsm.MaxQuotas {
		want(t, do(t, m, putQuota(fmt.Sprint("q", i), m.View().QuotaRevision(), 1, 1)), fsmpb.Code_OK)
	}
	want(t, do(t, m, putQuota("more", m.View().QuotaRevision(), 1, 1)), fsmpb.Code_TOO_LARGE)
	want(t, do(t, m, putQuota("q7", m.View().QuotaRevision(), 2, 2)), fsmpb.Code_OK)
	readBack(t, m)
}

// Apply random commands, with values around the limits.
func TestSlowWhatIsAppliedCanBeRestored(t *testing.T) {
	t.Parallel()
	kinds := slices.Sorted(maps.Keys(extremes))
	rapid.Check(t, func(t *rapid.T) {
		m := crowd(t)
		n := near(func(limit int) int {
			return rapid.SampledFrom([]int{limit, 0, 1, limit - 1, limit, limit + 1}).Draw(t, "near")
		})
		for i := range rapid.IntRange(1, 10).Draw(t, "commands") {
			c := extremes[rapid.SampledFrom(kinds).Draw(t, "kind")](n, m)
			if rapid.Bool().Draw(t, "write id") {
				c = with(byte(i), m.View().Index()-1, c)
				c.WriteId.Request = n.bytes(32)
			}
			do(t, m, c)
		}
		readBack(t, m)
	})
}

// Limits decide results. If one changed, peers of two releases would have different states, so another
// one needs a new format level.
func TestLimitsAreUnchanged(t *testing.T) {
	t.Parallel()
	for name, l := range map[string][2]uint64{
		"versions": {fsm.MaxVersionsPerSecret, 1000}, "name": {fsm.MaxEncryptedNameBytes, 4352},
		"key id":          {fsm.MaxKeyIDBytes, 64},
		"custom metadata": {fsm.MaxCustomMetadataBytes, 65536},
		"delete after":    {fsm.MaxDeleteAfterSeconds, 3153600000}, "policy": {fsm.MaxEncryptedPolicyBytes, 65536},
		"keyring": {fsm.MaxKeyringBytes, 1048576}, "shares": {fsm.MaxShares, 255},
		"peer": {fsm.MaxPeerNameBytes, 255}, "anchors": {fsm.MaxAuditAnchors, 1024}, "epochs": {fsm.MaxKeyEpochs, 64},
		"value":      {fsm.MaxSecretValueBytes, 16777216},
		"operations": {fsm.MaxOpsPerTransaction, 64}, "resealed": {fsm.MaxRecordsPerReseal, 1024},
		"window": {fsm.MaxDedupEntries, 4194304}, "quotas": {fsm.MaxQuotas, 1024},
		"assigned": {fsm.MaxSecretsPerQuotaAssign, 4096}, "staged": {fsm.MaxRestoreChunkRecords, 8192},
		"drills": {fsm.MaxStoredRestoreDrills, 16}, "drill reason": {fsm.MaxDrillReasonBytes, 512},
		"drill object": {fsm.MaxDrillObjectNameBytes, 256},
		"care seconds": {fsm.MaxArchiveIntervalSeconds, 315360000}, "retention": {fsm.MaxRetainedSnapshots, 100000},
	} {
		if l[0] != l[1] {
			t.Errorf("%s: %d, and was %d", name, l[0], l[1])
		}
	}
}

// commandsOfEachKind returns commands of every kind that m accepts or refuses for its state, but never
// as malformed ones.
func commandsOfEachKind(t tester, m *fsm.Machine) map[string]*fsmpb.Command {
	list := map[string]*fsmpb.Command{
		"found":           found(&fsmpb.Settings{MaxVersions: 5}),
		"deleted policy":  delPolicy("p", 1),
		"abandon":         abandon(9),
		"begin":           begin(9, shareID(1)),
		"commit":          commit(9),
		"seal for a set":  setSealFor(true, 1, 1),
		"reseal policy":   resealPolicy("p", 1, "x"),
		"delete quota":    deleteQuota("q"),
		"begin restore":   beginRestore(1, m.View()),
		"commit restore":  commitRestore(1, m.View(), m),
		"abandon restore": abandonRestore(1),
	}
	for kind, command := range extremes {
		list[kind] = command(func(limit int) int { return min(limit, 2) }, m)
	}
	delete(list, "smallest window")
	list["settings"] = putSettings(m.View().SettingsRevision(),
		&fsmpb.Settings{MaxVersions: 5, Archive: &fsmpb.ArchiveCare{Hourly: 1}})
	for _, c := range list {
		c.WriteId = &fsmpb.WriteID{Id: bytes.Repeat([]byte{7}, 16), Index: 1}
		c.Basis = &fsmpb.Basis{DataEpoch: []byte{1}}
	}
	return list
}

// A command with a field that this release does not know is refused, wherever the field is. A newer
// release could read another meaning into it.
func TestUnknownFieldsAreRefused(t *testing.T) {
	t.Parallel()
	m := crowd(t)
	for kind, c := range commandsOfEachKind(t, m) {
		if r := do(t, m, proto.Clone(c).(*fsmpb.Command)); r.Code == fsmpb.Code_INVALID {
			t.Errorf("%s: %s", kind, r.Reason)
		}
		m = crowd(t)
		places := 0
		var visit func(where string, inner protoreflect.Message)
		visit = func(where string, inner protoreflect.Message) {
			if where != "" {
				places++
				inner.SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 5000, protowire.VarintType), 1))
				if r := do(t, m, c); r.Code != fsmpb.Code_INVALID {
					t.Errorf("%s with an unknown field in %s: %v", kind, where, r)
				}
				inner.SetUnknown(nil)
			}
			inner.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
				switch {
				case f.Message() == nil:
				case f.IsList():
					visit(where+"."+string(f.Name()), v.List().Get(v.List().Len()-1).Message())
				default:
					visit(where+"."+string(f.Name()), v.Message())
				}
				return true
			})
		}
		visit("", c.ProtoReflect())
		if places < 3 {
			t.Errorf("%s: only %d places", kind, places)
		}
	}
}

func TestLargestResealedValue(t *testing.T) {
	t.Parallel()
	value, v := make([]byte, fsm.MaxSecretValueBytes+1), resealed("absent", 1, 1, "")
	for over := range 2 {
		v.Value = value[:fsm.MaxSecretValueBytes+over]
		if r := do(t, founded(t, nil), reseal(v)); (r.Code == fsmpb.Code_INVALID) != (over > 0) {
			t.Error(over, r)
		}
	}
}
