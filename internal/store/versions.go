package store

import (
	"context"
	"slices"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// DescribedVersion is one version of a secret, with the metadata of the same view.
type DescribedVersion struct {
	VersionInfo
	// Plaintext is the result of secret.Values.EncodePlaintext. It is nil for a deleted version, and after a put.
	Plaintext   []byte
	Custom      map[string]string
	CASRequired bool
}

func versionInfo(v *fsmpb.Version) VersionInfo {
	return VersionInfo{
		Version:   secret.Version(v.Version),
		Created:   timeFromUnixNano(v.Created),
		DeletedAt: timeFromUnixNano(v.Deleted),
		ExpiresAt: timeFromUnixNano(v.Expires),
		Destroyed: v.Destroyed,
	}
}

// GetDescribedVersion is GetSecret with metadata. A deleted or destroyed version is not an error.
func (s *Store) GetDescribedVersion(
	ctx context.Context, r Request, path string, version secret.Version,
) (described DescribedVersion, err error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	r.Consistency = Linearizable
	p, err := s.authorizeRead(ctx, r, "secret.get", path, pathForAuthorization(path), secret.Read, nil)
	if err != nil {
		return described, err
	}
	record, err := s.findSecret(p, path)
	if err != nil {
		return described, err
	}
	if version == 0 {
		version = secret.Version(currentVersion(r, record))
	}
	i := slices.IndexFunc(record.Versions, func(v *fsmpb.Version) bool { return v.Version == uint64(version) })
	if i < 0 {
		return described, secret.Errorf(secret.CodeNotFound, "the secret has no version %d", version)
	}
	v := record.Versions[i]
	described = DescribedVersion{VersionInfo: versionInfo(v), CASRequired: record.CasRequired}
	if described.Custom, err = s.decryptCustomMetadata(record); err == nil && v.Deleted == 0 {
		described.Plaintext, err = s.cfg.Crypter.Decrypt(replica.KindSecretValue, fsm.LookupToken(record.Token),
			v.Version, v.Value)
	}
	return described, err
}

// PutDescribedVersion is PutSecret, and describes the new version. Only a caller that may read the secret gets its
// custom metadata.
func (s *Store) PutDescribedVersion(
	ctx context.Context, r Request, path string, values secret.Values, expectedVersion *secret.Version,
) (described DescribedVersion, err error) {
	t := &transaction{store: s, ops: []Op{{Kind: OpPut, Path: path, Values: values, ExpectedVersion: expectedVersion}}}
	done, err := t.run(ctx, r, "secret.put")
	if err != nil {
		return described, err
	}
	described.Version, described.Created = done.Operations[0].Version, s.cfg.Clock.Now().UTC()
	if t.lastCommand == nil { // the result is that of an earlier attempt
		return described, nil
	}
	described.Created = timeFromUnixNano(t.lastCommand.TimeUnixNano)
	put, p := t.lastCommand.GetTransaction().Operations[0], t.lastState
	described.ExpiresAt = timeFromUnixNano(put.Expires)
	// The put has succeeded, so no error below may reach the caller.
	if secretWriteStateAt(p, t.pathTokens[0], t.pathKeyIDs[0]).revision != put.ExpectedRevision {
		if current, err := s.linearizableStateWithTimeout(ctx); err == nil { // this peer was behind the leader
			p = current
		}
	}
	if p.policies.Decide(r.Caller, secret.Read, secret.Path(path)).Allowed {
		record, _ := p.view.Secret(t.pathTokens[0])
		described.Custom, _ = s.decryptCustomMetadata(record)
	}
	return described, nil
}
