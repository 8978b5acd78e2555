package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// The record of a transit key holds no key bytes. They are derived from the cluster's cipher key, the name and the
// version (seal.Seal.EncryptWithDerivedKey). So no deletion and no restore makes a ciphertext unreadable forever.

// TransitOp is a use of a named key. Its text is a part of the operation's name in the audit log.
type TransitOp string

// The uses.
const (
	TransitEncrypt TransitOp = "encrypt"
	TransitDecrypt TransitOp = "decrypt"
	TransitRewrap  TransitOp = "rewrap"
	TransitDataKey TransitOp = "datakey"
)

const (
	// MaxTransitBatch is the largest number of items in one call of Transit.
	MaxTransitBatch = 1000
	// maxTransitPlaintextBytes leaves room for the ciphertext, as base64, in a request of the usual size.
	maxTransitPlaintextBytes = 512 << 10
	maxTransitKeys           = 4096
	maxTransitKeyVersions    = 1000
	// transitCiphertextPrefix is Vault's, because some of its clients check it.
	transitCiphertextPrefix = "vault:v"
)

var (
	transitKeyNamePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._-]{0,127}$`)
	errTransitKeyNotFound = secret.Errorf(secret.CodeNotFound,
		"encryption key not found; create it with 'spikectl cipher key create NAME'")
)

// TransitResult is the response for one item of a batch, or its error.
type TransitResult struct {
	types.TransitResponse
	Err error
}

func transitKeyPath(name string) secret.Path {
	return pathForAuthorization(string(secret.SystemTransitPath) + "/" + name)
}

// Transit uses a named key for each item. It ignores their field Key. The caller needs "execute" on the key's path.
// An error of one item does not stop the others.
func (s *Store) Transit(
	ctx context.Context, r Request, op TransitOp, name string, items []types.TransitRequest,
) ([]TransitResult, error) {
	key, err := s.authorizeTransitKey(ctx, r, "transit."+string(op), name, secret.Execute)
	if err != nil {
		return nil, err
	}
	if len(items) > MaxTransitBatch {
		return nil, secret.Invalid("batch", "must have at most 1000 items")
	}
	results := make([]TransitResult, len(items))
	for i, item := range items {
		results[i].TransitResponse, results[i].Err = s.useTransitKey(op, key, item)
		if secret.CodeOf(results[i].Err) == secret.CodeSealed {
			return nil, results[i].Err
		}
	}
	return results, nil
}

// GetTransitKey describes a named key. The caller needs "read" on its path.
func (s *Store) GetTransitKey(ctx context.Context, r Request, name string) (types.TransitKey, error) {
	return s.authorizeTransitKey(ctx, r, "transit.key.get", name, secret.Read)
}

func (s *Store) authorizeTransitKey(
	ctx context.Context, r Request, auditOp, name string, wanted secret.Permission,
) (types.TransitKey, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	r.Consistency = Linearizable // an older view may lack the cipher key of a ciphertext
	p, err := s.authorizeRead(ctx, r, auditOp, name, transitKeyPath(name), wanted, nil)
	if err != nil {
		return types.TransitKey{}, err
	}
	if record := p.policies.transitKeys[name]; record != nil {
		return *record.TransitKey, nil
	}
	return types.TransitKey{}, errTransitKeyNotFound
}

func (s *Store) useTransitKey(
	op TransitOp, key types.TransitKey, q types.TransitRequest,
) (types.TransitResponse, error) {
	var response types.TransitResponse
	if op != TransitEncrypt && len(q.Plaintext) > 0 || op != TransitDataKey && q.Bits != 0 ||
		(op == TransitEncrypt || op == TransitDataKey) && q.Ciphertext != "" {
		return response, secret.Invalid("request", "has a field that "+string(op)+" does not take")
	}
	binding := hashWithDomain("transit key", []byte(key.Name), q.Context, q.AssociatedData)
	plaintext := q.Plaintext
	switch op {
	case TransitDataKey:
		bits := cmp.Or(q.Bits, 256)
		if bits != 128 && bits != 256 && bits != 512 {
			return response, secret.Invalid("bits", "must be 128, 256 or 512")
		}
		plaintext = make([]byte, bits/8)
		rand.Read(plaintext)
		response.Plaintext = plaintext
	case TransitDecrypt, TransitRewrap:
		version, sealed, err := parseTransitCiphertext(q.Ciphertext)
		if err != nil {
			return response, err
		}
		if version < key.MinDecryptionVersion {
			return response, secret.Invalid("ciphertext", fmt.Sprintf(
				"its key version is retired: the minimum decryption version is %d", key.MinDecryptionVersion))
		}
		// The version may be above the newest, after a restore of the cluster to an earlier time.
		if plaintext, err = s.cfg.Crypter.Decrypt(replica.KindTransitMessage, binding, uint64(version),
			sealed); err != nil {
			return response, err
		}
		if op == TransitDecrypt {
			return types.TransitResponse{Plaintext: plaintext, KeyVersion: version}, nil
		}
		defer clear(plaintext)
	}
	if len(plaintext) > maxTransitPlaintextBytes {
		return response, &secret.Error{
			Code:    secret.CodeTooLarge,
			Subject: "plaintext",
			Message: "must have at most 512 KiB; encrypt larger data with a data key",
		}
	}
	response.KeyVersion = len(key.VersionTimes)
	sealed, err := s.cfg.Crypter.Encrypt(replica.KindTransitMessage, binding, uint64(response.KeyVersion), plaintext)
	response.Ciphertext = fmt.Sprintf("%s%d:%s", transitCiphertextPrefix, response.KeyVersion,
		base64.StdEncoding.EncodeToString(sealed))
	return response, err
}

func parseTransitCiphertext(text string) (version int, sealed []byte, err error) {
	rest, hasPrefix := strings.CutPrefix(text, transitCiphertextPrefix)
	number, encoded, _ := strings.Cut(rest, ":")
	version, _ = strconv.Atoi(number)
	sealed, err = base64.StdEncoding.Strict().DecodeString(encoded)
	if !hasPrefix || version < 1 || strconv.Itoa(version) != number || err != nil {
		return 0, nil, secret.Invalid("ciphertext", "must have the form vault:vVERSION:BASE64")
	}
	return version, sealed, nil
}

// ListTransitKeys returns the named keys on which the caller has the right "list", sorted by name.
func (s *Store) ListTransitKeys(ctx context.Context, r Request) ([]types.TransitKey, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r,
		"transit.key.list", "", func(p *readState, caller secret.Caller) policy.Decision {
			return p.policies.DecideAnyBelow(caller, secret.List, secret.SystemTransitPath)
		}, nil)
	if err != nil {
		return nil, err
	}
	keys := []types.TransitKey{}
	for _, record := range sortedRecords(p.policies.transitKeys) {
		if p.policies.Decide(r.Caller, secret.List, transitKeyPath(record.TransitKey.Name)).Allowed {
			keys = append(keys, *record.TransitKey)
		}
	}
	return keys, nil
}

// CreateTransitKey creates a named key, unless it exists. Like each change, it needs "write" on the key's path.
func (s *Store) CreateTransitKey(ctx context.Context, r Request, name string) (types.TransitKey, error) {
	return s.changeTransitKey(ctx, r, "create", name, nil, func(key *types.TransitKey) error {
		if len(key.VersionTimes) == 0 {
			key.VersionTimes = append(key.VersionTimes, s.cfg.Clock.Now().UTC())
		}
		return nil
	})
}

// RotateTransitKey adds a version to a named key.
func (s *Store) RotateTransitKey(ctx context.Context, r Request, name string) (types.TransitKey, error) {
	return s.changeTransitKey(ctx, r, "rotate", name, nil, func(key *types.TransitKey) error {
		if len(key.VersionTimes) >= maxTransitKeyVersions {
			return secret.Errorf(secret.CodeStateFull, "the transit key has 1000 versions; create another key")
		}
		key.VersionTimes = append(slices.Clone(key.VersionTimes), s.cfg.Clock.Now().UTC())
		return nil
	})
}

// ConfigureTransitKey sets the oldest version that a named key decrypts. It can be lowered again.
func (s *Store) ConfigureTransitKey(
	ctx context.Context, r Request, q types.TransitKeyConfigureRequest,
) (types.TransitKey, error) {
	return s.changeTransitKey(ctx, r, "configure", q.Name, q, func(key *types.TransitKey) error {
		if q.MinDecryptionVersion < 1 || q.MinDecryptionVersion > len(key.VersionTimes) {
			return secret.Invalid("minimum decryption version", "must be one of the key's versions")
		}
		key.MinDecryptionVersion = q.MinDecryptionVersion
		return nil
	})
}

func transitKeyWriteCheck(op, name string) accessCheck {
	return accessCheck{
		auditOp:    "transit.key." + op,
		objectName: name,
		decide: func(p *readState, caller secret.Caller) policy.Decision {
			return p.policies.Decide(caller, secret.Write, transitKeyPath(name))
		},
	}
}

func (s *Store) changeTransitKey(
	ctx context.Context, r Request, op, name string, request any, change func(*types.TransitKey) error,
) (key types.TransitKey, err error) {
	_, err = s.changeAccessRecord(ctx, r, accessRecordChange{
		check:      transitKeyWriteCheck(op, name),
		recordName: transitKeyRecordPrefix + name,
		request:    request,
		build: func(rules accessRules) (*accessRecord, error) {
			key = types.TransitKey{Name: name, MinDecryptionVersion: 1}
			switch old := rules.transitKeys[name]; {
			case old != nil:
				key = *old.TransitKey
			case op != "create":
				return nil, errTransitKeyNotFound
			case !transitKeyNamePattern.MatchString(name):
				return nil, secret.Invalid("name", "must have 1 to 128 letters, digits, '.', '-' and '_'")
			case len(rules.transitKeys) >= maxTransitKeys:
				return nil, secret.Errorf(secret.CodeStateFull, "the cluster has 4096 transit keys; delete one first")
			}
			return &accessRecord{TransitKey: &key}, change(&key)
		},
	})
	return key, err
}

// DeleteTransitKey removes a named key. A new key of the same name decrypts its ciphertexts again.
func (s *Store) DeleteTransitKey(ctx context.Context, r Request, name string) (WriteResult, error) {
	return s.changeAccessRecord(ctx, r, accessRecordChange{
		check:      transitKeyWriteCheck("delete", name),
		recordName: transitKeyRecordPrefix + name,
		build: func(rules accessRules) (*accessRecord, error) {
			if rules.transitKeys[name] == nil {
				return nil, errTransitKeyNotFound
			}
			return nil, nil
		},
	})
}
