package client

import (
	"encoding/base64"
	"encoding/binary"
	"testing"
)

// The held token covers all answers. After an answer without a token, none is held, and tokens
// of earlier attempts are ignored.
func TestSession(t *testing.T) {
	t.Parallel()
	token := func(index uint64) string {
		return base64.RawURLEncoding.EncodeToString(append(binary.BigEndian.AppendUint64(make([]byte, 25), index),
			make([]byte, 16)...))
	}
	var s session
	holds := func(want string) (since int) {
		t.Helper()
		text, since := s.token()
		if text != want {
			t.Errorf("held: %q, want %q", text, want)
		}
		return since
	}
	early := holds("")
	s.update(token(7), early)
	s.update(token(5), early)
	holds(token(7))
	s.update("", early) // for example, a change at index 8
	late := holds("")
	s.update(token(7), early)
	holds("")
	s.update(token(9), late)
	holds(token(9))
	s.update("no token", late)
	holds("")
	s.reset()
	if holds("") == late {
		t.Error("an attempt from before the loss counts")
	}
}
