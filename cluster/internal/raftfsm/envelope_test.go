package raftfsm

import (
	"bytes"
	"testing"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestGoldenEnvelope(t *testing.T) {
	testkit.CheckGolden(t, "envelope", EncodeCommands([][]byte{[]byte("one"), {}, bytes.Repeat([]byte{0xff}, 200)}))
}

func FuzzEnvelope(f *testing.F) {
	f.Add(EncodeCommands([][]byte{[]byte("one"), {}, []byte("three")}))
	f.Add([]byte{1, 1, 0x80, 0})
	f.Add([]byte{2, 1, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		commands, err := DecodeCommands(b)
		if err != nil {
			return
		}
		if again := EncodeCommands(commands); !bytes.Equal(again, b) {
			t.Errorf("%x was read, and is written as %x", b, again)
		}
	})
}
