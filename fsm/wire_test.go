package fsm_test

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/iotest"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// nested returns a field of the wire format that holds the parts.
func nested(number protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), slices.Concat(parts...))
}

func varint(number protowire.Number, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), v)
}

// The reason shows whether a command was refused before memory was allocated for it.
func TestWireFormOfCommands(t *testing.T) {
	t.Parallel()
	m := founded(t, nil)
	refused := func(reason string, parts ...[]byte) {
		t.Helper()
		r := apply(t, m, m.View().Index()+1, append(varint(1, 1), slices.Concat(parts...)...))[0]
		if r.Code != fsmpb.Code_INVALID || r.Reason != reason {
			t.Errorf("%v (%s), want %s", r.Code, r.Reason, reason)
		}
	}
	for _, broken := range [][]byte{
		{0}, {0x80}, {0x08}, {0x0a}, {0x0a, 5, 1}, {0x0b}, {0x0c}, {0x0f}, bytes.Repeat([]byte{0xff}, 11),
	} {
		refused("not a command", broken)
		refused("not a transaction", nested(17, broken))
		refused("not an operation", nested(17, nested(1, broken)))
		refused("not a reseal", nested(27, broken))
		refused("not a chunk", nested(30, broken))
		refused("not a chunk", nested(30, nested(3, broken)))
		refused("not decodable", nested(30, nested(3, nested(10, broken))))
		refused("not decodable", nested(30, nested(4, broken)))
		refused("not decodable", nested(27, nested(1, broken)))
		refused("not decodable", nested(3, broken), nested(22))
		if _, err := fsm.DecodeResult(broken); err == nil {
			t.Errorf("%x is a result", broken)
		}
	}
	for n := protowire.Number(3); n < 70; n++ {
		if n <= 4 || n >= 16 && n <= 38 {
			refused("field of a wrong type", varint(n, 0))
			refused("field given twice", nested(n), nested(n))
		} else {
			refused("unknown field", nested(n), nested(22))
			refused("unknown field", nested(22), varint(n, 0))
		}
	}
	refused("field of a wrong type", nested(1, []byte("long")), nested(22))
	refused("field of a wrong type", nested(2), nested(22))
	refused("not one operation")
	refused("not one operation", nested(22), nested(23))
	refused("not a transaction", nested(17, nested(2)))
	refused("not a transaction", nested(17, varint(1, 0)))
	refused("not a reseal", nested(27, nested(3)))
	refused("not a reseal", nested(27, varint(1, 0)))
	refused("an empty chunk", nested(30, nested(1), varint(3, 1), varint(4, 1), nested(5)))
	refused("unknown field, or no write id", nested(35, nested(1, nested(1, []byte("x")))))
	refused("too many versions to keep", nested(16, nested(1, clusterID), varint(2, 1), nested(3, varint(1, 1001))))
	refused("share set id not 16 bytes", nested(26))

	for over := range 2 {
		either := func(reasons ...string) string { return reasons[over] }
		many := func(n protowire.Number, limit int) []byte { return bytes.Repeat(nested(n), limit+over) }
		refused(either("token is not 32 bytes", "too much resealed at once"),
			nested(27, many(1, fsm.MaxRecordsPerReseal)))
		refused(either("token is not 32 bytes", "too many version numbers"),
			nested(17, nested(1, nested(4, make([]byte, 11253+over)))))
		for _, list := range [][]byte{
			many(3, fsm.MaxRestoreChunkRecords), many(4, fsm.MaxRestoreChunkRecords),
			nested(3, nested(1), many(10, fsm.MaxRestoreChunkRecords-1)),
		} {
			refused(either("id of a restore not 16 bytes, or no sequence", "too many records in a chunk"),
				nested(30, list))
		}
	}
}

// Each kind of command has its own greatest length.
func TestLengthOfCommands(t *testing.T) {
	t.Parallel()
	const small, keys, values = 256 << 10, 256<<10 + fsm.MaxKeyringBytes, 256<<10 + fsm.MaxSecretValueBytes
	m, b := founded(t, nil), make([]byte, values+1)
	for _, c := range []struct {
		op, inner protowire.Number
		limit     int
	}{
		{18, 1, small},
		{22, 1, small},
		{21, 1, keys},
		{26, 1, keys},
		{31, 1, keys},
		{17, 1, values},
		{27, 1, values},
		{30, 4, values},
	} {
		for over, reason := range []string{"not decodable", "command too long"} {
			// A write id of zeros fills the command.
			head := protowire.AppendTag(append(varint(1, 1), nested(c.op, nested(c.inner))...), 3, protowire.BytesType)
			rest := c.limit + over - len(head)
			clear(b[:32])
			copy(b, protowire.AppendVarint(head, uint64(rest-protowire.SizeVarint(uint64(rest)))))
			if r := apply(t, m, m.View().Index()+1, b[:c.limit+over])[0]; r.Reason != reason {
				t.Error(c, over, r.Reason)
			}
		}
	}
}

func TestWireFormOfSnapshots(t *testing.T) {
	t.Parallel()
	good := snapshot(t, after(t).View())
	const longest = fsm.MaxSecretValueBytes + 64<<10
	for _, c := range []struct {
		rest []byte
		why  string
	}{
		{protowire.AppendVarint(nil, longest), "unexpected end of data"},
		{protowire.AppendVarint(nil, longest+1), "a record is too long"},
		{[]byte{0x80, 0x80, 0x80, 0x80, 0}, "a record is too long"},
		{[]byte{0}, "a record is not decodable"},
		{protowire.AppendBytes(nil, append(nested(1), 0x80)), "a record is not decodable"},
		{protowire.AppendBytes(nil, append(nested(1), unknownField...)), "a record is not decodable"},
		{protowire.AppendBytes(nil, nested(2)), "no header"},
	} {
		if got := restoring(t, slices.Concat(good[:magicLen], c.rest)); got != c.why {
			t.Errorf("%x: %s", c.rest, got)
		}
	}
	if got := restoring(t, assemble(t, make([]byte, magicLen), records(t, good))); got != "invalid magic bytes" {
		t.Error(got)
	}
	// A failing disk is not a corrupt snapshot, wherever it fails.
	for n := range len(good) + 1 {
		err := fsm.New(fsm.Options{}).
			Restore(io.MultiReader(bytes.NewReader(good[:n]), iotest.ErrReader(io.ErrClosedPipe)))
		if !errors.Is(err, io.ErrClosedPipe) {
			t.Error(n, err)
		}
	}
	large := after(t, with(1, 1, put("a", 0, 1, string(make([]byte, 70<<10)))))
	if err := large.View().WriteSnapshot(failing{io.ErrClosedPipe}); !errors.Is(err, io.ErrClosedPipe) {
		t.Error(err)
	}
}

func TestOrderOfSnapshotRecords(t *testing.T) {
	t.Parallel()
	good := snapshot(t,
		after(t, with(1, 1, put("a", 0, 1, "x")), putPolicy("p", 0, "x"), anchor("n", 1),
			beginRestore(1, after(t).View())).View())
	// Header, secret, version, policy, anchor, write id, restore, trailer, and an unfounded header.
	letters := []byte("hsvpawrtu")
	list := append(records(t, good), records(t, snapshot(t, fsm.New(fsm.Options{}).View()))[0])
	for why, orders := range map[string][]string{
		"ok":                           {"hsvpawrt"},
		"records out of order":         {"hh", "hps", "hap", "hwa", "hra", "hrw", "hrr"},
		"records without an identity":  {"us", "ua", "ur"},
		"a version without its secret": {"hv", "hsvpv"},

		"versions and current version do not fit": {"hsp", "hst"},
	} {
		for _, order := range orders {
			var forged []*fsmpb.SnapshotRecord
			for _, letter := range []byte(order) {
				forged = append(forged, list[bytes.IndexByte(letters, letter)])
			}
			if got := restoring(t, assemble(t, good[:magicLen], forged)); got != why {
				t.Error(order, got)
			}
		}
	}
}

// The highest level in a command counts, however it is encoded.
func TestLevelOfACommandCannotBeHidden(t *testing.T) {
	t.Parallel()
	for _, b := range [][]byte{
		varint(1, 1<<32+1),
		slices.Concat(varint(1, fsm.SupportedFormatLevel+1), varint(1, 1)),
		slices.Concat(unknownField, varint(1, fsm.SupportedFormatLevel+1)),
	} {
		if _, err := founded(t, nil).Apply(2, 1, [][]byte{b}); !errors.As(err, new(*fsm.UnknownLevelError)) {
			t.Errorf("%x: %v", b, err)
		}
	}
	if r := apply(t, founded(t, nil), 2, nested(22))[0]; r.Reason != "no format level" {
		t.Error(r)
	}
}
