package audit

import (
	"encoding/json"
	"os"
	"slices"
	"time"
)

// Unfinished is a change that has fewer outcomes than intents in the log.
type Unfinished struct {
	Intents  []Record // one for each object, in the order of the change
	Outcomes int
}

// changeTime is an upper bound on the time from the first intent of a change to its last outcome.
const changeTime = time.Minute

// FindUnfinished returns the changes with a write id that the first count records of the log in dir
// leave unfinished. It reads only the last files, as many as a change can touch. The log may be in
// use.
func FindUnfinished(dir string, count uint64) ([]Unfinished, error) {
	files, err := list(dir)
	if err != nil || len(files) == 0 {
		return nil, err
	}
	from := len(files) - 1
	last, err := firstRecord(files[from])
	for err == nil && from > 0 {
		from--
		var r Record
		if r, err = firstRecord(files[from]); last.Time.Sub(r.Time) > changeTime {
			break
		}
	}
	if err != nil {
		return nil, err
	}
	open := map[string]*Unfinished{}
	for _, path := range files[from:] {
		if err := follow(path, count, open); err != nil {
			return nil, err
		}
	}
	found := make([]Unfinished, 0, len(open))
	for _, u := range open {
		found = append(found, *u)
	}
	slices.SortFunc(found, func(a, b Unfinished) int { return int(a.Intents[0].Seq) - int(b.Intents[0].Seq) })
	return found, nil
}

// follow updates the unfinished changes, by request, with the records of one file.
func follow(path string, count uint64, open map[string]*Unfinished) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return eachLine(file, func(_ int, line []byte, whole bool) bool {
		var r Record
		if !whole || json.Unmarshal(line, &r) != nil || r.Seq > count {
			return false
		}
		u := open[r.Request]
		switch {
		case r.Phase == PhaseIntent && u != nil:
			u.Intents = append(u.Intents, r)
		case r.Phase == PhaseIntent && r.Write != "":
			open[r.Request] = &Unfinished{Intents: []Record{r}}
		case r.Phase == PhaseOutcome && u != nil:
			if u.Outcomes++; u.Outcomes == len(u.Intents) {
				delete(open, r.Request)
			}
		}
		return true
	})
}
