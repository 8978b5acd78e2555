package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// registerInput is an operation on the model for the histories of one path. A register has a value
// and its version. Operations write, compare-and-set and read it.
type registerInput struct {
	path   string
	write  bool
	value  string
	expect int // -1 accepts any version
}

type registerOutput struct {
	value    string
	version  int
	conflict bool
	unknown  bool // the write may take effect now, later or never
}

type registerState struct {
	value   string
	version int
}

var register = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byPath := map[string][]porcupine.Operation{}
		for _, op := range history {
			path := op.Input.(registerInput).path
			byPath[path] = append(byPath[path], op)
		}
		var parts [][]porcupine.Operation
		for _, part := range byPath {
			parts = append(parts, part)
		}
		return parts
	},
	Init: func() any { return registerState{} },
	Step: func(state, input, output any) (bool, any) {
		s, in, out := state.(registerState), input.(registerInput), output.(registerOutput)
		switch {
		case !in.write:
			return out.value == s.value && out.version == s.version, s
		case out.conflict:
			return in.expect != s.version, s
		case in.expect >= 0 && in.expect != s.version:
			return out.unknown, s // a write with an unknown outcome may have met a conflict
		case out.unknown:
			return true, registerState{in.value, s.version + 1}
		}
		return out.version == s.version+1, registerState{in.value, s.version + 1}
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v → %+v", input, output) },
}

// Clients of each voter and of a learner read, write and compare-and-set a few secrets. Meanwhile
// peers are killed, frozen and isolated, and leadership moves. All answers must fit one order of
// all operations.
//
// It is not parallel. Its clients keep two cores busy, and it needs many answers. Beside other
// clusters, peers get so little processor time that no leader keeps its lease.
func TestSlowLinearizable(t *testing.T) {
	runs, length, least := 1, 15*time.Second, int64(150)
	if os.Getenv("SPIKE_TEST_LONG") != "" {
		runs, length, least = 8, 25*time.Second, 1000
	}
	for run := range runs {
		t.Run(strconv.Itoa(run), func(t *testing.T) { linearizable(t, length, least) })
	}
}

const (
	voters  = 3
	peers   = voters + 1 // the last peer is a learner
	perPeer = 8          // clients per peer
)

// history has the operations and answers of the clients.
type history struct {
	begin  time.Time
	length time.Duration       // least duration
	least  int64               // least number of answers of each peer during the faults
	asked  [peers]atomic.Int64 // operations started through each peer
	good   [peers]atomic.Int64 // operations answered by each peer

	mu         sync.Mutex
	operations []porcupine.Operation
}

func linearizable(t *testing.T, length time.Duration, least int64) {
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	c := newFaultCluster(t, harness.Options{Voters: voters, Learners: 1, LinkProxies: true})
	operator := c.client(harness.SuperuserPath, 0, 1, 2, 3)
	h := &history{begin: time.Now(), length: length, least: least}
	var wg sync.WaitGroup
	var unique atomic.Int64
	for id := range peers * perPeer {
		peer := id % peers
		cl := c.client(harness.SuperuserPath, peer)
		random := rand.New(rand.NewPCG(seed, uint64(id)))
		wg.Go(func() {
			for !h.isOver() {
				h.operation(cl, id, peer, random, &unique)
			}
		})
	}
	faults := c.attack(operator, rand.New(rand.NewPCG(seed, 1<<32)), h)
	wg.Wait()
	t.Logf("faults: %v", faults)
	for i := range h.good {
		n := h.good[i].Load()
		t.Logf("%s answered %d operations", harness.PeerName(i), n)
		if n < least {
			t.Errorf("%s answered %d operations; fewer than %d mean nothing", harness.PeerName(i), n, least)
		}
	}
	h.check(t, seed)
	c.eventually("all peers serve the same state", func() error { return c.CheckConverged(ctx, operator) })
}

// operation makes one operation of the client id through peer.
func (h *history) operation(cl *client.Client, id, peer int, random *rand.Rand, unique *atomic.Int64) {
	// Use other registers each second. A write with an unknown outcome makes the check of its
	// register more expensive with each later operation.
	path := fmt.Sprintf("register/%d/%d", time.Since(h.begin)/time.Second, random.IntN(6))
	in := registerInput{path: path, write: random.IntN(2) == 0, expect: -1}
	if in.write {
		in.value = strconv.FormatInt(unique.Add(1), 10)
		if random.IntN(3) == 0 {
			in.expect = random.IntN(60)
		}
	}
	h.asked[peer].Add(1)
	op := porcupine.Operation{ClientId: id, Input: in, Call: int64(time.Since(h.begin))}
	out, known := ask(cl, in)
	op.Return, op.Output = int64(time.Since(h.begin)), out
	if !known {
		return // certainly not done, or a read without an answer
	}
	if out.unknown {
		op.Return = 1 << 62 // it may take effect at any later time
	} else {
		h.good[peer].Add(1)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.operations = append(h.operations, op)
}

func (h *history) check(t *testing.T, seed uint64) {
	result, info := porcupine.CheckOperationsVerbose(register, h.operations, 2*time.Minute)
	switch result {
	case porcupine.Illegal:
		file := filepath.Join(os.TempDir(), fmt.Sprintf("spike-history-%d.html", seed))
		if err := porcupine.VisualizePath(register, info, file); err == nil {
			t.Logf("the history is drawn in %s", file)
		}
		t.Fatalf("the history of %d operations is not linearizable", len(h.operations))
	case porcupine.Unknown:
		t.Fatalf("the history of %d operations could not be checked in time", len(h.operations))
	}
}

// isOver reports whether the run ends: it has lasted long enough and each peer has answered enough,
// or it has lasted four times as long.
func (h *history) isOver() bool {
	took, enough := time.Since(h.begin), true
	for i := range h.good {
		enough = enough && h.good[i].Load() >= h.least
	}
	return took >= h.length && enough || took >= 4*h.length
}

// attack causes one fault at a time until the run is over, and returns the number of faults of each
// kind. After each fault, every peer must answer again before the next one.
func (c *faultCluster) attack(operator *client.Client, random *rand.Rand, h *history) map[string]int {
	c.t.Helper()
	done := map[string]int{}
	answered := func(least int64, which ...int) {
		c.t.Helper()
		var before [peers]int64
		for _, i := range which {
			before[i] = h.good[i].Load()
		}
		c.eventually("the peers that are left answer", func() error {
			for _, i := range which {
				if n := h.good[i].Load() - before[i]; n < least && !h.isOver() {
					return fmt.Errorf("%s: %d operations", harness.PeerName(i), n)
				}
			}
			return nil
		})
	}
	for n := random.IntN(4); !h.isOver(); n++ {
		from := time.Since(h.begin)
		leader := c.leader(operator)
		others := slices.DeleteFunc([]int{0, 1, 2}, func(i int) bool { return i == leader })
		victim := leader
		if random.IntN(2) == 0 {
			victim = random.IntN(peers)
		}
		rest := slices.DeleteFunc([]int{0, 1, 2, 3}, func(i int) bool { return i == victim })
		var fault string
		switch n % 4 {
		case 0:
			fault = "leader and learner cut off from the other voters"
			c.Links.Partition([]int{leader, voters}, others)
			answered(20, others...)
			c.Links.Heal()
		case 1:
			fault = "kill"
			c.must(c.Peer(victim).Kill())
			answered(10, rest...)
			c.must(c.Peer(victim).Start())
		case 2:
			// The clients of the frozen leader give up and retry. So it wakes up with requests from
			// a time when another peer led.
			fault = "freeze"
			victim = leader
			c.must(c.Peer(victim).Freeze())
			answered(10, others...)
			asked := h.asked[victim].Load()
			c.eventually("the clients of the frozen peer ask again", func() error {
				if n := h.asked[victim].Load() - asked; n < perPeer && !h.isOver() {
					return fmt.Errorf("%d of them", n)
				}
				return nil
			})
			answered(10, others...)
			c.must(c.Peer(victim).Thaw())
		case 3:
			fault = "transfer"
			if err := operator.TransferLeadership(ctx, harness.PeerName(others[random.IntN(2)])); err != nil {
				c.t.Logf("transfer: %v", err)
			}
		}
		over := time.Since(h.begin)
		done[fault]++
		answered(10, 0, 1, 2, 3)
		c.t.Logf("%6.2fs %s of %s (leader %s), over at %.2fs, all answer at %.2fs", from.Seconds(), fault,
			harness.PeerName(victim), harness.PeerName(leader), over.Seconds(), time.Since(h.begin).Seconds())
	}
	return done
}

// ask makes one operation. known is false if the operation certainly had no effect and gives no
// information about the state.
func ask(cl *client.Client, in registerInput) (out registerOutput, known bool) {
	limit, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if !in.write {
		values, answer, err := cl.Get(limit, in.path, 0)
		if secret.CodeOf(err) == secret.CodeNotFound {
			return registerOutput{}, true
		}
		return registerOutput{value: values["v"], version: int(answer.Version)}, err == nil
	}
	var expect *secret.Version
	if in.expect >= 0 {
		v := secret.Version(in.expect)
		expect = &v
	}
	answer, err := cl.Put(limit, in.path, map[string]string{"v": in.value}, expect)
	switch secret.CodeOf(err) {
	case "":
		return registerOutput{version: int(answer.Version)}, true
	case secret.CodeConflict:
		return registerOutput{conflict: true}, true
	case secret.CodeOutcomeUnknown:
		return registerOutput{unknown: true}, true
	}
	return registerOutput{}, false
}

// Eight workers compare-and-set one counter through all peers while the leader is killed. The final
// value is the number of acknowledged steps.
func TestSlowCounterUnderKills(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	any := c.client(superuser)
	length := 10 * time.Second
	if os.Getenv("SPIKE_TEST_LONG") != "" {
		length = time.Minute
	}
	end := time.Now().Add(length)
	var acknowledged, unknown atomic.Int64
	if _, err := any.Put(ctx, "counter", map[string]string{"n": "0"}, nil); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	for w := range 8 {
		cl := c.client(superuser, w%3, (w+1)%3, (w+2)%3)
		wg.Go(func() {
			for time.Now().Before(end) {
				values, answer, err := cl.Get(ctx, "counter", 0)
				if err != nil {
					t.Error(err)
					return
				}
				n, _ := strconv.Atoi(values["n"])
				switch _, err := cl.Put(ctx, "counter", map[string]string{"n": strconv.Itoa(n + 1)},
					&answer.Version); secret.CodeOf(err) {
				case "":
					acknowledged.Add(1)
				case secret.CodeConflict:
				case secret.CodeOutcomeUnknown:
					unknown.Add(1)
				default:
					t.Error(err)
					return
				}
			}
		})
	}
	for time.Now().Before(end) {
		leader := c.leader(any)
		before := acknowledged.Load()
		c.kill(peerName(leader))
		c.eventually("the counter goes on", func() error {
			if acknowledged.Load() > before || time.Now().After(end) {
				return nil
			}
			return fmt.Errorf("still at %d", before)
		})
		c.start(peerName(leader))
		c.awaitConvergence(any)
	}
	wg.Wait()
	values, _, err := any.Get(ctx, "counter", 0)
	n, _ := strconv.Atoi(values["n"])
	if err != nil || int64(n) < acknowledged.Load() || int64(n) > acknowledged.Load()+unknown.Load() {
		t.Fatalf("the counter is %d after %d acknowledged steps and %d unknown ones: %v",
			n, acknowledged.Load(), unknown.Load(), err)
	}
	t.Logf("%d steps, %d unknown", acknowledged.Load(), unknown.Load())
}
