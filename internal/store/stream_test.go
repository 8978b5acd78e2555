package store_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"testing"
	"testing/iotest"
	"time"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// A stream is authorized after a read-index round when it begins, and each second after that.
// The pieces in between cost no round. A failed round ends the stream, and so does the loss of
// the keys.
func TestStreamsAreDecidedAgain(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	now := time.Unix(1000, 0)
	log := &fakeLog{machine: w.machine, shared: w.log}
	s := store.New(store.Config{
		Machine:          w.machine,
		RaftLog:          log,
		Crypter:          w.keys,
		AuditLog:         w.audit,
		Logger:           slog.New(slog.DiscardHandler),
		Now:              func() time.Time { return now },
		OperationTimeout: time.Second,
	})
	if err := s.Open(); err != nil {
		t.Fatal(err)
	}
	caller := secret.Caller{ID: "spiffe://spike.ist/spike/workload/role/lite", Role: secret.RoleLite}
	var out bytes.Buffer
	sealed, err := s.EncryptStream(context.Background(), store.Request{ID: "1", Caller: caller}, &out)
	if err != nil {
		t.Fatal(err)
	}
	opened, err := s.DecryptStream(context.Background(), store.Request{ID: "2", Caller: caller},
		bytes.NewReader(make([]byte, 1000)))
	if err != nil {
		t.Fatal(err)
	}
	both := func() error {
		_, err := sealed.Write([]byte("piece"))
		_, err2 := io.ReadFull(opened, make([]byte, 1))
		return errors.Join(err, err2)
	}
	begun := log.rounds()
	seal := func(sealed bool) {
		w.keys.mu.Lock()
		defer w.keys.mu.Unlock()
		w.keys.sealed = sealed
	}
	for _, step := range []struct {
		passes time.Duration
		rounds int
	}{{0, 0}, {time.Second - 1, 0}, {1, 2}, {0, 2}, {time.Minute, 4}} {
		now = now.Add(step.passes)
		if err := both(); err != nil || log.rounds() != begun+step.rounds {
			t.Fatalf("after %v: %d rounds, want %d; %v", step.passes, log.rounds()-begun, step.rounds, err)
		}
	}
	if n := len(w.audit.records); n != 2 {
		t.Errorf("%d records of two streams", n)
	}
	seal(true)
	if err := sealed.Close(); secret.CodeOf(err) != secret.CodeSealed {
		t.Errorf("without keys: %v", err)
	}
	gone, cancel := context.WithCancel(context.Background())
	seal(false)
	third, err := s.EncryptStream(gone, store.Request{ID: "3", Caller: caller}, &out)
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	if _, err := third.Write([]byte("piece")); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("given up: %v", err)
	}
	stranger := secret.Caller{ID: "spiffe://spike.ist/workload/web"}
	if _, err := s.EncryptStream(context.Background(), store.Request{ID: "4", Caller: stranger},
		&out); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("a stranger: %v", err)
	}
}

// A stream that ended while it waited for its caller returns none of the data that arrives
// later, however long the wait was.
func TestStreamEndsWhileItWaits(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	now := time.Unix(1000, 0)
	s := store.New(store.Config{
		Machine:          w.machine,
		RaftLog:          w.log,
		Crypter:          w.keys,
		AuditLog:         w.audit,
		Logger:           slog.New(slog.DiscardHandler),
		Now:              func() time.Time { return now },
		OperationTimeout: time.Second,
	})
	if err := s.Open(); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	late := hookReader{bytes.NewReader(make([]byte, 100)), cancel}
	caller := secret.Caller{ID: "spiffe://spike.ist/spike/workload/role/lite", Role: secret.RoleLite}
	opened, err := s.DecryptStream(ctx, store.Request{ID: "1", Caller: caller}, late)
	if err != nil {
		t.Fatal(err)
	}
	if n, err := opened.Read(make([]byte, 50)); n != 0 || secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("%d bytes, %v", n, err)
	}
}

// hookReader is a reader that returns data only after something else has happened.
type hookReader struct {
	io.Reader
	happens func()
}

func (a hookReader) Read(p []byte) (int, error) {
	a.happens()
	return a.Reader.Read(p)
}

// A read passes on the end of its source. After a seal, it leaves no plaintext in the buffer.
func TestEndedStreamLeavesNoPlaintext(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for want, src := range map[error]io.Reader{io.EOF: bytes.NewReader(nil), errDisk: iotest.ErrReader(errDisk)} {
		opened, err := w.DecryptStream(ctx, su, src)
		if err != nil || !errors.Is(errOf(opened.Read(make([]byte, 1))), want) {
			t.Errorf("the stream does not end with %v: %v", want, err)
		}
	}
	opened, err := w.DecryptStream(ctx, su, hookReader{bytes.NewReader([]byte("key")), w.Close})
	wantCode(t, err, "")
	var buffer [3]byte
	wantCode(t, errOf(opened.Read(buffer[:])), secret.CodeSealed)
	if buffer != [3]byte{} {
		t.Errorf("left in the buffer: %q", buffer)
	}
}
