package fsm

import "github.com/spike-ha/spike-ha/fsm/fsmpb"

// changeSet collects the changes of one entry.
type changeSet struct {
	events        []SecretEvent // all events, in order
	secrets       changeList[fsmpb.Secret]
	policies      changeList[fsmpb.Policy]
	commandCount  int  // number of commands in the entry
	stateReplaced bool // a restore replaced the whole state
}

func newChangeSet() changeSet {
	return changeSet{
		secrets:  changeList[fsmpb.Secret]{indexByToken: map[LookupToken]int{}},
		policies: changeList[fsmpb.Policy]{indexByToken: map[LookupToken]int{}},
	}
}

// begin prepares for an entry with that many commands. Most commands change one secret.
func (c *changeSet) begin(commandCount int) {
	c.commandCount, c.secrets.expectedChanges = commandCount, commandCount
}

func (c *changeSet) addEvent(event SecretEvent) {
	if c.events == nil {
		c.events = make([]SecretEvent, 0, c.commandCount)
	}
	c.events = append(c.events, event)
}

// drainDelta returns the collected changes and resets c for the next entry. After a restore it returns
// no lists, because they would begin in another state.
func (c *changeSet) drainDelta() Delta {
	if c.stateReplaced {
		*c = newChangeSet()
		return Delta{StateReplaced: true}
	}
	d := Delta{Secrets: c.secrets.drain(), Policies: c.policies.drain(), Events: c.events}
	c.events = nil
	return d
}

// changeList holds each record once, with its first old and its last new value. The order is that
// of the first changes.
type changeList[R any] struct {
	list []RecordChange[R]
	// The index of each token in list; for look-ups only, because map order is random.
	indexByToken    map[LookupToken]int
	expectedChanges int // expected number of changes
}

// add records a change. old is nil for a new record, and n is nil for a removed one.
func (l *changeList[R]) add(t LookupToken, old, updated *R) {
	at, seen := l.indexByToken[t]
	if !seen {
		if l.list == nil {
			l.list = make([]RecordChange[R], 0, l.expectedChanges)
		}
		at = len(l.list)
		l.indexByToken[t] = at
		l.list = append(l.list, RecordChange[R]{Token: t, Old: old})
	}
	l.list[at].New = updated
}

// drain returns the list, without records that were both created and removed in this entry.
func (l *changeList[R]) drain() []RecordChange[R] {
	kept := l.list[:0:len(l.list)]
	for _, c := range l.list {
		if c.Old != nil || c.New != nil {
			kept = append(kept, c)
		}
	}
	l.list = nil
	clear(l.indexByToken)
	return kept
}
