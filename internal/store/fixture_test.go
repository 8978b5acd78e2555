package store_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// fixture is a store on a real state machine. Everything else is faked, so that a test can
// produce any interleaving.
type fixture struct {
	*store.Store
	t       *testing.T
	machine *fsm.Machine
	log     *fakeLog
	keys    *fakeKeys
	audit   *fakeAudit
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	w := &fixture{t: t, machine: fsm.New(fsm.Options{}), keys: &fakeKeys{}, audit: &fakeAudit{}}
	w.log = &fakeLog{machine: w.machine}
	w.Store = store.New(store.Config{
		Machine:          w.machine,
		RaftLog:          w.log,
		Crypter:          w.keys,
		AuditLog:         w.audit,
		SelfIdentity:     secret.Caller{ID: "spiffe://example.org/spike/nexus/nexus-1", Role: secret.RoleNexus},
		Logger:           slog.New(slog.DiscardHandler),
		OperationTimeout: 10 * time.Second,
	})
	w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_Found{Found: &fsmpb.Found{ClusterId: make16(1), Incarnation: 1}}})
	w.log.must(t, &fsmpb.Command{
		Op: &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{Set: &fsmpb.ShareSet{
			Id:           make16(2),
			Shares:       1,
			Threshold:    1,
			Fingerprints: [][]byte{make([]byte, 32)},
			Keepers:      []string{"keeper-1"},
		}}},
	})
	w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_CommitShareSet{CommitShareSet: &fsmpb.CommitShareSet{
		Id:      make16(2),
		Keyring: []byte("keyring"),
		Epochs:  []*fsmpb.Epoch{{Purpose: "data", Id: []byte("epoch-1")}},
	}}})
	if err := w.Open(); err != nil {
		t.Fatal(err)
	}
	return w
}

// rotate gives the state and the keys a new data epoch.
func (w *fixture) rotate(epoch string) {
	w.t.Helper()
	set := &fsmpb.ShareSet{
		Id:           make16(3),
		Shares:       1,
		Threshold:    1,
		Fingerprints: [][]byte{make([]byte, 32)},
		Keepers:      []string{"keeper-1"},
	}
	w.log.must(w.t, &fsmpb.Command{
		Op: &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{Set: set, Supersedes: make16(2)}},
	})
	w.log.must(w.t, &fsmpb.Command{Op: &fsmpb.Command_CommitShareSet{CommitShareSet: &fsmpb.CommitShareSet{
		Id:      make16(3),
		Keyring: []byte("keyring 2"),
		Epochs:  []*fsmpb.Epoch{{Purpose: "data", Id: []byte(epoch)}},
	}}})
	w.keys.mu.Lock()
	defer w.keys.mu.Unlock()
	w.keys.epoch = epoch
}

func make16(b byte) []byte { return bytes.Repeat([]byte{b}, 16) }

// newPeerStore returns a second store on the same state, like another peer.
func (w *fixture) newPeerStore(settings ...func(*store.Config)) *store.Store {
	c := store.Config{
		Machine:  w.machine,
		RaftLog:  &fakeLog{machine: w.machine, shared: w.log},
		Crypter:  w.keys,
		AuditLog: w.audit,
		Logger:   slog.New(slog.DiscardHandler),
	}
	for _, set := range settings {
		set(&c)
	}
	s := store.New(c)
	if err := s.Open(); err != nil {
		w.t.Error(err)
	}
	return s
}

// fakeLog applies commands at once, in the caller's goroutine. Its hooks inject faults.
type fakeLog struct {
	machine *fsm.Machine
	shared  *fakeLog // log that determines the order and the index, if not nil

	mu     sync.Mutex // serializes the commands
	index  uint64
	before func(*fsmpb.Command)         // called once, before the next proposal is applied
	fail   func() (apply bool, _ error) // decides whether to apply a proposal, and its error
	reads  int
	onRead func() // called in each read-index round
	noRead error
}

func (l *fakeLog) Propose(ctx context.Context, command []byte) ([]byte, error) {
	if l.shared != nil {
		return l.shared.Propose(ctx, command)
	}
	if hook := l.before; hook != nil {
		l.before = nil
		var c fsmpb.Command
		if err := proto.Unmarshal(command, &c); err != nil {
			return nil, err
		}
		hook(&c)
	}
	if l.fail != nil {
		apply, err := l.fail()
		if err != nil {
			if apply {
				l.apply(command)
			}
			return nil, err
		}
	}
	return l.apply(command)
}

func (l *fakeLog) apply(command []byte) ([]byte, error) {
	results, err := l.entry(command)
	if err != nil {
		return nil, err
	}
	return results[0], nil
}

// entry applies commands as one entry.
func (l *fakeLog) entry(commands ...[]byte) ([][]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.index++
	return l.machine.Apply(l.index, 1, commands)
}

func (l *fakeLog) WaitRead(context.Context) (uint64, error) {
	l.mu.Lock()
	on := l.onRead
	l.mu.Unlock()
	if on != nil {
		on()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reads++
	return l.machine.View().Index(), l.noRead
}

// hook sets the function that each read-index round calls.
func (l *fakeLog) hook(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.onRead = f
}

// rounds returns the number of read-index rounds so far.
func (l *fakeLog) rounds() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.reads
}

func (l *fakeLog) must(t *testing.T, c *fsmpb.Command) {
	t.Helper()
	encoded, err := fsm.EncodeCommand(c)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := l.apply(encoded)
	if err != nil {
		t.Fatal(err)
	}
	if result, err := fsm.DecodeResult(raw); err != nil || result.Code != fsmpb.Code_OK {
		t.Fatal(result, err)
	}
}

// fakeKeys "encrypts" by storing its arguments with the plaintext. So it notices a ciphertext
// in the wrong place, like a real key.
type fakeKeys struct {
	mu     sync.Mutex
	sealed bool
	epoch  string
	lost   string // the plaintext that no longer decrypts
	during func() // called once, after the next encryption
}

func (k *fakeKeys) IsSealed() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.sealed
}

func (k *fakeKeys) check() error {
	if k.IsSealed() {
		return secret.Errorf(secret.CodeSealed, "sealed")
	}
	return nil
}

func label(kind replica.RecordKind, token fsm.LookupToken, version uint64) []byte {
	return fmt.Appendf(nil, "%s|%x|%d|", kind, token, version)
}

func (k *fakeKeys) Encrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, plaintext []byte,
) ([]byte, error) {
	if hook := k.during; hook != nil {
		k.during = nil
		hook()
	}
	return append(label(kind, token, version), plaintext...), k.check()
}

func (k *fakeKeys) Decrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, sealed []byte,
) ([]byte, error) {
	plain, ok := bytes.CutPrefix(sealed, label(kind, token, version))
	if !ok || k.lost != "" && strings.Contains(string(plain), k.lost) {
		return nil, secret.Errorf(secret.CodeInternal, "it does not open")
	}
	return plain, k.check()
}

func (k *fakeKeys) LookupTokenFor(kind replica.RecordKind, name string) (fsm.LookupToken, []byte, error) {
	return sha256.Sum256([]byte(string(kind) + name)), []byte("path-1"), k.check()
}

func (k *fakeKeys) CurrentDataKeyID() ([]byte, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.epoch == "" {
		return []byte("epoch-1"), nil
	}
	return []byte(k.epoch), nil
}

func (k *fakeKeys) HashPath(path string) (string, error) {
	return fmt.Sprintf("hmac:%x", sha256.Sum256([]byte(path)))[:16], k.check()
}

func (k *fakeKeys) EncryptAuditPath(path string) (string, error) {
	if err := k.check(); err != nil {
		return "", err
	}
	return fmt.Sprintf("%x", path), nil
}

func (k *fakeKeys) Fingerprint(parts ...[]byte) ([]byte, error) {
	sum := sha256.Sum256(bytes.Join(parts, []byte{0}))
	return sum[:], k.check()
}

func (k *fakeKeys) EncryptMessage(plaintext []byte) ([]byte, []byte, error) {
	return make([]byte, 12), plaintext, k.check()
}

func (k *fakeKeys) DecryptMessage(_, ciphertext []byte) ([]byte, error) { return ciphertext, k.check() }

func (k *fakeKeys) EncryptStream(dst io.Writer) (io.WriteCloser, error) {
	return fakeStream{Writer: dst, k: k}, k.check()
}

func (k *fakeKeys) DecryptStream(src io.Reader) (io.Reader, error) {
	return fakeStream{Reader: src, k: k}, k.check()
}

type fakeStream struct {
	io.Writer
	io.Reader
	k *fakeKeys
}

func (s fakeStream) Close() error { return s.k.check() }

// fakeAudit keeps the records. fail can make it refuse one.
type fakeAudit struct {
	mu      sync.Mutex
	records []audit.Record
	durable []bool
	fail    func(audit.Record) error
}

func (a *fakeAudit) Append(r audit.Record, durable bool) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.fail != nil {
		if err := a.fail(r); err != nil {
			return err
		}
	}
	a.records = append(a.records, r)
	a.durable = append(a.durable, durable)
	return nil
}

// since returns the records after the first n, as "op phase decision result".
func (a *fakeAudit) since(n int) (list []string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, r := range a.records[n:] {
		s := r.Op + " " + r.Phase + " " + r.Decision
		if r.Result != "" {
			s += " " + r.Result
		}
		list = append(list, s)
	}
	return list
}

func (a *fakeAudit) last() audit.Record {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.records[len(a.records)-1]
}

func (a *fakeAudit) len() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.records)
}

var (
	ctx     = context.Background()
	su      = store.Request{Caller: secret.Caller{ID: "spiffe://example.org/su", Role: secret.RoleSuperuser}}
	web     = store.Request{Caller: secret.Caller{ID: "spiffe://example.org/workload/web"}}
	errDisk = errors.New("no space left on device")
)

func values(s string) secret.Values { return secret.Values{"v": secret.Text(s)} }

func wantCode(t *testing.T, err error, code secret.Code) {
	t.Helper()
	if secret.CodeOf(err) != code {
		t.Fatalf("error %v (code %q), want code %q", err, secret.CodeOf(err), code)
	}
}

func (w *fixture) allow(name, path string, p secret.Permission) {
	w.t.Helper()
	_, err := w.PutPolicy(ctx, su, secret.Policy{
		Name:        name,
		Permissions: p,
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Prefix, Text: path},
	})
	if err != nil {
		w.t.Fatal(err)
	}
}

// page is the complete answer of a list.
type page struct {
	keys  []string
	index uint64
	more  bool
}

// list returns all names that q selects at s.
func list(s *store.Store, r store.Request, q store.ListQuery) (page, error) {
	names, err := s.List(ctx, r, q)
	return collectPage(names, err)
}

func collectPage(names *store.PathIterator, err error) (p page, _ error) {
	for more := err == nil; more && err == nil; {
		more, err = names.Next(ctx, func(keys []string) { p.keys = append(p.keys, keys...) })
	}
	if err == nil {
		p.index, p.more = names.RaftIndex, names.HasMore
	}
	return p, err
}

// names returns the names of all secrets, as SPIKE's list does.
func (w *fixture) names() []string {
	w.t.Helper()
	p, err := collectPage(w.ListAll(ctx, su))
	if err != nil {
		w.t.Fatal(err)
	}
	return p.keys
}

func (w *fixture) read(path string) string {
	w.t.Helper()
	v, err := w.GetSecret(ctx, su, path, 0)
	if err != nil {
		w.t.Fatal(err)
	}
	return string(v.JSON)
}
