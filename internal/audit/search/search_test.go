package search_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/search"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/timeslice"
)

// fakeNetwork connects peers within the test. Peers in down do not answer.
type fakeNetwork struct {
	mu       sync.Mutex // guards the fields below
	handlers map[string]func(context.Context, []byte) ([]byte, error)
	down     map[string]bool
}

// fakeLink is the connection of one peer to the others.
type fakeLink struct {
	*fakeNetwork
	id string
}

func (l fakeLink) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.handlers[l.id+" "+kind] = h
}

func (l fakeLink) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	l.mu.Lock()
	h, down := l.handlers[to+" "+kind], l.down[to]
	l.mu.Unlock()
	if down {
		return nil, errors.New("no route to host")
	}
	return h(ctx, payload)
}

// A search has each record of each peer once, in the order of time, however unlike the logs are. It
// says which peers did not answer.
func TestSearch(t *testing.T) {
	t.Parallel()
	net := &fakeNetwork{handlers: map[string]func(context.Context, []byte) ([]byte, error){}, down: map[string]bool{}}
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	members := []string{"a", "b", "c"}
	var asked *search.Searcher
	var searches timeslice.Scheduler
	want := 0
	for i, id := range members {
		dir, tick := t.TempDir(), start
		log, err := audit.Open(audit.Config{
			Dir:    dir,
			PeerID: id,
			Now:    func() time.Time { tick = tick.Add(time.Duration(1+i*i*20) * time.Second); return tick },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { log.Close() })
		for n := range []int{3000, 700, 40}[i] {
			path := "old" // each peer has its own newest key
			if n%2 == 0 {
				path = "new of " + id
			}
			if err := log.Append(audit.Record{
				Op:        "secret.get",
				Path:      path,
				RequestID: fmt.Sprint(id, n),
			}, false); err != nil {
				t.Fatal(err)
			}
			want++
		}
		s := search.New(search.Config{
			AuditDir:           dir,
			Transport:          fakeLink{net, id},
			PeerIDs:            func() []string { return members },
			Replica:            replica.New(nil, fsm.New(fsm.Options{}), time.Now),
			Scheduler:          &searches,
			PathCrypter:        fakeKeys{hashes: []string{"old", "new of " + id}},
			Archive:            new(fakeArchive),
			Incarnation:        func() uint64 { return 1 },
			IsAnchorReconciled: func() bool { return true },
		})
		s.RegisterHandlers()
		if asked == nil {
			asked = s
		}
	}
	all := func(q types.AuditSearchRequest) (records []types.AuditRecord, gaps []types.AuditGap) {
		return collectPages(t, t.Context(), asked, q, false)
	}
	records, gaps := all(types.AuditSearchRequest{Path: "a/b", Since: start})
	once := map[string]bool{}
	for _, r := range records {
		once[r.Request] = true
	}
	if len(records) != want || len(once) != want || len(gaps) > 0 {
		t.Errorf("%d records, %d of them different, want %d; %v", len(records), len(once), want, gaps)
	}
	if !slices.IsSortedFunc(records, func(x, y types.AuditRecord) int { return x.Time.Compare(y.Time) }) {
		t.Error("the records are not in the order of time")
	}
	err := searches.RunSlice(t.Context(), "", func() { // another one is under way
		short, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		records, gaps := collectPages(t, short, asked, types.AuditSearchRequest{Path: "a/b", Since: start}, false)
		if len(records) > 0 || len(gaps) != len(members) {
			t.Errorf("it ran without a time slice: %d records, %v", len(records), gaps)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	net.mu.Lock()
	net.down["b"] = true
	net.mu.Unlock()
	if records, gaps := all(types.AuditSearchRequest{Path: "a/b", Since: start}); len(records) != want-700 ||
		len(gaps) != 1 || gaps[0].Peer != "b" || gaps[0].Reason != types.GapPeerUnreachable {
		t.Errorf("%d records without a peer, %v", len(records), gaps)
	}
}
