package cli

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/snapshot"
)

// archiveObjectInfo is the document of 'snapshot show'.
type archiveObjectInfo struct {
	Name        string    `json:"name"`
	Kind        string    `json:"kind"` // snapshot, log, keyring, claim or audit
	ClusterID   string    `json:"cluster"`
	Incarnation uint64    `json:"incarnation"`
	FirstIndex  uint64    `json:"first,omitempty"` // first index, or number of the first audit record
	LastIndex   uint64    `json:"index"`           // last index, or number of the last audit record
	Term        uint64    `json:"term"`
	FormatLevel uint32    `json:"level,omitempty"`
	Peer        string    `json:"peer"`
	Created     time.Time `json:"created"`
	Modified    time.Time `json:"modified"` // time of storage, according to the bucket
	SizeBytes   int64     `json:"size"`
	DataHash    string    `json:"dataHash,omitempty"`
	StateHash   string    `json:"stateHash,omitempty"`
	// SegmentChain describes how to restore a snapshot or segment, and which segments follow it.
	SegmentChain *segmentChainInfo `json:"chain,omitempty"`
	// Keyring is the keyring that opens the object. It is null if there is none.
	Keyring *archivedKeyringInfo `json:"keyring"`
}

type segmentChainInfo struct {
	BaseSnapshot    string    `json:"snapshot"`    // snapshot from which a restore starts
	SegmentsBefore  int       `json:"before"`      // segments from the snapshot up to this object
	SegmentsAfter   int       `json:"after"`       // number of segments after this object
	LogEndIndex     uint64    `json:"through"`     // index of the end of the last segment
	LastSegmentTime time.Time `json:"throughTime"` // time when the last segment was made
	BytesAfter      int64     `json:"bytes"`       // size of the segments after this object
	Gap             string    `json:"gap,omitempty"`
}

type archivedKeyringInfo struct {
	Name       string `json:"name"`
	ShareSet   string `json:"shareSet"`
	ShareCount int    `json:"shares"`
	Threshold  int    `json:"threshold"`
}

func showArchiveObject(c *cli.Context) error {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 1, 1)); err != nil {
		return err
	}
	r, err := archiveReadOptionsFromFlags(c, "cluster")
	if err != nil {
		return err
	}
	list, err := r.Archive.List(c.Context, r.ClusterID)
	if err != nil {
		return markRemoteError(err)
	}
	item, err := findArchiveObject(list, c.Args().First(), c.Uint64("incarnation"))
	if err != nil {
		return err
	}
	h, err := r.Archive.ReadHeader(c.Context, item)
	if err != nil {
		return markRemoteError(withArchiveHint(err))
	}
	document := archiveObjectInfo{
		Name:        item.Name,
		Kind:        string(item.Kind),
		ClusterID:   hex.EncodeToString(h.ClusterID[:]),
		Incarnation: h.Incarnation,
		FirstIndex:  h.FirstIndex,
		LastIndex:   h.LastIndex,
		Term:        h.Term,
		FormatLevel: h.FormatLevel,
		Peer:        h.WriterPeerID,
		Created:     h.Created,
		Modified:    item.Modified,
		SizeBytes:   item.Size,
	}
	if item.Kind == snapshot.KindSnapshot {
		document.DataHash, document.StateHash = hex.EncodeToString(h.SecretsAndPoliciesHash[:]),
			hex.EncodeToString(h.StateHash[:])
	}
	list = filterByCluster(list, item.ClusterID)
	if item.Kind == snapshot.KindSnapshot || item.Kind == snapshot.KindLogSegment {
		chain := segmentChainOf(list, item)
		last := h.Created
		if at := lastLogSegmentAfterSnapshot(list, item, chain.LogEndIndex); at.Name != "" {
			if head, err := r.Archive.ReadHeader(c.Context, at); err == nil {
				last = head.Created
			}
		}
		chain.LastSegmentTime = last
		document.SegmentChain = &chain
	}
	r.ClusterID = item.ClusterID
	if name, st, err := r.NewestSealState(c.Context); err == nil {
		document.Keyring = &archivedKeyringInfo{
			name, hex.EncodeToString(st.CommittedShareSet.ID[:]), st.CommittedShareSet.ShareCount,
			st.CommittedShareSet.Threshold,
		}
	} else if !errors.Is(err, snapshot.ErrNoKeyring) {
		return markRemoteError(withArchiveHint(err))
	}
	return printResult(c, document, func(w io.Writer) { document.print(w) })
}

func filterByCluster(list []snapshot.ObjectInfo, cluster [16]byte) (only []snapshot.ObjectInfo) {
	for _, i := range list {
		if i.ClusterID == cluster {
			only = append(only, i)
		}
	}
	return only
}

// findArchiveObject finds an object by its name, by the end of its name, or by an index. For an index,
// it prefers the snapshot at that index to the segment that contains it.
func findArchiveObject(
	list []snapshot.ObjectInfo, nameOrIndex string, incarnation uint64,
) (found snapshot.ObjectInfo, err error) {
	index, err := strconv.ParseUint(nameOrIndex, 10, 64)
	byIndex := err == nil
	clusters := map[[16]byte]bool{}
	for _, i := range list {
		clusters[i.ClusterID] = true
		if i.Name == nameOrIndex {
			return i, nil
		}
		switch {
		case incarnation != 0 && i.Incarnation != incarnation,
			byIndex && incarnation == 0 && i.Incarnation < found.Incarnation:
		case byIndex && i.Kind == snapshot.KindSnapshot && i.LastIndex == index,
			byIndex && i.Kind == snapshot.KindLogSegment && i.FirstIndex <= index && index <= i.LastIndex &&
				(found.Kind != snapshot.KindSnapshot || found.Incarnation < i.Incarnation):
			found = i
		case !byIndex && strings.HasSuffix(i.Name, "/"+nameOrIndex):
			if found.Name != "" {
				return found, usageErrorf("several objects have that name; specify the full name, such as %s", i.Name)
			}
			found = i
		}
	}
	switch {
	case found.Name == "":
		return found, markRemoteError(hintedError{
			fmt.Errorf("%w: no object in the archive has the name or index %q", snapshot.ErrNotFound, nameOrIndex),
			"'spikectl snapshot list --archive URL' lists the snapshots, and how far the archived log extends " +
				"after each",
		})
	case byIndex && len(clusters) > 1:
		return found, usageErrorf("the archive holds more than one cluster: select one with --cluster")
	}
	return found, nil
}

// segmentChainOf returns the chain that leads to an object and continues after it.
func segmentChainOf(list []snapshot.ObjectInfo, item snapshot.ObjectInfo) (chain segmentChainInfo) {
	plan, err := snapshot.PlanRestore(list, item.Incarnation, item.LastIndex)
	if item.Kind == snapshot.KindSnapshot {
		plan = snapshot.RestorePlan{Snapshot: item, TargetIndex: item.LastIndex}
	}
	chain.BaseSnapshot, chain.SegmentsBefore = plan.Snapshot.Name, len(plan.Segments)
	if err != nil {
		chain.Gap = err.Error()
	}
	from := item
	// Segments continue after a segment in the same way as after a snapshot at its end.
	from.Kind = snapshot.KindSnapshot
	rest := []snapshot.ObjectInfo{from}
	for _, i := range list {
		if i.Kind == snapshot.KindLogSegment {
			rest = append(rest, i)
		}
	}
	onward, err := snapshot.PlanRestore(rest, item.Incarnation, 0)
	if err != nil {
		chain.Gap = err.Error()
	}
	chain.SegmentsAfter, chain.LogEndIndex = len(onward.Segments), onward.TargetIndex
	for _, i := range onward.Segments {
		chain.BytesAfter += i.Size
	}
	return chain
}

// lastLogSegmentAfterSnapshot returns the last segment of a chain. It returns an empty item if no segment follows
// item.
func lastLogSegmentAfterSnapshot(
	list []snapshot.ObjectInfo, item snapshot.ObjectInfo, through uint64,
) (last snapshot.ObjectInfo) {
	for _, i := range list {
		if i.Kind == snapshot.KindLogSegment && i.Incarnation == item.Incarnation && i.LastIndex == through &&
			through > item.LastIndex {
			last = i
		}
	}
	return last
}

func (d archiveObjectInfo) print(w io.Writer) {
	fmt.Fprintln(w, d.Name)
	rows := [][]string{{"  cluster", fmt.Sprintf("%s, incarnation %d", d.ClusterID, d.Incarnation)}}
	switch {
	case d.Kind == string(snapshot.KindAuditFile):
		rows = append(rows, []string{
			"  audit log", fmt.Sprintf("of %s, records %d to %d", d.Peer, d.FirstIndex, d.LastIndex),
		})
	case d.FirstIndex > 0:
		rows = append(rows, []string{
			"  log", fmt.Sprintf("from index %d to %d, term %d", d.FirstIndex, d.LastIndex, d.Term),
		})
	default:
		rows = append(rows, []string{"  state", fmt.Sprintf("after index %d, term %d", d.LastIndex, d.Term)})
	}
	rows = append(rows, []string{
		"  made",
		fmt.Sprintf("by %s at %s; stored %s; %s",
			d.Peer, formatTime(d.Created), formatTime(d.Modified), formatBytes(uint64(d.SizeBytes))),
	})
	if d.DataHash != "" {
		rows = append(rows, []string{
			"  format level", strconv.FormatUint(uint64(d.FormatLevel), 10),
		}, []string{"  data hash", d.DataHash}, []string{"  state hash", d.StateHash})
	}
	if c := d.SegmentChain; c != nil {
		if d.FirstIndex > 0 {
			rows = append(rows, []string{
				"  leads to it",
				fmt.Sprintf("%s and %s", orDash(c.BaseSnapshot), pluralize(c.SegmentsBefore, "segment")),
			})
		}
		rows = append(rows, []string{
			"  goes on",
			fmt.Sprintf("with %s (%s) to index %d, %s",
				pluralize(c.SegmentsAfter, "segment"), formatBytes(uint64(c.BytesAfter)), c.LogEndIndex,
				formatTime(c.LastSegmentTime)),
		})
		if c.Gap != "" {
			rows = append(rows, []string{"  GAP", c.Gap})
		}
	}
	opened := "nothing: the archive has no keyring"
	if k := d.Keyring; k != nil {
		opened = fmt.Sprintf("%s; any %d of the %d shares of the set %s", k.Name, k.Threshold, k.ShareCount, k.ShareSet)
	}
	printTable(w, append(rows, []string{"  opened by", opened})...)
}
