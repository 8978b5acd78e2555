package store

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"slices"
	"time"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// A version with a time of deletion is deleted through the log, by the leader. No peer compares that
// time with its own clock when it answers, so all peers agree at each index whether a version is
// deleted. The deletion comes late if there is no leader, but then there are no reads either.
// Both setting a deadline and acting on it need a time that a majority of the voters confirms.

// expiryEntry is a live version with a time of deletion.
type expiryEntry struct {
	expiresAt int64 // Unix nanoseconds
	pathToken fsm.LookupToken
	version   uint64
}

func newExpiryIndex() *btree.BTreeG[expiryEntry] {
	return btree.NewBTreeGOptions(func(a, b expiryEntry) bool {
		return cmp.Or(cmp.Compare(a.expiresAt, b.expiresAt), bytes.Compare(a.pathToken[:], b.pathToken[:]),
			cmp.Compare(a.version, b.version)) < 0
	}, btree.Options{NoLocks: true})
}

// expiryEntries returns the versions of a secret that have a time of deletion. record may be nil.
func expiryEntries(record *fsmpb.Secret) (list []expiryEntry) {
	for _, v := range record.GetVersions() {
		if v.Expires != 0 {
			list = append(list, expiryEntry{v.Expires, fsm.LookupToken(record.Token), v.Version})
		}
	}
	return list
}

// updateExpiries follows one change of a secret.
func (o *readStatePublisher) updateExpiries(old, updated *fsmpb.Secret) {
	for _, e := range expiryEntries(old) {
		o.nextReadState.expiries.Delete(e)
	}
	for _, e := range expiryEntries(updated) {
		o.nextReadState.expiries.Set(e)
	}
}

// expiryTime returns the time of deletion of a version that becomes live now, in Unix nanoseconds. seconds is
// the secret's setting. For 0, the result is 0: never.
func (s *Store) expiryTime(ctx context.Context, seconds uint64) (int64, error) {
	if seconds == 0 {
		return 0, nil
	}
	now, err := s.cfg.Clock.Agreed(ctx)
	if err != nil {
		return 0, err
	}
	return now.Add(time.Duration(seconds) * time.Second).UnixNano(), nil
}

// RunExpiry deletes versions whose time has come, while this peer leads. It returns when ctx ends.
func (s *Store) RunExpiry(ctx context.Context, isLeader func() bool) {
	for wait.Sleep(ctx, time.Second) {
		if isLeader() {
			if err := s.deleteObsoleteRevocations(ctx); err != nil {
				s.cfg.Logger.Warn("failed to delete the revocation of expired sessions; retrying", "error", err)
			}
		}
		for more := true; more && isLeader(); {
			due := s.expiredVersions()
			if more = len(due) > 0; !more {
				break
			}
			if err := s.deleteExpired(ctx, due); err != nil {
				s.cfg.Logger.Warn("failed to delete expired secret versions; retrying", "error", err)
				more = false
			}
		}
	}
}

// expiredVersions returns the expired versions of some secrets, at most as many as fit into a transaction.
func (s *Store) expiredVersions() map[fsm.LookupToken][]uint64 {
	p, now := s.currentReadState.Load(), s.cfg.Clock.Now().UnixNano()
	if p == nil {
		return nil
	}
	due, count := map[fsm.LookupToken][]uint64{}, 0
	p.expiries.Scan(func(e expiryEntry) bool {
		if e.expiresAt > now || count == maxVersionsPerRequest ||
			len(due) == MaxOperationsPerTransaction && due[e.pathToken] == nil {
			return false
		}
		due[e.pathToken] = append(due[e.pathToken], e.version)
		count++
		return true
	})
	return due
}

// deleteExpired deletes versions on behalf of this peer. If one of the secrets changes meanwhile, it
// looks again which of them are still due.
func (s *Store) deleteExpired(ctx context.Context, due map[fsm.LookupToken][]uint64) error {
	p, err := s.localState()
	if err != nil {
		return err
	}
	now, err := s.cfg.Clock.Agreed(ctx)
	if err != nil {
		return err
	}
	var id [12]byte
	rand.Read(id[:])
	r := Request{ID: hex.EncodeToString(id[:]), Caller: s.cfg.SelfIdentity}
	c := writeOp{auditOp: "secret.expire", needsLinearizableRead: true, requestFingerprintParts: fingerprintOf()}
	var tokens []fsm.LookupToken
	for token := range due {
		tokens = append(tokens, token)
	}
	slices.SortFunc(tokens, func(a, b fsm.LookupToken) int { return bytes.Compare(a[:], b[:]) })
	for _, token := range tokens {
		record, _ := p.view.Secret(token)
		path, _ := s.decryptPath(record) // a version whose name cannot be decrypted expires, too
		c.accessChecks = append(c.accessChecks, accessCheck{
			auditOp:      "secret.expire",
			objectName:   string(path),
			requiredRole: secret.RoleNexus,
		})
	}
	c.buildCommand = func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
		tx := &fsmpb.Transaction{}
		for _, token := range tokens {
			record, _ := p.view.Secret(token)
			var numbers []uint64
			for _, e := range expiryEntries(record) {
				// After a purge or a restore, the number may belong to another version.
				if slices.Contains(due[token], e.version) && e.expiresAt <= now.UnixNano() {
					numbers = append(numbers, e.version)
				}
			}
			if len(numbers) > 0 {
				tx.Operations = append(tx.Operations, &fsmpb.Operation{
					Kind:             fsmpb.Operation_DELETE,
					Token:            token[:],
					ExpectedRevision: record.Revision,
					Versions:         numbers,
				})
			}
		}
		if len(tx.Operations) == 0 {
			return nil, secret.Errorf(secret.CodeNotFound,
				"the secret versions to delete are no longer expired, so they are kept")
		}
		return &fsmpb.Command{Op: &fsmpb.Command_Transaction{Transaction: tx}}, nil
	}
	if _, err = s.executeWrite(ctx, r, c); secret.CodeOf(err) == secret.CodeNotFound {
		return nil
	}
	return err
}
