package nemesis

import (
	"bytes"
	"context"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/clock"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// clockJumpSizes are done in turn. The first one passes the deadline of a version, but not the end of an SVID. After
// the others, the peer may refuse all certificates.
var clockJumpSizes = []time.Duration{20 * time.Minute, -45 * time.Second, 365 * 24 * time.Hour, -20 * time.Minute}

// deleteAfter is the life of the versions that a jump must not delete. It is longer than any fault.
const deleteAfter = 15 * time.Minute

// clockJumpNemeses change the wall clock of one process. They write to its memory, which needs root.
func clockJumpNemeses() []Nemesis {
	return []Nemesis{{
		Name:      "clock-jump",
		About:     "the leader's wall clock jumps ahead or back, by seconds or by a year",
		NeedsRoot: true,
		Faults:    len(clockJumpSizes),
		Inject:    withLeader(jumpClock),
	}}
}

// jumpClock writes a version with a deadline, and makes the leader's clock jump. Then it writes another
// version through that peer. Both must stay, with the right times.
func jumpClock(ctx context.Context, t *Target, leader int) (Fault, error) {
	by, name := clockJumpSizes[t.nextCase%len(clockJumpSizes)], harness.PeerName(leader)
	path, begun := fmt.Sprintf("clock/%d", t.Recorder.Now()), time.Now()
	request := types.MetadataRequest{Path: path, DeleteAfterSeconds: new(uint64(deleteAfter.Seconds()))}
	if _, err := t.Operator.PutMetadata(ctx, request); err != nil {
		return Fault{}, err
	}
	direct, done, err := t.Client(ctx, harness.SuperuserPath, leader)
	if err != nil {
		return Fault{}, err
	}
	defer done()
	// The history must have these writes, because the audit logs do.
	put := func(ctx context.Context) (err error) {
		t.Recorder.Do(history.Op{Workload: "clock", F: "put", Peer: history.AnyPeer}, func(op *history.Op) {
			var made types.ChangeResponse
			if made, err = direct.Put(ctx, path, map[string]string{"v": "x"}, nil); err != nil {
				op.Outcome, op.Error = history.Unknown, err.Error()
				return
			}
			op.Outcome, op.Index, op.Version = history.OK, made.Index, int(made.Version)
		})
		return err
	}
	if err := put(ctx); err != nil {
		return Fault{}, err
	}
	pid, _, _ := t.Peer(leader).PID()
	if err := shiftClock(pid, by); err != nil {
		return Fault{}, err
	}
	t.nextCase++
	limit, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	_ = put(limit) // the peer may refuse the client's certificate now
	harm := Fault{
		Description: fmt.Sprintf("the clock of %s jumps by %s", name, by),
		Excused:     []int{leader},
		Undo:        func(context.Context) error { return shiftClock(pid, 0) },
		CheckAfter:  func(ctx context.Context) error { return t.checkVersionTimes(ctx, path, begun) },
	}
	if by == clockJumpSizes[0] {
		harm.Excused, harm.Running = nil, t.peers()
		harm.Check = func(ctx context.Context) error { return t.awaitSkewAlarm(ctx, name) }
	}
	return harm, nil
}

// checkVersionTimes returns an error unless all versions of a secret are live, and dated between begun and now.
func (t *Target) checkVersionTimes(ctx context.Context, path string, begun time.Time) error {
	m, err := t.Operator.Metadata(ctx, path)
	if err != nil {
		return err
	}
	isRight := func(at time.Time) bool {
		return at.After(begun.Add(-clock.SkewTolerance)) && at.Before(time.Now().Add(clock.SkewTolerance))
	}
	for _, v := range m.Versions {
		switch {
		case v.Deleted != nil:
			return fmt.Errorf("version %d was deleted before its deadline", v.Version)
		case v.Expires == nil || !isRight(v.Created) || !isRight(v.Expires.Add(-deleteAfter)):
			return fmt.Errorf("version %d has wrong times: created %v, expires %v", v.Version, v.Created, v.Expires)
		}
	}
	return nil
}

// awaitSkewAlarm returns an error unless a peer raises the alarm about its clock.
func (t *Target) awaitSkewAlarm(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	isSkew := func(a types.Alarm) bool { return a.Kind == clock.AlarmSkew }
	return harness.Poll(ctx, func() error {
		status, err := t.Operator.Status(ctx)
		for _, p := range status.Peers {
			if p.ID == name && slices.ContainsFunc(p.Alarms, isSkew) {
				return nil
			}
		}
		return errors.Join(fmt.Errorf("%s has no alarm %s", name, clock.AlarmSkew), err)
	})
}

// wallEpoch is the number of seconds from 1885 to 1970, which time.Now adds to the kernel's time.
const wallEpoch = 2682288000

// shiftClock sets the wall clock of a Go process on linux/amd64 to the machine's plus by. The monotonic clock
// stays. Go reads the time without libc, and time namespaces have no wall clock. So shiftClock rewrites the
// instruction of time.Now that loads wallEpoch.
func shiftClock(pid int, by time.Duration) error {
	program, err := elf.Open(fmt.Sprintf("/proc/%d/exe", pid))
	if err != nil {
		return err
	}
	defer program.Close()
	text := program.Section(".text")
	if text == nil || program.Machine != elf.EM_X86_64 || program.Type != elf.ET_EXEC {
		return errors.New("a clock can jump only in a program for amd64 with fixed addresses")
	}
	code, err := text.Data()
	if err != nil {
		return err
	}
	var places []int
	for register := range byte(8) {
		load := binary.LittleEndian.AppendUint32([]byte{0xb8 + register}, wallEpoch) // MOVL $wallEpoch, register
		if at := bytes.Index(code, load); at >= 0 {
			places = append(places, at+1, bytes.LastIndex(code, load)+1)
		}
	}
	if places = slices.Compact(places); len(places) != 1 {
		return errors.New("this release of Go compiles time.Now differently; adapt shiftClock")
	}
	memory, err := os.OpenFile(fmt.Sprintf("/proc/%d/mem", pid), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	shifted := binary.LittleEndian.AppendUint32(nil, uint32(wallEpoch+int64(by/time.Second)))
	_, err = memory.WriteAt(shifted, int64(text.Addr)+int64(places[0]))
	return errors.Join(err, memory.Close())
}
