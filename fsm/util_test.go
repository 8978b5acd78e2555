package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// tester is the common part of testing.T, testing.B, testing.F and rapid.T.
type tester interface {
	Helper()
	Fatal(...any)
}

var clusterID = bytes.Repeat([]byte{0xC1}, 16)

func token(name string) []byte {
	h := sha256.Sum256([]byte(name))
	return h[:]
}

func encode(t tester, c *fsmpb.Command) []byte {
	t.Helper()
	b, err := fsm.EncodeCommand(c)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// founded returns a machine founded at index 1.
func founded(t tester, s *fsmpb.Settings) *fsm.Machine {
	t.Helper()
	m := fsm.New(fsm.Options{})
	want(t, apply(t, m, 1, encode(t, found(s)))[0], fsmpb.Code_OK)
	return m
}

// apply applies one entry and decodes its results.
func apply(t tester, m *fsm.Machine, index uint64, commands ...[]byte) []*fsmpb.Result {
	t.Helper()
	raw, err := m.Apply(index, 1, commands)
	if err != nil {
		t.Fatal(err)
	}
	results := make([]*fsmpb.Result, len(raw))
	for i, b := range raw {
		if results[i], err = fsm.DecodeResult(b); err != nil {
			t.Fatal(err)
		}
	}
	return results
}

// do applies one command in a separate entry.
func do(t tester, m *fsm.Machine, c *fsmpb.Command) *fsmpb.Result {
	t.Helper()
	return apply(t, m, m.View().Index()+1, encode(t, c))[0]
}

func want(t tester, r *fsmpb.Result, code fsmpb.Code) {
	t.Helper()
	if r.Code != code {
		t.Fatal(fmt.Sprintf("result %v (%s), want %v", r.Code, r.Reason, code))
	}
}

func found(s *fsmpb.Settings) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_Found{Found: &fsmpb.Found{
		ClusterId: clusterID, Incarnation: 1, Settings: s,
	}}}
}

// at sets the time of a command.
func at(time int64, c *fsmpb.Command) *fsmpb.Command {
	c.TimeUnixNano = time
	return c
}

// with gives a command a write id with an index.
func with(id byte, index uint64, c *fsmpb.Command) *fsmpb.Command {
	c.WriteId = &fsmpb.WriteID{Id: bytes.Repeat([]byte{id}, 16), Index: index, Request: []byte{id}}
	return c
}

// single returns a transaction of one operation.
func single(kind fsmpb.Operation_Kind, name string, expected uint64, versions ...uint64) *fsmpb.Command {
	return transaction(&fsmpb.Operation{Kind: kind, Token: token(name), ExpectedRevision: expected, Versions: versions})
}

func transaction(operations ...*fsmpb.Operation) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_Transaction{Transaction: &fsmpb.Transaction{Operations: operations}}}
}

func put(name string, expected, version uint64, value string) *fsmpb.Command {
	c := single(fsmpb.Operation_PUT, name, expected)
	o := operation(c)
	o.PathKeyId, o.Name, o.Version, o.Value = []byte("pathkey1"), []byte("sealed "+name), version, []byte(value)
	return c
}

func del(name string, expected uint64, versions ...uint64) *fsmpb.Command {
	return single(fsmpb.Operation_DELETE, name, expected, versions...)
}

func undel(name string, expected uint64, versions ...uint64) *fsmpb.Command {
	return single(fsmpb.Operation_UNDELETE, name, expected, versions...)
}

func destroy(name string, expected uint64, versions ...uint64) *fsmpb.Command {
	return single(fsmpb.Operation_DESTROY, name, expected, versions...)
}

func purge(name string, expected uint64) *fsmpb.Command {
	return single(fsmpb.Operation_PURGE, name, expected)
}

// configure returns the command that sets the settings in o.
func configure(name string, expected uint64, o *fsmpb.Operation) *fsmpb.Command {
	o.Kind, o.Token, o.ExpectedRevision = fsmpb.Operation_CONFIGURE, token(name), expected
	o.PathKeyId, o.Name = []byte("pathkey1"), []byte("sealed "+name)
	return transaction(o)
}

// operation returns the only operation of a command, or nil.
func operation(c *fsmpb.Command) *fsmpb.Operation {
	if list := c.GetTransaction().GetOperations(); len(list) == 1 {
		return list[0]
	}
	return nil
}

// all combines commands of one operation each into one transaction.
func all(commands ...*fsmpb.Command) *fsmpb.Command {
	var list []*fsmpb.Operation
	for _, c := range commands {
		list = append(list, operation(c))
	}
	return transaction(list...)
}

// changedBy returns the versions that a command of one operation deleted, undeleted or destroyed.
func changedBy(r *fsmpb.Result) []uint64 {
	if len(r.Operations) != 1 {
		return nil
	}
	return r.Operations[0].Versions
}

func putPolicy(name string, expected uint64, body string) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_PutPolicy{PutPolicy: &fsmpb.PutPolicy{
		Token: token(name), ExpectedRevision: expected, Body: []byte(body),
	}}}
}

func delPolicy(name string, expected uint64) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_DeletePolicy{DeletePolicy: &fsmpb.DeletePolicy{
		Token: token(name), ExpectedRevision: expected,
	}}}
}

func shareID(n byte) []byte { return bytes.Repeat([]byte{n}, 16) }

func begin(n byte, supersedes []byte) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{
		Supersedes: supersedes,
		Set: &fsmpb.ShareSet{
			Id:           shareID(n),
			Shares:       3,
			Threshold:    2,
			Fingerprints: [][]byte{token("s1"), token("s2"), token("s3")},
			Keepers:      []string{"keeper-1", "keeper-2", ""},
		},
	}}}
}

func commit(n byte) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_CommitShareSet{CommitShareSet: &fsmpb.CommitShareSet{
		Id: shareID(n), Keyring: []byte("sealed keyring"),
		Epochs: []*fsmpb.Epoch{{Purpose: "data", Id: []byte{n, 1}}, {Purpose: "path", Id: []byte{n, 2}}},
	}}}
}

// commitFor returns the command that commits a share set for an incarnation.
func commitFor(n byte, incarnation uint64) *fsmpb.Command {
	c := commit(n)
	c.GetCommitShareSet().Incarnation = incarnation
	return c
}

func abandon(n byte) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_AbandonShareSet{AbandonShareSet: &fsmpb.AbandonShareSet{Id: shareID(n)}}}
}

// replace returns the command that replaces the keyring of commit, or the given one.
func replace(committed byte, keyring, with string, epoch byte) *fsmpb.Command {
	was := sha256.Sum256([]byte(keyring))
	return &fsmpb.Command{Op: &fsmpb.Command_ReplaceKeyring{ReplaceKeyring: &fsmpb.ReplaceKeyring{
		Committed: shareID(committed), Replaces: was[:], Keyring: []byte(with),
		Epochs: []*fsmpb.Epoch{{Purpose: "data", Id: []byte{epoch, 1}}, {Purpose: "path", Id: []byte{epoch, 2}}},
	}}}
}

func resealed(name string, revision, version uint64, value string) *fsmpb.ResealedVersion {
	return &fsmpb.ResealedVersion{Token: token(name), Revision: revision, Version: version, Value: []byte(value)}
}

func reseal(versions ...*fsmpb.ResealedVersion) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_Reseal{Reseal: &fsmpb.Reseal{Versions: versions}}}
}

func resealPolicy(name string, revision uint64, body string) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_Reseal{Reseal: &fsmpb.Reseal{
		Policies: []*fsmpb.ResealedPolicy{{Token: token(name), Revision: revision, Body: []byte(body)}},
	}}}
}

func setSeal(sealed bool, generation uint64) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{
		Sealed: sealed, ExpectedGeneration: generation,
	}}}
}

// setSealFor returns the command that seals only while share set n is committed.
func setSealFor(sealed bool, generation uint64, n byte) *fsmpb.Command {
	c := setSeal(sealed, generation)
	c.GetSetSeal().Committed = shareID(n)
	return c
}

func recovery(n byte) *fsmpb.Command {
	return &fsmpb.Command{
		Op: &fsmpb.Command_RecordRecovery{RecordRecovery: &fsmpb.RecordRecovery{Committed: shareID(n)}},
	}
}

func anchor(peer string, count uint64) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_AnchorAudit{AnchorAudit: &fsmpb.AnchorAudit{
		Peer: peer, Count: count, Head: token("head"), File: "audit-1.log",
	}}}
}

func putSettings(expected uint64, s *fsmpb.Settings) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_PutSettings{PutSettings: &fsmpb.PutSettings{
		ExpectedRevision: expected, Settings: s,
	}}}
}

func secret(m *fsm.Machine, name string) *fsmpb.Secret {
	s, _ := m.View().Secret(fsm.LookupToken(token(name)))
	return s
}

func snapshot(t tester, v *fsm.View) []byte {
	t.Helper()
	var b bytes.Buffer
	if err := v.WriteSnapshot(&b); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// equal compares all public data of two views.
func equal(t tester, a, b *fsm.View) {
	t.Helper()
	if a.Index() != b.Index() || a.Term() != b.Term() {
		t.Fatal("indices differ: ", a.Index(), b.Index())
	}
	ad, aa := a.StateHashes()
	bd, ba := b.StateHashes()
	as, _ := a.SizeBytes()
	bs, _ := b.SizeBytes()
	if ad != bd || aa != ba || as != bs || a.MinAcceptedWriteIDIndex() != b.MinAcceptedWriteIDIndex() ||
		a.DedupWindowLen() != b.DedupWindowLen() {
		t.Fatal(fmt.Sprintf("views at %d differ: data %v all %v size %v/%v window %d/%d",
			a.Index(), ad == bd, aa == ba, as, bs, a.DedupWindowLen(), b.DedupWindowLen()))
	}
	if !bytes.Equal(snapshot(t, a), snapshot(t, b)) {
		t.Fatal("snapshots differ")
	}
}

func refuseWrite(code string) *fsmpb.Command {
	return &fsmpb.Command{
		Op: &fsmpb.Command_RefuseWrite{
			RefuseWrite: &fsmpb.RefuseWrite{Refusal: &fsmpb.Refusal{Code: code, Current: 2, Operation: 1}},
		},
	}
}
