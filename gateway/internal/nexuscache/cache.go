// Package nexuscache gets everything secret that a gateway needs from the Nexus cluster.
//
// These are the secrets below the gateway's prefix. Operators write the first four, gateways the rest:
//
//	stores/NAME      endpoint, access, secret, provider, region, country; bucket, signing-region, authorities
//	keys/ID          secret, tenant, right; countries, class
//	workloads/NAME   spiffeid, tenant, right; countries, class
//	database         url of PostgreSQL, if the catalog is there
//	sessions         key for temporary credentials
//	namespace        key for hashed names
//	catalog          manifest of the catalog's backup
//	catalog-replaced that manifest before the last restore or adoption
//	catalog-wrappings the catalog's key as the cluster has wrapped it, for a restored catalog
//	gateways/NAME    host of a gateway that runs
//	audit/ID         anchor of a gateway's audit log, and how far it is archived
//
// The package keeps them in memory only. It guarantees:
//
//   - Every change in the cluster is followed, except for database and namespace.
//   - After MaxStaleness without the cluster no caller is accepted, because a revocation could be missing.
//   - A key that was deleted is never replaced by a new one.
package nexuscache

import (
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	// MaxStaleness is the longest time without the cluster during which callers are accepted.
	MaxStaleness = 5 * time.Minute
	// nexusContactCheckInterval is the time between two checks that the cluster still answers.
	nexusContactCheckInterval = 20 * time.Second
	// watchRetryDelay is the pause after an error.
	watchRetryDelay = time.Second
)

// ErrStale means that the cluster has not answered for longer than MaxStaleness.
var ErrStale = errors.New("no contact with the Nexus cluster; credentials cannot be checked")

// Cache holds the secrets of a gateway. It is safe for concurrent use.
type Cache struct {
	client       *client.Client
	secretPrefix string
	log          *slog.Logger
	nameHMACKey  []byte
	watcher      *client.Watcher // used by Run only; nil if a change may have been missed
	// These have capacity 1, and signal changes.
	manifestChanged, backendsChanged, gatewaysChanged chan struct{}

	mu                 sync.RWMutex // guards the next fields
	secrets            *cachedSecrets
	lastNexusContactAt time.Time // last time at which no change was missed
}

// cachedSecrets are the secrets that are followed, by the rest of their paths.
type cachedSecrets struct {
	backendsByName       map[string]backend.Config
	accessKeysByID       map[string]accessKey
	workloadGrantsByName map[string]workloadGrant
	auditStatesByLogID   map[string]audit.GatewayState
	sessionKey           authz.SessionMasterKey
	parseErrorBySecret   map[string]string // messages about secrets that are ignored
}

// New returns a cache of the secrets below prefix. Before Load it only serves to open the catalog.
func New(c *client.Client, prefix string, log *slog.Logger) *Cache {
	return &Cache{
		client:          c,
		secretPrefix:    strings.Trim(prefix, "/") + "/",
		log:             log,
		manifestChanged: make(chan struct{}, 1),
		backendsChanged: make(chan struct{}, 1),
		gatewaysChanged: make(chan struct{}, 1),
	}
}

// Load reads the secrets, and creates the keys that a first gateway needs. rememberedNameKey is the key for hashed
// names that the catalog has, or nil. A gateway that restores never creates that key. The caller must then call Run.
func (s *Cache) Load(ctx context.Context, rememberedNameKey []byte, isRestoring bool) (err error) {
	if s.nameHMACKey, err = s.loadNameKey(ctx, rememberedNameKey, isRestoring); err != nil {
		return err
	}
	// An operator may have deleted this one on purpose, to end all sessions.
	if _, err := s.ensureKeySecret(ctx, "sessions", newRandomKey()); err != nil && !errors.Is(err, errSecretDeleted) {
		return err
	}
	return s.loadAllAndWatch(ctx)
}

// getSecret returns the fields of a secret, or nil if it does not exist or was deleted.
func (s *Cache) getSecret(ctx context.Context, name string) (map[string]string, error) {
	fields, _, err := s.client.Get(ctx, s.secretPrefix+name, 0)
	switch {
	case secret.CodeOf(err) == secret.CodeNotFound:
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("reading %s%s: %w", s.secretPrefix, name, err)
	}
	return fields, nil
}

// loadAllAndWatch reads all secrets, and begins a watch that misses no change since.
func (s *Cache) loadAllAndWatch(ctx context.Context) error {
	begin := time.Now()
	watcher, err := s.client.Watch(ctx, client.WatchOptions{Prefix: s.secretPrefix})
	if err != nil {
		return fmt.Errorf("watching %s: %w", s.secretPrefix, err)
	}
	fresh := &cachedSecrets{
		backendsByName:       map[string]backend.Config{},
		accessKeysByID:       map[string]accessKey{},
		workloadGrantsByName: map[string]workloadGrant{},
		auditStatesByLogID:   map[string]audit.GatewayState{},
		parseErrorBySecret:   map[string]string{},
	}
	for path, err := range s.client.Names(ctx, types.ListRequest{Prefix: s.secretPrefix}) {
		if err != nil {
			return fmt.Errorf("listing %s: %w", s.secretPrefix, err)
		}
		if err := s.reloadSecret(ctx, fresh, path); err != nil {
			return err
		}
	}
	// the list lacks it if it is gone
	if err := s.reloadSecret(ctx, fresh, s.secretPrefix+nameKeySecretName); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.secrets, s.lastNexusContactAt, s.watcher = fresh, begin, watcher
	notifyNonBlocking(s.backendsChanged)
	notifyNonBlocking(s.gatewaysChanged)
	notifyNonBlocking(s.manifestChanged)
	return nil
}

// reloadSecret reads one secret into a cache.
func (s *Cache) reloadSecret(ctx context.Context, into *cachedSecrets, path string) error {
	name := strings.TrimPrefix(path, s.secretPrefix)
	switch {
	case name == backupManifestSecretName:
		notifyNonBlocking(s.manifestChanged)
		return nil
	case strings.HasPrefix(name, gatewaysFolder):
		notifyNonBlocking(s.gatewaysChanged)
		return nil
	}
	fields, err := s.getSecret(ctx, name)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch kind, rest, _ := strings.Cut(name, "/"); {
	case kind == "stores":
		err = setOrDelete(into.backendsByName, rest, fields, func(f map[string]string) (backend.Config, error) {
			return s.parseBackend(rest, f)
		})
		notifyNonBlocking(s.backendsChanged)
	case kind == "keys":
		err = setOrDelete(into.accessKeysByID, rest, fields, parseAccessKey)
	case kind == "workloads":
		if err = setOrDelete(into.workloadGrantsByName, rest, fields, parseWorkloadGrant); err != nil {
			// A mistyped grant gives nothing. Without an entry, a wider grant would apply instead.
			invalid, _ := parseWorkloadGrant(fields)
			into.workloadGrantsByName[rest] = workloadGrant{spiffeIDOrPrefix: invalid.spiffeIDOrPrefix}
		}
	case kind+"/" == audit.GatewayStateFolder:
		err = setOrDelete(into.auditStatesByLogID, rest, fields, audit.ParseGatewayState)
	case name == nameKeySecretName:
		if key, _ := parseKeySecret(fields); !hmac.Equal(key, s.nameHMACKey) {
			err = s.changedNameKeyError()
		}
	case name == "sessions":
		if into.sessionKey = nil; fields != nil {
			into.sessionKey, err = parseKeySecret(fields)
		}
	}
	if delete(into.parseErrorBySecret, path); err != nil {
		s.log.Warn("ignoring an invalid gateway secret", "path", path, "reason", err)
		into.parseErrorBySecret[path] = fmt.Sprintf("the secret %s is not valid: %v", path, err)
	}
	return nil
}

// setOrDelete replaces one entry. A secret that is deleted or not valid leaves none.
func setOrDelete[T any](
	m map[string]T, name string, fields map[string]string, parse func(map[string]string) (T, error),
) error {
	if delete(m, name); fields == nil {
		return nil
	}
	value, err := parse(fields)
	if err == nil {
		m[name] = value
	}
	return err
}

func notifyNonBlocking(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Run follows the changes of the secrets until ctx ends.
func (s *Cache) Run(ctx context.Context) {
	for ctx.Err() == nil {
		step := s.applyNextChanges
		if s.watcher == nil {
			step = s.loadAllAndWatch
		}
		if err := step(ctx); err != nil && ctx.Err() == nil {
			s.log.Warn("failed to watch the gateway's secrets; reloading all of them in 1 s", "error", err)
			s.watcher = nil
			wait.Sleep(ctx, watchRetryDelay)
		}
	}
}

// applyNextChanges waits for the next changes, and applies them.
func (s *Cache) applyNextChanges(ctx context.Context) error {
	wait, cancel := context.WithTimeout(ctx, nexusContactCheckInterval)
	defer cancel()
	begin := time.Now()
	events, err := s.watcher.Next(wait)
	if err != nil && wait.Err() != nil {
		// Nothing has changed, or no peer has answered. A read fails in the second case.
		_, err = s.getSecret(ctx, backupManifestSecretName)
	}
	for _, event := range events {
		if err == nil {
			err = s.reloadSecret(ctx, s.secrets, event.Path)
		}
	}
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastNexusContactAt = begin
	return nil
}

// CheckFresh returns ErrStale if callers are refused.
func (s *Cache) CheckFresh() error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if time.Since(s.lastNexusContactAt) > MaxStaleness {
		return ErrStale
	}
	return nil
}

// Alarms says what an operator has to mend.
func (s *Cache) Alarms() (alarms []string) {
	if err := s.CheckFresh(); err != nil {
		alarms = append(alarms, err.Error()+"; see: spikectl status")
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	return append(alarms, slices.Sorted(maps.Values(s.secrets.parseErrorBySecret))...)
}

// rejectUnknownFields returns an error if there are other fields. A mistyped limit must not be ignored.
func rejectUnknownFields(fields map[string]string, known ...string) error {
	for name := range fields {
		if !slices.Contains(known, name) {
			return fmt.Errorf("the gateway secret has an unknown field; the allowed fields are %s",
				strings.Join(known, ", "))
		}
	}
	return nil
}
