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

// auditListCache shares a listing of the archive among the requests of searches. A large archive takes longer
// to list than a request may wait. So the listing outlasts the request, and stays valid for ten times as
// long as it took.
type auditListCache struct {
	mu         sync.Mutex // guards latest
	latestList *archivedAuditFileList
}

// archivedAuditFileList is one listing. Its other fields are set before done is closed.
type archivedAuditFileList struct {
	done      chan struct{}
	archive   *snapshot.Archive
	objects   []snapshot.ObjectInfo
	err       error
	expiresAt time.Time
}

func (l *archivedAuditFileList) isExpired() bool {
	select {
	case <-l.done:
		return l.err != nil || time.Now().After(l.expiresAt)
	default:
		return false
	}
}

// ArchivedAuditFiles returns the archived audit files of all peers and incarnations, sorted by name. Their names
// are authentic, and their Read ends with ctx. Without an archive there are none. It fails while this
// peer is sealed.
func (b *Service) ArchivedAuditFiles(ctx context.Context) ([]audit.ArchivedFile, error) {
	if b.cfg.ArchiveURL == "" {
		return nil, nil
	}
	b.auditListCache.mu.Lock()
	l := b.auditListCache.latestList
	if l == nil || l.isExpired() {
		l = &archivedAuditFileList{done: make(chan struct{})}
		b.auditListCache.latestList = l
		go func() { // ends with the peer, and changes nothing
			defer close(l.done)
			began := time.Now()
			l.archive, l.objects, l.err = b.listAuditObjects()
			l.expiresAt = time.Now().Add(10 * time.Since(began))
		}()
	}
	b.auditListCache.mu.Unlock()
	select {
	case <-l.done:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	var parts []audit.ArchivedFile
	for _, item := range l.objects {
		parts = append(parts, newArchivedAuditFile(ctx, ArchiveReadOptions{Archive: l.archive}, sealCipher{b.seal},
			item))
	}
	return parts, l.err
}

func (b *Service) listAuditObjects() (*snapshot.Archive, []snapshot.ObjectInfo, error) {
	ctx, cancel := context.WithTimeout(b.ctx, auditListTimeout)
	defer cancel()
	id, incarnation, ok := b.cfg.RaftLog.Identity()
	if !ok {
		return nil, nil, errors.New("the cluster has not formed yet")
	}
	archive, err := b.openArchive()
	if err != nil {
		return nil, nil, err
	}
	list, err := archive.List(ctx, id)
	if err != nil {
		return nil, nil, err
	}
	list = slices.DeleteFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind != snapshot.KindAuditFile })
	ours, _, err := snapshot.VerifyObjectNames(list, sealCipher{b.seal}, incarnation, snapshot.UnknownCommitIndex)
	return archive, ours, err
}
