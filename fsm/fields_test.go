package fsm_test

import (
	"bytes"
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// These rules decide results, so a change needs a new format level. Each names a field and its
// answers. "17 why" is the answer from the value or length 17 up to the next number of the rule.
// "zeros" is the valid length with all bytes zero. A field that takes every value has no rule.
// Only the numbers in edges and the valid ones are tried.
//
//go:embed testdata/command-rules.txt
var commandRules string

// "hashed" means that the value is possible, and that only the hash of the state shows the change.
//
//go:embed testdata/snapshot-rules.txt
var snapshotRules string

// edges are the small numbers, and the numbers around each limit, in ascending order.
var edges = func() []uint64 {
	list := append(numbers(34), 0, math.MaxUint64)
	for _, n := range []uint64{
		64, 255, 256, 512, 1000, 1024, 1064, 4096, 4352, 64 << 10, 100_000,
		1 << 20, 1 << 22, 16 << 20, 315360000, 1 << 30, 3153600000, 1 << 62, math.MaxInt64,
	} {
		list = append(list, n-1, n, n+1)
	}
	slices.Sort(list)
	return slices.Compact(list)
}()

// survey changes one field of a valid message at a time, and notes where the answer changes.
type survey struct {
	answer func() string                  // answer to the message as it is now
	skip   map[protoreflect.FullName]bool // fields to skip
	lines  []string
}

// unknownField is field 500 with the value 1.
var unknownField = []byte{0xa0, 0x1f, 1}

func (s *survey) visit(where string, m protoreflect.Message) {
	m.SetUnknown(unknownField)
	if got := s.answer(); got == "ok" || got == "hashed" {
		s.lines = append(s.lines, where+" takes unknown fields")
	}
	m.SetUnknown(nil)
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		if s.skip[f.FullName()] {
			continue
		}
		name, was, had := where+"."+string(f.Name()), m.Get(f), m.Has(f)
		var items []protoreflect.Value
		for j := 0; f.IsList() && j < was.List().Len(); j++ {
			items = append(items, was.List().Get(j))
		}
		switch {
		case f.IsList():
			s.list(name, m, f, items)
			continue
		case f.Message() != nil:
			if had {
				s.visit(name, was.Message())
			}
			m.Clear(f)
			absent := s.answer()
			m.Set(f, m.NewField(f))
			s.note(name, "absent "+absent, "empty "+s.answer())
		default:
			s.scalar(name, f, was, func(v protoreflect.Value) { m.Set(f, v) })
		}
		if m.Clear(f); had {
			m.Set(f, was)
		}
	}
}

// list varies the length of a list, and then its last element.
func (s *survey) list(name string, m protoreflect.Message, f protoreflect.FieldDescriptor, items []protoreflect.Value) {
	l, last := m.Mutable(f).List(), len(items)-1
	resize := func(n uint64) {
		l.Truncate(0)
		for i := range int(n) {
			if last < 0 {
				l.Append(l.NewElement())
			} else {
				l.Append(items[min(i, last)])
			}
		}
	}
	most := uint64(65)
	if f.Kind() == protoreflect.Uint64Kind || f.Name() == "tokens" {
		most = 4097
	}
	s.note(name, s.ranges(uint64(len(items)), most, resize)...)
	resize(uint64(len(items)))
	if last >= 0 && f.Message() != nil {
		s.visit(name, items[last].Message())
	} else if last >= 0 {
		s.scalar(name+"[]", f, items[last], func(v protoreflect.Value) { l.Set(last, v) })
		l.Set(last, items[last])
	}
}

// scalar varies the value of a number, or the length of a text.
func (s *survey) scalar(
	name string, f protoreflect.FieldDescriptor, was protoreflect.Value, set func(protoreflect.Value),
) {
	var answers []string
	over := func(valid, most uint64, value func(uint64) any) {
		answers = s.ranges(valid, most, func(n uint64) { set(protoreflect.ValueOf(value(n))) })
	}
	also := func(label string, v any) {
		set(protoreflect.ValueOf(v))
		if got := s.answer(); got != "ok" {
			answers = append(answers, label+" "+got)
		}
	}
	sized := func(b []byte, n uint64) []byte { return slices.Concat(b, make([]byte, n))[:n] }
	switch v := was.Interface().(type) {
	case bool:
		also(fmt.Sprint(!v), !v)
	case protoreflect.EnumNumber:
		for n := range protoreflect.EnumNumber(8) {
			also(fmt.Sprint("=", n), n)
		}
	case uint32:
		over(uint64(v), math.MaxUint32, func(n uint64) any { return uint32(n) })
	case uint64:
		over(v, math.MaxUint64, func(n uint64) any { return n })
	case int64:
		over(uint64(v), math.MaxInt64, func(n uint64) any { return int64(n) })
		also("negative", int64(-1))
	case string:
		over(uint64(len(v)), 513, func(n uint64) any { return string(sized([]byte(v), n)) })
	case []byte:
		large := map[protoreflect.Name]uint64{"keyring": 1 << 20, "body": 64 << 10, "custom": 64 << 10}
		over(uint64(len(v)), cmp.Or(large[f.Name()], fsm.MaxEncryptedNameBytes)+1,
			func(n uint64) any { return sized(v, n) })
		also("zeros", make([]byte, len(v)))
	}
	s.note(name, answers...)
}

// ranges bisects the edges on both sides of a valid number. It returns each number at which another
// answer begins.
func (s *survey) ranges(valid, most uint64, set func(uint64)) []string {
	list := append(slices.DeleteFunc(slices.Clone(edges), func(n uint64) bool { return n > most }), valid, valid+1)
	slices.Sort(list)
	list = slices.Compact(list)
	known, middle := make([]string, len(list)), slices.Index(list, valid)
	ask := func(i int) string {
		if known[i] == "" {
			set(list[i])
			known[i] = s.answer()
		}
		return known[i]
	}
	answers := []string{"0 " + ask(0)}
	var between func(from, to int)
	between = func(from, to int) {
		switch {
		case ask(from) == ask(to):
		case to == from+1:
			answers = append(answers, fmt.Sprint(list[to], " ", ask(to)))
		default:
			between(from, (from+to)/2)
			between((from+to)/2, to)
		}
	}
	stops := []int{0, min(1, middle), max(middle-1, min(1, middle)), middle, middle + 1, len(list) - 1}
	for i := range stops[1:] {
		between(stops[i], stops[i+1])
	}
	return answers
}

func (s *survey) note(name string, answers ...string) {
	if len(answers) > 0 && !slices.Equal(answers, []string{"0 ok"}) {
		s.lines = append(s.lines, name+": "+strings.Join(answers, " | "))
	}
}

// run surveys a message, which must be accepted as it is.
func (s *survey) run(t *testing.T, name string, m protoreflect.Message) {
	t.Helper()
	if got := s.answer(); got != "ok" {
		t.Fatal(name, ": ", got)
	}
	s.visit(name, m)
}

// expect compares the notes with rules. An indented line of the rules continues the previous one.
func (s *survey) expect(t *testing.T, rules string) {
	t.Helper()
	wanted := strings.Split(strings.ReplaceAll(strings.TrimSpace(rules), "\n\t", " "), "\n")
	for _, line := range s.lines {
		if !slices.Contains(wanted, line) {
			t.Error("got:", line)
		}
	}
	for _, line := range wanted {
		if !slices.Contains(s.lines, line) {
			t.Error("want:", line)
		}
	}
}

// chosen returns the operation of a command, or the content of a record.
func chosen(m proto.Message) protoreflect.Message {
	r := m.ProtoReflect()
	return r.Get(r.WhichOneof(r.Descriptor().Oneofs().Get(0))).Message()
}

// after returns a founded machine that has applied the commands, each in its own entry.
func after(t tester, commands ...*fsmpb.Command) *fsm.Machine {
	t.Helper()
	m := founded(t, nil)
	for _, c := range commands {
		if r := do(t, m, c); r.Code != fsmpb.Code_REFUSED {
			want(t, r, fsmpb.Code_OK)
		}
	}
	return m
}

// Each field of each command is checked by itself, and a rejected command changes nothing.
func TestFieldsOfCommands(t *testing.T) {
	t.Parallel()
	s := new(survey)
	try := func(name string, part protoreflect.Message, c *fsmpb.Command, before ...*fsmpb.Command) {
		m := after(t, before...)
		was := second(m.View().StateHashes())
		s.answer = func() string {
			r := do(t, m, c)
			if r.Code == fsmpb.Code_OK || r.Code == fsmpb.Code_REFUSED {
				m = after(t, before...)
				return "ok"
			}
			if second(m.View().StateHashes()) != was {
				t.Fatal(name, " was rejected and changed the state: ", r)
			}
			if r.Code == fsmpb.Code_INVALID {
				return r.Reason
			}
			return r.Code.String()
		}
		s.run(t, name, part)
	}
	op := func(name string, c *fsmpb.Command, before ...*fsmpb.Command) {
		c = proto.Clone(c).(*fsmpb.Command)
		try(name, chosen(c), c, before...)
	}
	a, p, q := put("a", 0, 1, "x"), putPolicy("p", 0, "x"), putQuota("q", 0, 9000, 9)
	c := with(1, 1, putPolicy("p", 0, "x"))
	c.Basis = new(fsmpb.Basis)
	try("write id", c.WriteId.ProtoReflect(), c)
	try("basis", c.Basis.ProtoReflect(), c)
	op("put", a)
	op("configure", configure("a", 0, new(fsmpb.Operation)))
	op("destroy", destroy("a", 2, 1), a)
	op("policy", p)
	op("delete policy", delPolicy("p", 2), p)
	op("quota", putQuota("q", 0, 0, 9))
	op("delete quota", deleteQuota("q"), q)
	op("assign", assignQuota(2, "a"), q, a)
	op("found", found(nil))
	op("raise", raise(1))
	op("settings", putSettings(1, &fsmpb.Settings{WindowBytes: 1 << 20, Archive: new(fsmpb.ArchiveCare)}))
	op("begin", begin(2, shareID(1)), begin(1, nil), commit(1))
	op("commit", commit(1), begin(1, nil))
	op("abandon", abandon(1), begin(1, nil))
	op("seal", setSealFor(true, 0, 1), begin(1, nil), commit(1))
	op("recovery", recovery(1), begin(1, nil), commit(1))
	op("reseal", reseal(resealed("a", 2, 1, "y")), a)
	op("reseal policy", resealPolicy("p", 2, "y"), p)
	op("anchor", anchor("n", 5), anchor("n", 3))
	op("drill", drill(1, ""))
	failed := drill(1, "")
	failed.GetRecordDrill().Drill.Reason = "why"
	op("failed drill", failed)
	op("refuse", with(1, 1, refuseWrite("conflict")))
	from := after(t, a, put("a", 2, 2, "y"), p).View()
	begun, chunk := beginRestore(1, from), chunks(1, from, 1<<20)[0]
	finish := commitRestore(1, from, after(t, begin(1, nil), commit(1)))
	op("begin restore", begun)
	op("chunk", chunk, begun)
	op("abandon restore", abandonRestore(1), begun)
	op("commit restore", finish, begin(1, nil), commit(1), begun, chunk)
	s.expect(t, commandRules)
}

// restoring returns "ok", or the reason why a snapshot is refused.
func restoring(t tester, b []byte) string {
	t.Helper()
	err := fsm.New(fsm.Options{}).Restore(bytes.NewReader(b))
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, new(*fsm.UnknownLevelError)):
		return "newer"
	case !errors.Is(err, fsm.ErrCorruptSnapshot):
		t.Fatal(err)
	}
	_, why, _ := strings.Cut(err.Error(), fsm.ErrCorruptSnapshot.Error()+": ")
	return strings.Replace(why, "the state hash does not match", "hashed", 1)
}

// Each field of a snapshot is checked by itself, because a forger can compute the hashes too.
func TestFieldsOfSnapshots(t *testing.T) {
	t.Parallel()
	s := &survey{skip: map[protoreflect.FullName]bool{}}
	// A negative place counts from the end. If fields are named, the others stay as they are.
	try := func(name string, m *fsm.Machine, place int, only ...protoreflect.Name) {
		good := snapshot(t, m.View())
		list := records(t, good)
		part := chosen(list[(place+len(list))%len(list)])
		for i := range part.Descriptor().Fields().Len() {
			f := part.Descriptor().Fields().Get(i)
			s.skip[f.FullName()] = only != nil && !slices.Contains(only, f.Name())
		}
		s.answer = func() string { return restoring(t, assemble(t, good[:magicLen], list)) }
		s.run(t, name, part)
	}
	a, empty := put("a", 0, 1, "x"), after(t).View()
	unfounded := fsm.New(fsm.Options{})
	apply(t, unfounded, 1)
	try("unfounded", unfounded, 0)
	try("header", after(t, putSettings(1, &fsmpb.Settings{Archive: new(fsmpb.ArchiveCare)})), 0)
	try("keys", after(t, begin(1, nil), commit(1), at(5, recovery(1))), 0, "seal")
	try("drilled", after(t, drill(1, ""), drill(2, "")), 0, "drills")
	try("limited", after(t, putQuota("q", 0, 9, 9), putQuota("r", 2, 9, 9)), 0, "quotas", "quota_revision")
	m := after(t, begin(1, nil), commit(1), beginRestore(1, empty))
	want(t, do(t, m, commitRestore(1, empty, m)), fsmpb.Code_OK)
	try("restored", m, 0, "restored")
	try("secret", after(t, a), 1)
	try("version", after(t, a), 2)
	try("destroyed", after(t, a, at(5, destroy("a", 2, 1))), 2)
	try("no value", after(t, a, at(5, del("a", 2))), 1, "current", "oldest")
	try("trimmed", after(t, configure("a", 0, &fsmpb.Operation{MaxVersions: 1}), put("a", 2, 1, "x"),
		put("a", 3, 2, "x")), 1, "oldest")
	try("policy", after(t, putPolicy("p", 0, "x"), putPolicy("q", 0, "x")), -2)
	try("anchor", after(t, anchor("n", 5), anchor("n2", 5)), -2)
	try("result", after(t, a, with(0, 1, setSeal(false, 0)), with(2, 1, del("a", 2))), -2)
	try("refusal", after(t, with(1, 1, refuseWrite("a")), with(2, 1, refuseWrite("b"))), -2)
	try("area", after(t, beginRestore(1, empty)), -2)
	try("trailer", after(t), -1)
	s.expect(t, snapshotRules)
}
