package fsm_test

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

var update = flag.Bool("update", false, "write the golden files anew; review what changed")

const (
	goldenLog      = "testdata/log.txt"
	goldenSnapshot = "testdata/snapshot.bin"
)

// step is one command of the golden log, with the reason why it is there.
type step struct {
	about   string
	command []byte
}

// story has every operation and every code, in order. Each inner list is one Raft entry. Revisions
// are written as numbers, so that the story shows what each writer knew.
func story(t *testing.T) [][]step {
	from := archived(t).View()
	staged := chunks(1, from, 900)
	// Begun last and not committed, so it is part of the golden snapshot.
	other := chunks(2, from, 400)
	commitStaged := commitRestore(1, from, fsm.New(fsm.Options{}))
	commitStaged.GetCommitRestore().Keyring = replace(7, "sealed keyring", "keyring 3", 7).GetReplaceKeyring()
	one := func(about string, c *fsmpb.Command) []step { return []step{{about, encode(t, c)}} }
	policies := uint64(2)
	basis := put("a", 3, 2, "two")
	basis.Basis = &fsmpb.Basis{PolicyRevision: &policies}
	costly := putPolicy("s", 0, "s")
	costly.GetPutPolicy().Steps = 2
	reused := with(1, 2, putPolicy("p", 0, "x"))
	reused.WriteId.Request = []byte("another request")
	list := [][]step{
		one("nothing before founding", put("a", 0, 1, "one")),
		one("found, with a window of three results", at(1000, found(&fsmpb.Settings{
			MaxVersions:      3,
			WindowEntries:    3,
			SecretLimitBytes: 100,
			StateLimitBytes:  4096,
			IndexReads:       true,
		}))),
		one("found again", found(nil)),
		one("begin the first share set", begin(1, nil)),
		one("a retry supersedes it", begin(2, nil)),
		one("commit of the superseded one", commit(1)),
		one("commit", commit(2)),
		one("a policy", with(1, 2, at(2000, putPolicy("p", 0, "sealed policy")))),
		{
			{"two commands in one entry: a secret", encode(t, with(2, 7, at(3000, put("a", 0, 1, "one"))))},
			{"and a retry of the one before", encode(t, with(1, 2, putPolicy("p", 0, "sealed again")))},
		},
		one("a write id for another request", reused),
		one("put under another number", put("a", 3, 3, "two")),
		one("put; policies have not moved since", at(4000, basis)),
		one("put; the seal has another generation", func() *fsmpb.Command {
			c, g := put("a", 4, 3, "three"), uint64(9)
			c.Basis = &fsmpb.Basis{SealGeneration: &g}
			return c
		}()),
		one("too large", put("a", 4, 3, strings.Repeat("x", 101))),
		one("put", at(5000, put("a", 4, 3, "three"))),
		one("put: version 1 goes", with(3, 12, at(6000, put("a", 5, 4, "four")))),
		one("delete the current", at(7000, del("a", 6))),
		one("destroy one of two", at(8000, destroy("a", 7, 3, 9))),
		one("undelete what is destroyed", undel("a", 8, 3)),
		one("undelete", at(9000, undel("a", 8, 4))),
		one("another secret", with(4, 19, at(10000, put("b", 0, 1, "b")))),
		one("the window has forgotten the first id", with(1, 2, putPolicy("p", 2, "x"))),
		one("delete all", at(11000, del("b", 10, 1))),
		one("full", putPolicy("q", 0, strings.Repeat("x", 4000))),
		one("anchor", at(12000, anchor("nexus-1", 5))),
		one("anchor further back", anchor("nexus-1", 4)),
		one("seal", setSeal(true, 0)),
		one("nothing while sealed", purge("b", 11)),
		one("unseal", setSeal(false, 1)),
		one("not there", purge("c", 1)),
		one("purge", at(13000, purge("b", 11))),
		one("a second policy", at(14000, putPolicy("q", 0, "q"))),
		one("delete a policy", delPolicy("p", 2)),
		one("settings", putSettings(1, &fsmpb.Settings{MaxVersions: 5, WindowEntries: 2})),
		one("begin a rekey", begin(3, shareID(2))),
		one("a transaction",
			with(5, 35, at(15000, all(put("t", 0, 1, "t"), put("a", 9, 5, "five"), put("u", 0, 1, "u"))))),
		one("a retry of it", with(5, 35, all(put("t", 0, 1, "t")))),
		one("a transaction of which the second cannot be", all(put("t", 16, 2, "t"), put("u", 16, 2, "u"))),
		one("delete, destroy and purge at once", at(16000, all(del("t", 16), destroy("u", 18, 1), purge("a", 17)))),
		one("one secret twice", all(put("t", 19, 2, "t"), purge("t", 19))),
		{{"malformed", []byte{0x08, 0x01, 0xff}}},
		{},
		one("a newer level before the cluster has it", level(newer, putPolicy("r", 0, "r"))),
		{{"a newer level, raised by a command of an older one", encode(t, level(newer-1, raise(newer)))}},
		one("raise the level to what it is", raise(fsm.FirstFormatLevel)),
		one("a policy", putPolicy("r", 0, "r")),
		one("a policy with patterns", costly),
		one("another keyring while a share set is pending", replace(2, "sealed keyring", "keyring 2", 4)),
		one("commit the rekey", commit(3)),
		one("another keyring under a previous root key", replace(2, "sealed keyring", "keyring 2", 4)),
		one("in the place of another", replace(3, "keyring 0", "keyring 2", 4)),
		one("another keyring", replace(3, "sealed keyring", "keyring 2", 4)),
		one("a secret of two versions", put("v", 0, 1, "one")),
		one("the second", put("v", 24, 2, "two")),
		one("reseal: one that moved, two that have not, a number that is none", at(17000, reseal(
			resealed("v", 24, 1, "1"), resealed("v", 25, 1, "ONE"), resealed("v", 25, 2, "TWO"),
			resealed("v", 25, 3, "3")))),
		one("reseal under a previous epoch", func() *fsmpb.Command {
			c := reseal(resealed("v", 25, 1, "uno"))
			c.Basis = &fsmpb.Basis{DataEpoch: []byte{3, 1}}
			return c
		}()),
		one("destroy one", destroy("v", 25, 1)),
		one("reseal what is destroyed", reseal(resealed("v", 26, 1, "uno"))),
		one("reseal a policy", resealPolicy("s", 23, "S")),
		one("begin another rekey", begin(5, shareID(3))),
		one("abandon what is not pending", abandon(3)),
		one("abandon it", abandon(5)),
		one("commit of the abandoned one", commit(5)),
		one("begin a rekey of a recovered cluster", begin(6, shareID(3))),
		one("commit it for a higher incarnation", commitFor(6, 0x7fffffff_00000000)),
		one("the same again", begin(7, shareID(6))),
		one("commit it for a lower incarnation", commitFor(7, 1)),
		one("commit it for that incarnation", commitFor(7, 0x7fffffff_00000000)),
		one("recovery shares of another set", recovery(6)),
		one("recovery shares of the committed set", at(17500, recovery(7))),
		one("seal by what opens another set", setSealFor(true, 2, 6)),
		one("a drill", at(18000, drill(1, ""))),
		one("the same again", drill(1, "")),
		one("one that failed", at(19000, drill(2, "a record does not open"))),
		one("the care of archives", putSettings(15, &fsmpb.Settings{
			MaxVersions:   5,
			WindowEntries: 2,
			Archive: &fsmpb.ArchiveCare{
				SnapshotSeconds: 1800, DrillSeconds: proto.Uint64(0), Hourly: 24, Daily: 7, Minimum: 3,
			},
		})),
		one("begin a restore", beginRestore(1, from)),
		one("a chunk too early", staged[1]),
		one("its first chunk", staged[0]),
		one("the same again", staged[0]),
		one("a chunk of another restore", other[0]),
		one("commit what is not whole", commitStaged),
	}
	for _, c := range staged[1:] {
		list = append(list, one("the next chunk", c))
	}
	before := proto.Clone(commitStaged).(*fsmpb.Command)
	before.GetCommitRestore().Keyring.Replaces = make([]byte, 32)
	list = append(list, one("commit with a keyring made of another", before), one("commit", commitStaged),
		one("the same again", commitStaged),
		one("a write after it", put("new", 0, 1, "x")), one("begin another restore", beginRestore(2, from)))
	for _, c := range other[:len(other)-1] {
		list = append(list, one("a chunk of it", c))
	}
	expiring := put("soon", 0, 1, "x")
	operation(expiring).Expires = 99000
	return append(list, one("begin a third", beginRestore(3, from)), one("abandon the second", abandonRestore(2)),
		one("abandon the third", abandonRestore(3)),
		one("begin the second again", beginRestore(2, from)), one("its first chunk", other[0]),
		one("its second", other[1]),
		one("a refusal of what was made", with(5, 35, refuseWrite("not_found"))),
		one("a refusal", with(6, 60, refuseWrite("conflict"))),
		one("an attempt of it that comes late", with(6, 60, putPolicy("w", 0, "w"))),
		one("settings of a secret that has no value",
			at(20000, configure("set", 0, &fsmpb.Operation{
				MaxVersions: 7,
				CasRequired: true,
				DeleteAfter: 3600,
				Custom:      []byte("sealed metadata"),
			}))),
		one("a value that expires", at(21000, expiring)),
		one("a quota", putQuota("tenant", 0, 0, 1)), one("secrets that were there", assignQuota(32, "new")),
		one("one secret too many", in(32, put("more", 0, 1, "x"))),
		one("another quota", putQuota("gone", 32, 1000, 0)), one("without it", deleteQuota("gone")))
}

// newer is a level of a later build, which the golden machine knows.
const newer = fsm.SupportedFormatLevel + 1

func level(n uint32, c *fsmpb.Command) *fsmpb.Command {
	c.Level = n
	return c
}

func raise(n uint32) *fsmpb.Command {
	return &fsmpb.Command{Op: &fsmpb.Command_RaiseLevel{RaiseLevel: &fsmpb.RaiseLevel{Level: n}}}
}

// TestGoldenLog applies the commands of testdata/log.txt, not those of story. Logs in production
// have such commands, so their results and hashes must never change.
//
//	# comment
//	entry INDEX TERM
//	> HEX of a command
//	< HEX of its result
//	= DATA-HASH ALL-HASH SIZE
func TestGoldenLog(t *testing.T) {
	if *update {
		writeGolden(t)
	}
	b, err := os.ReadFile(goldenLog)
	if err != nil {
		t.Fatal(err)
	}
	m := fsm.New(fsm.Options{MaxFormatLevel: newer})
	var index, term uint64
	var commands, results [][]byte
	codes := map[fsmpb.Code]bool{}
	lines := bufio.NewScanner(bytes.NewReader(b))
	for n := 1; lines.Scan(); n++ {
		mark, rest, _ := strings.Cut(lines.Text(), " ")
		var raw []byte
		if mark == ">" || mark == "<" {
			if raw, err = hex.DecodeString(rest); err != nil {
				t.Fatal(n, err)
			}
		}
		switch mark {
		case "entry":
			if _, err := fmt.Sscan(rest, &index, &term); err != nil {
				t.Fatal(n, err)
			}
			commands, results = nil, nil
		case ">":
			commands = append(commands, raw)
		case "<":
			results = append(results, raw)
		case "=":
			got, err := m.Apply(index, term, commands)
			if err != nil {
				t.Fatal(n, err)
			}
			for i, r := range got {
				pb, _ := fsm.DecodeResult(r)
				codes[pb.Code] = true
				if !bytes.Equal(r, results[i]) {
					t.Errorf("%s:%d: command %d of entry %d gave %v", goldenLog, n, i, index, pb)
				}
			}
			if state := stateLine(m.View()); state != rest {
				t.Fatalf("%s:%d: state after entry %d is %s", goldenLog, n, index, state)
			}
		}
	}
	for code, name := range fsmpb.Code_name {
		if code != 0 && !codes[fsmpb.Code(code)] {
			t.Errorf("no command gives %s", name)
		}
	}

	golden, err := os.ReadFile(goldenSnapshot)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(golden, snapshot(t, m.View())) {
		t.Errorf("the snapshot is not %s", goldenSnapshot)
	}
	restored := fsm.New(fsm.Options{})
	if err := restored.Restore(bytes.NewReader(golden)); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), restored.View())
}

// A command above the cluster's level is refused until the level is raised. A build that does not
// know a level stops when the cluster is raised to it.
func TestLevels(t *testing.T) {
	t.Parallel()
	m := fsm.New(fsm.Options{MaxFormatLevel: newer})
	want(t, do(t, m, found(nil)), fsmpb.Code_OK)
	if m.View().FormatLevel() != fsm.FirstFormatLevel {
		t.Fatal(m.View().FormatLevel())
	}
	want(t, do(t, m, level(newer, putPolicy("a", 0, "x"))), fsmpb.Code_LEVEL_TOO_LOW)
	_, before := m.View().StateHashes()
	want(t, do(t, m, raise(newer)), fsmpb.Code_OK)
	if _, after := m.View().StateHashes(); after == before || m.View().FormatLevel() != newer {
		t.Error("the level is not in the hash, or not raised: ", m.View().FormatLevel())
	}
	taken := snapshot(t, m.View())
	restored := fsm.New(fsm.Options{MaxFormatLevel: newer})
	if err := restored.Restore(bytes.NewReader(taken)); err != nil {
		t.Fatal(err)
	}
	equal(t, m.View(), restored.View())
	want(t, do(t, m, level(newer, putPolicy("a", 0, "x"))), fsmpb.Code_OK)

	present := founded(t, nil)
	var unknown *fsm.UnknownLevelError
	if _, err := present.Apply(present.View().Index()+1, 1,
		[][]byte{encode(t, raise(newer))}); !errors.As(err, &unknown) ||
		unknown.MaxKnownLevel != fsm.SupportedFormatLevel {
		t.Error(err)
	}
	if err := fsm.New(fsm.Options{}).Restore(bytes.NewReader(taken)); !errors.As(err, &unknown) {
		t.Error(err)
	}
}

func stateLine(v *fsm.View) string {
	data, all := v.StateHashes()
	size, _ := v.SizeBytes()
	return fmt.Sprintf("%x %x %d", data, all, size)
}

func writeGolden(t *testing.T) {
	var out bytes.Buffer
	fmt.Fprintln(&out, "# Commands of every kind with their results and the state after each entry.")
	fmt.Fprintln(&out, "# Written by go test -run GoldenLog -update; at a released level nothing here may change.")
	m := fsm.New(fsm.Options{MaxFormatLevel: newer})
	for i, entry := range story(t) {
		index, term := uint64(i+1), uint64(1+i/10)
		fmt.Fprintf(&out, "\nentry %d %d\n", index, term)
		var commands [][]byte
		for _, s := range entry {
			commands = append(commands, s.command)
		}
		results, err := m.Apply(index, term, commands)
		if err != nil {
			t.Fatal(err)
		}
		for i, s := range entry {
			r, err := fsm.DecodeResult(results[i])
			if err != nil {
				t.Fatal(err)
			}
			r.Current = nil
			text := strings.Join(strings.Fields(prototext.MarshalOptions{}.Format(r)), " ")
			fmt.Fprintf(&out, "# %s: %s\n> %x\n< %x\n", s.about, text, s.command, results[i])
		}
		fmt.Fprintln(&out, "=", stateLine(m.View()))
	}
	if err := os.MkdirAll("testdata", 0o755); err != nil {
		t.Fatal(err)
	}
	for name, b := range map[string][]byte{goldenLog: out.Bytes(), goldenSnapshot: snapshot(t, m.View())} {
		if err := os.WriteFile(name, b, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}
