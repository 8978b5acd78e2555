package backup

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/snapshot"
)

// auditListTimeout bounds one listing of the archive for searches.
const auditListTimeout = 10 * time.Minute

// auditList shares a listing of the archive among the requests of searches. A large archive takes longer
// to list than a request may wait. So the listing outlasts the request, and stays valid for ten times as
// long as it took.
type auditList struct {
	mu     sync.Mutex // guards latest
	latest *auditListing
}

// auditListing is one listing. Its other fields are set before done is closed.
type auditListing struct {
	done    chan struct{}
	archive *snapshot.Archive
	items   []snapshot.Item
	err     error
	expires time.Time
}

func (l *auditListing) isExpired() bool {
	select {
	case <-l.done:
		return l.err != nil || time.Now().After(l.expires)
	default:
		return false
	}
}

// AuditParts returns the archived audit files of all peers and incarnations, sorted by name. Their names
// are authentic, and their Read ends with ctx. Without an archive there are none. It fails while this
// peer is sealed.
func (b *Backup) AuditParts(ctx context.Context) ([]audit.Part, error) {
	if b.cfg.Archive == "" {
		return nil, nil
	}
	b.auditList.mu.Lock()
	l := b.auditList.latest
	if l == nil || l.isExpired() {
		l = &auditListing{done: make(chan struct{})}
		b.auditList.latest = l
		go func() { // ends with the peer, and changes nothing
			defer close(l.done)
			began := time.Now()
			l.archive, l.items, l.err = b.listAudit()
			l.expires = time.Now().Add(10 * time.Since(began))
		}()
	}
	b.auditList.mu.Unlock()
	select {
	case <-l.done:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	var parts []audit.Part
	for _, item := range l.items {
		parts = append(parts, archivedPart(ctx, Reading{Archive: l.archive}, cipher{b.seal}, item))
	}
	return parts, l.err
}

func (b *Backup) listAudit() (*snapshot.Archive, []snapshot.Item, error) {
	ctx, cancel := context.WithTimeout(b.life, auditListTimeout)
	defer cancel()
	id, incarnation, ok := b.cfg.Log.Identity()
	if !ok {
		return nil, nil, errors.New("the cluster has not formed yet")
	}
	archive, err := b.open()
	if err != nil {
		return nil, nil, err
	}
	list, err := archive.List(ctx, id)
	if err != nil {
		return nil, nil, err
	}
	list = slices.DeleteFunc(list, func(i snapshot.Item) bool { return i.Kind != snapshot.Audit })
	ours, _, err := snapshot.Examine(list, cipher{b.seal}, incarnation, snapshot.AnyIndex)
	return archive, ours, err
}
