package audit

import (
	"encoding/json"
	"os"
	"slices"
	"time"
)

// UnfinishedWrite is a change that has fewer outcomes than intents in the log.
type UnfinishedWrite struct {
	Intents      []Record // one for each object, in the order of the change
	OutcomeCount int
}

// Bounds of the search for unfinished changes. A change stays unfinished while its peer has no quorum,
// and such a peer records little. So the search goes back by a week, or by one full file.
const (
	maxUnfinishedWriteAge       = 7 * 24 * time.Hour
	maxUnfinishedWriteScanBytes = DefaultMaxFileBytes
)

// FindUnfinishedWrites returns the changes that the first count records of the log in dir leave unfinished.
// It reads only the last files. The log may be in use.
func FindUnfinishedWrites(dir string, recordCount uint64) ([]UnfinishedWrite, error) {
	files, err := ListFiles(dir)
	if err != nil || len(files) == 0 {
		return nil, err
	}
	from := len(files) - 1
	last, err := readFirstRecord(files[from])
	if err != nil {
		return nil, err
	}
	for size := int64(0); from > 0 && size < maxUnfinishedWriteScanBytes; {
		from--
		r, err := readFirstRecord(files[from])
		if err != nil {
			return nil, err
		}
		info, err := os.Stat(files[from])
		if err != nil {
			return nil, err
		}
		if size += info.Size(); last.Time.Sub(r.Time) > maxUnfinishedWriteAge {
			break
		}
	}
	open := map[string]*UnfinishedWrite{}
	for _, path := range files[from:] {
		if err := trackUnfinishedWrites(path, recordCount, open); err != nil {
			return nil, err
		}
	}
	found := make([]UnfinishedWrite, 0, len(open))
	for _, u := range open {
		found = append(found, *u)
	}
	slices.SortFunc(found, func(a, b UnfinishedWrite) int { return int(a.Intents[0].Seq) - int(b.Intents[0].Seq) })
	return found, nil
}

// trackUnfinishedWrites updates the unfinished changes, by request, with the records of one file.
func trackUnfinishedWrites(path string, recordCount uint64, byWriteID map[string]*UnfinishedWrite) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return forEachLine(file, func(_ int, line []byte, whole bool) bool {
		var r Record
		if !whole || json.Unmarshal(line, &r) != nil || r.Seq > recordCount {
			return false
		}
		// Changes without a write id have one object each. Those of the peer itself share request ids.
		key := r.RequestID
		if r.WriteID == "" && byWriteID[key] == nil {
			key += " " + r.Op
		}
		u := byWriteID[key]
		switch {
		case r.Phase == PhaseIntent && u != nil:
			u.Intents = append(u.Intents, r)
		case r.Phase == PhaseIntent:
			byWriteID[key] = &UnfinishedWrite{Intents: []Record{r}}
		case r.Phase == PhaseOutcome && u != nil:
			if u.OutcomeCount++; u.OutcomeCount == len(u.Intents) {
				delete(byWriteID, key)
			}
		}
		return true
	})
}
