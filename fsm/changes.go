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
		secrets:  changeList[fsmpb.Secret]{indexByToken: map[Token]int{}},
		policies: changeList[fsmpb.Policy]{indexByToken: map[Token]int{}},
	}
}

// begin prepares for an entry with that many commands. Most commands change one secret.
func (c *changeSet) begin(commandCount int) {
	c.commandCount, c.secrets.capacity = commandCount, commandCount
}

func (c *changeSet) addEvent(event SecretEvent) {
	if c.events == nil {
		c.events = make([]SecretEvent, 0, c.commandCount)
	}
	c.events = append(c.events, event)
}

// takeDelta returns the collected changes and resets c for the next entry. After a restore it returns
// no lists, because they would begin in another state.
func (c *changeSet) takeDelta() Delta {
	if c.stateReplaced {
		*c = newChangeSet()
		return Delta{StateReplaced: true}
	}
	d := Delta{Secrets: c.secrets.take(), Policies: c.policies.take(), Events: c.events}
	c.events = nil
	return d
}

// changeList holds each record once, with its first old and its last new value. The order is that
// of the first changes.
type changeList[R any] struct {
	list []Change[R]
	// The index of each token in list; for look-ups only, because map order is random.
	indexByToken map[Token]int
	capacity     int // expected number of changes
}

// add records a change. old is nil for a new record, and n is nil for a removed one.
func (l *changeList[R]) add(t Token, old, updated *R) {
	at, seen := l.indexByToken[t]
	if !seen {
		if l.list == nil {
			l.list = make([]Change[R], 0, l.capacity)
		}
		at = len(l.list)
		l.indexByToken[t] = at
		l.list = append(l.list, Change[R]{Token: t, Old: old})
	}
	l.list[at].New = updated
}

// take returns the list, without records that were both created and removed in this entry.
func (l *changeList[R]) take() []Change[R] {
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
