package membership

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

func configuration(voters, learners []string) (c raft.Configuration) {
	for _, id := range voters {
		c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(id), Suffrage: raft.Voter})
	}
	for _, id := range learners {
		c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(id), Suffrage: raft.Nonvoter})
	}
	return c
}

// A leader counts only what it saw in its current term. A new term, or a new member, starts the
// count again.
func TestLastContactFindsDeadMember(t *testing.T) {
	t.Parallel()
	conf := configuration([]string{"n1", "n2", "n3"}, []string{"n4"})
	begin := time.Now()
	at := func(minutes int) time.Time { return begin.Add(time.Duration(minutes) * time.Minute) }
	alive := func(ids ...string) map[string]bool {
		m := map[string]bool{}
		for _, id := range ids {
			m[id] = true
		}
		return m
	}
	s := contactTracker{maxUpdateInterval: time.Hour}
	for i, step := range []struct {
		term   uint64
		alive  map[string]bool
		minute int
		id     string
		silent int
	}{
		{1, alive(), 0, "", 0}, // no member was seen yet, so none is dead
		{1, alive("n2", "n4"), 10, "n3", 10},
		{1, alive("n2", "n4"), 15, "n3", 15},
		{1, alive("n2", "n3"), 20, "n4", 5}, // n3 is back
		{2, alive("n2"), 30, "", 0},         // another term: the count starts again
		{2, alive("n2", "n4"), 31, "n3", 1},
		{2, alive("n2", "n3", "n4"), 90, "", 0},
		{2, alive("n3", "n4"), 140, "n2", 50},
		{2, alive("n3", "n4"), 1000, "", 0}, // this process was frozen, and heard no member
		{3, alive("n3", "n4"), 2000, "", 0},
	} {
		id, silent := s.update(conf, "n1", step.term, step.alive, at(step.minute))
		if id != step.id || silent != time.Duration(step.silent)*time.Minute {
			t.Errorf("step %d: %q silent for %s, want %q for %d min", i, id, silent, step.id, step.silent)
		}
	}
	// With least 3, n3 must stay. The leader may remove n4, although it was heard later.
	s = contactTracker{maxUpdateInterval: time.Hour, minVoters: 3}
	s.update(conf, "n1", 1, alive("n2", "n4"), at(0))
	s.update(conf, "n1", 1, alive("n2", "n4"), at(10))
	if id, silent := s.update(conf, "n1", 1, alive("n2"), at(20)); id != "n4" || silent != 10*time.Minute {
		t.Errorf("%q silent for %s", id, silent)
	}
	for _, x := range []struct {
		conf raft.Configuration
		id   string
		want bool
	}{
		{configuration([]string{"n1", "n2", "n3", "n4"}, nil), "n4", true},
		{configuration([]string{"n1", "n2", "n3"}, nil), "n3", false},
		{configuration([]string{"n1", "n2", "n3"}, []string{"n4"}), "n4", true},
	} {
		if canRemoveMember(x.conf, x.id, 3) != x.want {
			t.Errorf("%s of %v", x.id, x.conf.Servers)
		}
	}
}
