package fsm

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A drill restores the archive as a test, and then discards the result. The outcome of each drill
// is part of the state. So every peer can report it, and a new leader continues from it.

// Bounds of the records of drills and of the archive's settings. They decide results, and so belong
// to the format level.
const (
	MaxStoredRestoreDrills    = 16               // stored results
	MaxDrillReasonBytes       = 512              // bytes of the reason of a failure
	MaxDrillObjectNameBytes   = 256              // bytes of an object's name
	MaxArchiveIntervalSeconds = 10 * 365 * 86400 // longest time between two snapshots or drills
	MaxRetainedSnapshots      = 100_000          // snapshots of one kind
	restoreDrillOverheadBytes = 256
)

// recordRestoreDrill appends a result and drops the oldest if there are too many. It never drops the
// newest success: retention depends on it, and operators need its age.
func (a *applier) recordRestoreDrill(d *fsmpb.Drill, now int64) *fsmpb.Result {
	if slices.ContainsFunc(a.restoreDrills, func(old *fsmpb.Drill) bool { return string(old.Id) == string(d.Id) }) {
		return failureResult(fsmpb.Code_CONFLICT, "this drill is on record already")
	}
	n := proto.Clone(d).(*fsmpb.Drill)
	n.Index, n.Time = a.index, now
	list := append(slices.Clone(a.restoreDrills), n)
	if len(list) > MaxStoredRestoreDrills {
		at := 0
		if list[0] == LastGoodRestoreDrill(list) {
			at = 1
		}
		list = slices.Delete(list, at, at+1)
	}
	a.sizeBytes += restoreDrillsSize(list) - restoreDrillsSize(a.restoreDrills)
	a.restoreDrills = list
	a.dirty.restoreDrillsChanged = true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// LastGoodRestoreDrill returns the newest successful drill of a list, or nil.
func LastGoodRestoreDrill(list []*fsmpb.Drill) *fsmpb.Drill {
	for _, d := range slices.Backward(list) {
		if d.Reason == "" {
			return d
		}
	}
	return nil
}

// RestoreDrills returns the results of the last drills of the archive, oldest first. Callers share them
// and must not change them.
func (v *View) RestoreDrills() []*fsmpb.Drill { return v.restoreDrills }

func checkRestoreDrill(d *fsmpb.Drill) string {
	switch {
	case d == nil:
		return "no drill"
	case hasUnknownFields(d):
		return "unknown field"
	case !isValidID(d.Id):
		return "id of a drill is not 16 bytes"
	case d.Peer == "" || len(d.Peer) > MaxPeerNameBytes:
		return "peer name empty or too long"
	case len(d.Reason) > MaxDrillReasonBytes || len(d.Object) > MaxDrillObjectNameBytes:
		return "reason or object of a drill too long"
	case d.Reason == "" && (d.Object == "" || len(d.DataHash) != 32), len(d.DataHash) != 0 && len(d.DataHash) != 32:
		return "a drill that succeeded without an object or its hash"
	case d.Last < d.Snapshot:
		return "indexes of a drill do not fit"
	case d.Index != 0 || d.Time != 0:
		return "a drill that is on record already"
	}
	return ""
}

// checkRestoreDrills checks the drills in the header of a snapshot.
func checkRestoreDrills(h *fsmpb.SnapshotHeader) string {
	if len(h.Drills) > MaxStoredRestoreDrills {
		return "too many drills"
	}
	last := uint64(0)
	for _, d := range h.Drills {
		if d.Index == 0 || d.Index < last || d.Index > h.Index {
			return "drills out of order"
		}
		last = d.Index
		asked := proto.Clone(d).(*fsmpb.Drill)
		asked.Index, asked.Time = 0, 0
		if bad := checkRestoreDrill(asked); bad != "" {
			return bad
		}
	}
	return ""
}

func checkArchiveSchedule(c *fsmpb.ArchiveCare) string {
	switch {
	case hasUnknownFields(c):
		return "unknown field"
	case c.GetSnapshotSeconds() > MaxArchiveIntervalSeconds || c.GetDrillSeconds() > MaxArchiveIntervalSeconds:
		return "time between snapshots or drills too long"
	case max(c.GetHourly(), c.GetDaily(), c.GetWeekly(), c.GetMonthly(), c.GetMinimum()) > MaxRetainedSnapshots:
		return "too many snapshots to keep"
	}
	return ""
}

func restoreDrillsSize(list []*fsmpb.Drill) (size uint64) {
	for _, d := range list {
		size += restoreDrillOverheadBytes + uint64(len(d.Id)+len(d.Peer)+len(d.Reason)+len(d.Object)+len(d.DataHash))
	}
	return size
}

// hashRestoreDrills hashes all drills. The hash of an empty list is zero.
func (h *recordHasher) hashRestoreDrills(list []*fsmpb.Drill) (hash multisetHash) {
	if len(list) == 0 {
		return hash
	}
	h.begin(hashKindRestoreDrills)
	h.writeUint(uint64(len(list)))
	for _, d := range list {
		h.writeBytes(d.Id)
		h.writeString(d.Peer)
		h.writeString(d.Reason)
		h.writeString(d.Object)
		h.writeUint(d.Incarnation)
		h.writeUint(d.Snapshot)
		h.writeUint(d.Last)
		h.writeBytes(d.DataHash)
		h.writeUint(d.Secrets)
		h.writeUint(d.Versions)
		h.writeUint(d.Policies)
		h.writeUint(d.Entries)
		h.writeUint(d.Milliseconds)
		h.writeUint(d.Index)
		h.writeUint(uint64(d.Time))
	}
	return h.end()
}

// hashArchiveSchedule adds the archive's settings to the hash of the settings.
func (h *recordHasher) hashArchiveSchedule(c *fsmpb.ArchiveCare) {
	h.writeUint(c.SnapshotSeconds)
	h.writeBool(c.DrillSeconds != nil)
	h.writeUint(c.GetDrillSeconds())
	for _, n := range []uint32{c.Hourly, c.Daily, c.Weekly, c.Monthly, c.Minimum} {
		h.writeUint(uint64(n))
	}
}
