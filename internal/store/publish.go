package store

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"time"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// readState is everything that readers can see at one index. It never changes.
type readState struct {
	view               *fsm.View
	sortedPaths        *btree.BTreeG[pathEntry] // decrypted names, sorted
	expiries           *btree.BTreeG[expiryEntry]
	policies           accessRules
	quotaIDByPrefix    map[string]uint64 // prefix → id; never changes
	eventFeed          eventFeed
	damagedRecordCount int // see UndecryptableRecordCount
}

type pathEntry struct {
	path  secret.Path
	token fsm.LookupToken
}

func lessByPath(a, b pathEntry) bool { return a.path < b.path }

// lookupPathToken returns the token of the secret at path, without computing it.
func (p *readState) lookupPathToken(path string) (fsm.LookupToken, bool) {
	n, ok := p.sortedPaths.Get(pathEntry{path: secret.Path(path)})
	return n.token, ok
}

// readStatePublisher derives read states from the deltas of the state machine. Its fields belong to the
// goroutine that builds the read states: first that of Open, then the apply goroutine.
type readStatePublisher struct {
	store           *Store
	firstStateReady chan struct{} // closed when the first read state is complete
	nextReadState   readState
	stopObserving   func()

	damagedRecords map[fsm.LookupToken]struct{} // current records that this peer cannot decrypt or understand
}

// Open opens the store once this process has the keys. It derives the first read state from
// the current view, and follows every later one. No delta is lost in between, because the state
// machine returns the view and starts the subscription in one step.
//
// Open returns CodeSealed if the keys are gone, or if an operator has sealed the cluster.
func (s *Store) Open() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.publisher != nil {
		return nil
	}
	o := &readStatePublisher{store: s, firstStateReady: make(chan struct{})}
	view, stop := s.cfg.Machine.Observe(o)
	o.stopObserving = stop
	defer close(o.firstStateReady)
	o.rebuildReadState(view)
	// Check the seal only after the records were read. Code that removes the keys calls Close next.
	// So either this check sees that the keys are gone, or that call of Close shuts the store
	// again.
	if view.Seal().Sealed || s.cfg.Crypter.IsSealed() {
		stop()
		return sealedError()
	}
	s.publisher = o
	s.currentReadState.Store(o.snapshotReadState())
	s.stateChanged.broadcast()
	s.watchers.notifyAll()
	s.watchers.notify(view.Index(), nil)
	if len(o.damagedRecords) > 0 {
		s.cfg.Logger.Error("some records could not be decrypted; they are not served", "records", len(o.damagedRecords))
	}
	return nil
}

// Close seals the store. Operations that already have a read state finish, or fail for lack of
// keys.
func (s *Store) Close() {
	s.mu.Lock()
	o := s.publisher
	s.publisher = nil
	s.currentReadState.Store(nil)
	s.mu.Unlock()
	s.stateChanged.broadcast()
	s.watchers.notifyAll()
	if o != nil {
		o.stopObserving()
	}
}

// UndecryptableRecordCount returns how many current records this peer cannot decrypt.
func (s *Store) UndecryptableRecordCount() int {
	if p := s.currentReadState.Load(); p != nil {
		return p.damagedRecordCount
	}
	return 0
}

// Changed publishes the state after one entry.
func (o *readStatePublisher) Changed(d fsm.Delta) {
	<-o.firstStateReady
	var events []Event
	if d.StateReplaced {
		o.rebuildReadState(d.View)
	} else {
		o.applyDelta(d)
		events = o.eventsFromDelta(d)
		o.nextReadState.eventFeed.add(events)
	}
	o.store.mu.Lock()
	defer o.store.mu.Unlock()
	defer o.store.stateChanged.broadcast()
	switch {
	case o.store.publisher != o:
	case d.View.Seal().Sealed: // sealed by an operator: this view and later ones are not served
		o.store.publisher = nil
		o.store.currentReadState.Store(nil)
		o.store.watchers.notifyAll()
		o.stopObserving()
	default:
		o.store.currentReadState.Store(o.snapshotReadState())
		if d.StateReplaced || len(d.Policies) > 0 {
			o.store.watchers.notifyAll()
		}
		o.store.watchers.notify(d.View.Index(), events)
	}
}

// snapshotReadState returns an immutable copy of the read state under construction.
func (o *readStatePublisher) snapshotReadState() *readState {
	p := o.nextReadState
	p.policies.sealGeneration, p.policies.dataKeyID = p.view.Seal().Generation, string(replica.DataKeyID(p.view))
	p.sortedPaths, p.expiries = o.nextReadState.sortedPaths.Copy(), o.nextReadState.expiries.Copy()
	p.damagedRecordCount = len(o.damagedRecords) + len(p.view.Quotas()) - len(p.quotaIDByPrefix)
	return &p
}

// rebuildReadState derives the next read state from a state that may differ in everything.
func (o *readStatePublisher) rebuildReadState(view *fsm.View) {
	if !o.updateIndexes(view) {
		o.buildIndexes(view)
	}
	o.nextReadState.view, o.nextReadState.eventFeed = view, eventFeed{compactedThroughIndex: view.Index()}
	o.nextReadState.quotaIDByPrefix = o.decryptQuotas(view)
	var decoded []decodedPolicyRecord
	for record := range view.Policies() {
		if d, ok := o.store.decodePolicyRecord(record); ok {
			decoded = append(decoded, d)
		} else {
			o.damagedRecords[fsm.LookupToken(record.Token)] = struct{}{}
		}
	}
	o.nextReadState.policies = accessRules{Set: policy.NewSet()}.withChanges(decoded, nil)
}

// buildIndexes makes new indexes of names and expiries. It decrypts every name.
func (o *readStatePublisher) buildIndexes(view *fsm.View) {
	o.damagedRecords = map[fsm.LookupToken]struct{}{}
	o.nextReadState.sortedPaths, o.nextReadState.expiries = btree.NewBTreeGOptions(lessByPath,
		btree.Options{NoLocks: true}), newExpiryIndex()
	for record := range view.Secrets() {
		o.indexPath(record)
		o.updateExpiries(nil, record)
	}
}

// updateIndexes changes the indexes of the previous view into those of view. It decrypts only the
// names that differ, because requests wait meanwhile. If it returns false, the indexes are unusable.
func (o *readStatePublisher) updateIndexes(view *fsm.View) bool {
	previous := o.nextReadState.view
	if previous == nil || len(o.damagedRecords) > 0 {
		return false
	}
	for old := range previous.Secrets() {
		now, _ := view.Secret(fsm.LookupToken(old.Token))
		if now == old {
			continue
		}
		o.updateExpiries(old, nil)
		if !bytes.Equal(old.Name, now.GetName()) {
			path, ok := o.store.decryptPath(old)
			if !ok {
				return false
			}
			o.nextReadState.sortedPaths.Delete(pathEntry{path: path})
		}
	}
	for now := range view.Secrets() {
		old, _ := previous.Secret(fsm.LookupToken(now.Token))
		if now == old {
			continue
		}
		o.updateExpiries(nil, now)
		if !bytes.Equal(old.GetName(), now.Name) {
			o.indexPath(now)
		}
	}
	return true
}

func (o *readStatePublisher) applyDelta(d fsm.Delta) {
	o.nextReadState.view = d.View
	if d.QuotaLimitsChanged {
		o.nextReadState.quotaIDByPrefix = o.decryptQuotas(d.View)
	}
	for _, c := range d.Secrets {
		o.updateExpiries(c.Old, c.New)
		switch {
		case c.Old == nil && c.New != nil:
			o.indexPath(c.New)
		case c.Old != nil && c.New == nil:
			if path, ok := o.store.decryptPath(c.Old); ok {
				o.nextReadState.sortedPaths.Delete(pathEntry{path: path})
			}
			delete(o.damagedRecords, fsm.LookupToken(c.Old.Token))
		}
	}
	if len(d.Policies) == 0 {
		return
	}
	var put []decodedPolicyRecord
	var drop []string
	for _, c := range d.Policies {
		if c.New != nil {
			if p, ok := o.store.decodePolicyRecord(c.New); ok {
				delete(o.damagedRecords, fsm.LookupToken(c.New.Token))
				put = append(put, p)
				continue
			}
			o.damagedRecords[fsm.LookupToken(c.New.Token)] = struct{}{}
		} else {
			delete(o.damagedRecords, fsm.LookupToken(c.Old.Token))
		}
		if c.Old != nil { // deleted, or replaced by a policy that cannot be read and so grants nothing
			if p, ok := o.store.decodePolicyRecord(c.Old); ok {
				drop = append(drop, p.Name)
			}
		}
	}
	o.nextReadState.policies = o.nextReadState.policies.withChanges(put, drop)
}

// indexPath adds the decrypted name of a secret to the index.
func (o *readStatePublisher) indexPath(record *fsmpb.Secret) {
	if path, ok := o.store.decryptPath(record); ok {
		o.nextReadState.sortedPaths.Set(pathEntry{path, fsm.LookupToken(record.Token)})
	} else {
		o.damagedRecords[fsm.LookupToken(record.Token)] = struct{}{}
	}
}

// decryptPath decrypts the path of a secret. record may be nil.
func (s *Store) decryptPath(record *fsmpb.Secret) (path secret.Path, ok bool) {
	if record == nil {
		return "", false
	}
	plain, err := s.cfg.Crypter.Decrypt(replica.KindSecretPath, fsm.LookupToken(record.Token), 0, record.Name)
	if err != nil {
		return "", false
	}
	return secret.Path(plain), true
}

// policyBody is the plaintext of a policy record.
type policyBody struct {
	Name        string         `json:"name"`
	SPIFFEID    secret.Pattern `json:"spiffeId"`
	Path        secret.Pattern `json:"path"`
	Permissions uint8          `json:"permissions"`
	Created     time.Time      `json:"created"`
	Updated     time.Time      `json:"updated"`
}

func (b policyBody) toPolicy() secret.Policy {
	return secret.Policy{
		Name:        b.Name,
		SPIFFEID:    b.SPIFFEID,
		Path:        b.Path,
		Permissions: secret.Permission(b.Permissions),
		CreatedAt:   b.Created,
		UpdatedAt:   b.Updated,
	}
}

// hashWithDomain returns the SHA-256 of domain and parts, each with its length before it.
func hashWithDomain(domain string, parts ...[]byte) [sha256.Size]byte {
	h := sha256.New()
	var n [8]byte
	for _, part := range append([][]byte{[]byte(domain)}, parts...) {
		binary.BigEndian.PutUint64(n[:], uint64(len(part)))
		h.Write(n[:])
		h.Write(part)
	}
	return [sha256.Size]byte(h.Sum(nil))
}
