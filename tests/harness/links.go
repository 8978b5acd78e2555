package harness

import (
	"errors"
	"math/rand/v2"
	"sync"
	"time"
)

// Links are the links between the peers, one for each ordered pair. A rule describes the faults of
// a link. The interface wires has two implementations that apply the rules. A proxy on loopback
// works for any user. Network namespaces need root, and have nothing but the kernel's network
// between the ends of a connection.
//
// Methods without a result store their error for Err.
type Links struct {
	driver linkDriver

	mu        sync.Mutex   // guards the next fields
	rules     [][]linkRule // rules by sender and receiver
	traffic   [][]Traffic
	busyUntil [][]time.Time // times at which a narrow link has sent all its data
	failed    error
}

// linkRule describes the faults of a link in one direction. The zero rule has no faults.
type linkRule struct {
	cut           bool
	refused       bool          // connections fail at once, and both sides learn it
	delay, jitter time.Duration // additional delay of each part, and its variation
	loss          int           // lost packets in percent
	rate          int           // bytes per second; 0 means no limit
}

// isShaped reports whether the link needs a delay, a loss or a limit.
func (r linkRule) isShaped() bool { return r.delay > 0 || r.loss > 0 || r.rate > 0 }

// Traffic counts the effects of a link's rules since the start. It counts packets, or the parts
// that a proxy reads from a stream.
type Traffic struct {
	Stopped int           // stopped by a cut
	Slowed  int           // delayed by a delay or a limit
	Lost    int           // dropped by a loss
	Bytes   int64         // bytes of the delayed parts
	Waited  time.Duration // total delay
}

// linkDriver apply the rules.
type linkDriver interface {
	// apply is called after every change of the rules, one call at a time.
	apply(rules [][]linkRule) error
	// stopped returns the number of parts from one peer to another that a cut has stopped.
	stopped(from, to int) (int, error)
	close()
}

func newLinks(peers int) *Links {
	l := &Links{}
	for range peers {
		l.rules = append(l.rules, make([]linkRule, peers))
		l.traffic = append(l.traffic, make([]Traffic, peers))
		l.busyUntil = append(l.busyUntil, make([]time.Time, peers))
	}
	return l
}

// Cut stops all data from one peer to another.
func (l *Links) Cut(from, to int) { l.updateRule(from, to, func(r *linkRule) { r.cut = true }) }

// Refuse ends the connections from one peer to another, and makes new ones fail at once. Unlike
// with a cut, both sides notice it. Only the proxy supports this.
func (l *Links) Refuse(from, to int) { l.updateRule(from, to, func(r *linkRule) { r.refused = true }) }

// Delay delays all data from one peer to another by delay, plus or minus jitter, and keeps its
// order.
func (l *Links) Delay(from, to int, delay, jitter time.Duration) {
	l.updateRule(from, to, func(r *linkRule) { r.delay, r.jitter = delay, jitter })
}

// DropPackets drops this percentage of the packets from one peer to another.
func (l *Links) DropPackets(from, to, percent int) {
	l.updateRule(from, to, func(r *linkRule) { r.loss = percent })
}

// LimitBandwidth limits the data from one peer to another, in bytes per second.
func (l *Links) LimitBandwidth(from, to, bytesPerSecond int) {
	l.updateRule(from, to, func(r *linkRule) { r.rate = bytesPerSecond })
}

// Partition allows connections only within each group. A peer in no group is isolated.
func (l *Links) Partition(groups ...[]int) {
	of := map[int]int{}
	for g, group := range groups {
		for _, i := range group {
			of[i] = g + 1
		}
	}
	l.updateRules(func(f, t int, r *linkRule) { r.cut = of[f] != of[t] || of[f] == 0 })
}

// Heal removes all rules.
func (l *Links) Heal() { l.updateRules(func(_, _ int, r *linkRule) { *r = linkRule{} }) }

// Err returns an error if any rule could not be applied since the start.
func (l *Links) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed
}

// Traffic returns the effects of the rules from one peer to another.
func (l *Links) Traffic(from, to int) (Traffic, error) {
	stopped, err := l.driver.stopped(from, to)
	l.mu.Lock()
	defer l.mu.Unlock()
	t := l.traffic[from][to]
	t.Stopped = stopped
	return t, err
}

func (l *Links) updateRule(from, to int, change func(*linkRule)) {
	l.updateRules(func(f, t int, r *linkRule) {
		if f == from && t == to {
			change(r)
		}
	})
}

func (l *Links) updateRules(change func(from, to int, r *linkRule)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for f := range l.rules {
		for t := range l.rules[f] {
			if f != t {
				change(f, t, &l.rules[f][t])
			}
		}
	}
	l.failed = errors.Join(l.failed, l.driver.apply(l.rules))
}

// scheduleDelivery returns the time at which n bytes arrive, or that they are lost.
func (l *Links) scheduleDelivery(from, to, n int) (due time.Time, lost bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, t := l.rules[from][to], &l.traffic[from][to]
	now := time.Now()
	if !r.isShaped() {
		return now, false
	}
	if rand.IntN(100) < r.loss {
		t.Lost++
		return now, true
	}
	due = now
	if r.rate > 0 {
		if free := l.busyUntil[from][to]; free.After(now) {
			due = free
		}
		due = due.Add(time.Duration(n) * time.Second / time.Duration(r.rate))
		l.busyUntil[from][to] = due
	}
	if r.delay > 0 {
		due = due.Add(r.delay - r.jitter + rand.N(2*r.jitter+1))
	}
	if due.After(now) {
		t.Slowed++
		t.Bytes += int64(n)
		t.Waited += due.Sub(now)
	}
	return due, false
}
