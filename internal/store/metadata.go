package store

import (
	"context"
	"encoding/json"
	"slices"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// Metadata describes a secret and its versions, without values.
type Metadata struct {
	Current, OldestVersion secret.Version // Oldest is the lowest version that is kept
	Created, Updated       time.Time
	MaxVersions            int
	HasDefaultMaxVersions  bool              // MaxVersions is what a new secret would get
	CASRequired            bool              // a put has to name the version that it follows
	DeleteAfter            time.Duration     // from a put to the deletion of its version; 0: never
	Custom                 map[string]string // set by users
	Versions               []VersionInfo     // ascending
	RaftIndex              uint64
}

// VersionInfo describes one version.
type VersionInfo struct {
	Version   secret.Version
	Created   time.Time
	DeletedAt time.Time // zero unless the version is deleted
	ExpiresAt time.Time // time at which the version will be deleted, or zero
	Destroyed bool
}

// Limits of custom metadata.
const (
	maxCustomMetadataKeys = 64
	maxCustomKeyBytes     = 128
	maxCustomValueBytes   = 512
	// bytes of the metadata as JSON; 1 KiB is left for encryption
	maxCustomMetadataBytes = fsm.MaxCustomMetadataBytes - 1<<10
)

// GetMetadata returns the metadata of a secret. In the SPIKE protocol, it returns CodeNotFound in the same
// cases as GetSecret.
func (s *Store) GetMetadata(ctx context.Context, r Request, path string, version secret.Version) (Metadata, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	find := func(p *readState) (*fsmpb.Secret, error) {
		record, err := s.findSecret(p, path)
		if err == nil && r.FallBackToUndeletedVersion {
			_, err = findReadableVersion(r, record, version)
		}
		return record, err
	}
	p, err := s.authorizeRead(ctx, r, "secret.metadata", path, pathForAuthorization(path),
		secret.Read, func(p *readState) error {
			_, err := find(p)
			return err
		})
	if err != nil {
		return Metadata{}, err
	}
	record, err := find(p)
	if err != nil {
		return Metadata{}, err
	}
	m := Metadata{
		Current:       secret.Version(currentVersion(r, record)),
		OldestVersion: secret.Version(record.Oldest),
		MaxVersions:   int(record.MaxVersions),
		CASRequired:   record.CasRequired,
		DeleteAfter:   time.Duration(record.DeleteAfter) * time.Second,
		Created:       timeFromUnixNano(record.Created),
		Updated:       timeFromUnixNano(record.Updated),
		RaftIndex:     p.view.Index(),
	}
	m.HasDefaultMaxVersions = record.MaxVersions == p.view.Settings().MaxVersions
	m.Versions = slices.Grow(m.Versions, len(record.Versions))
	for _, v := range record.Versions {
		m.Versions = append(m.Versions, versionInfo(v))
	}
	if !r.FallBackToUndeletedVersion && len(m.Versions) > 0 {
		m.OldestVersion = m.Versions[0].Version
	}
	m.Custom, err = s.decryptCustomMetadata(record)
	return m, err
}

// decryptCustomMetadata decrypts the custom metadata of a secret.
func (s *Store) decryptCustomMetadata(record *fsmpb.Secret) (map[string]string, error) {
	custom := map[string]string{}
	if len(record.GetCustom()) == 0 {
		return custom, nil
	}
	plain, err := s.cfg.Crypter.Decrypt(replica.KindCustomMetadata, fsm.LookupToken(record.Token), 0, record.Custom)
	if err == nil {
		err = json.Unmarshal(plain, &custom)
	}
	return custom, err
}

// MetadataChange holds what is to change for a secret. A nil field leaves its part unchanged.
type MetadataChange struct {
	MaxVersions *uint32            // 0: as the cluster's settings are now
	CASRequired *bool              // a put has to name the version that it follows
	DeleteAfter *time.Duration     // from a put to the deletion of its version; 0: never
	Custom      map[string]*string // new values by key; nil removes a key
	// ReplaceCustom removes all keys that Custom does not name.
	ReplaceCustom bool `json:",omitempty"`
	// MustExist makes the change fail with CodeNotFound, instead of creating the secret.
	MustExist bool `json:",omitempty"`
}

// PutMetadata changes the settings and the custom metadata of a secret, which need not have a value yet.
// It changes no version. DeleteAfter holds for versions that are written or undeleted afterwards.
func (s *Store) PutMetadata(ctx context.Context, r Request, path string, change MetadataChange) (WriteResult, error) {
	var token fsm.LookupToken
	var keyID []byte
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp:               "secret.metadata.put",
		needsLinearizableRead: true,
		accessChecks: []accessCheck{
			{
				auditOp:    "secret.metadata.put",
				objectName: path,
				path:       pathForAuthorization(path),
				permission: secret.Write,
			},
		},
		requestFingerprintParts: func() ([][]byte, error) {
			request, err := json.Marshal(change)
			return [][]byte{[]byte(path), request}, err
		},
		validate: func() error {
			err := validateWritablePath(path)
			if err == nil {
				err = change.validate()
			}
			if err == nil {
				token, keyID, err = s.cfg.Crypter.LookupTokenFor(replica.KindSecretValue, path)
			}
			return err
		},
		buildCommand: func(p *readState, _ *fsmpb.Current) (*fsmpb.Command, error) {
			record, exists := p.view.Secret(token)
			if !exists && change.MustExist {
				return nil, secretNotFoundError()
			}
			o, err := s.buildMetadataChangeOp(record, change)
			if err != nil {
				return nil, err
			}
			o.Kind, o.Token, o.ExpectedRevision, o.Quota = fsmpb.Operation_CONFIGURE, token[:], record.GetRevision(),
				p.quotaIDFor(path)
			if record == nil {
				o.PathKeyId = keyID
				o.Name, err = s.cfg.Crypter.Encrypt(replica.KindSecretPath, token, 0, []byte(path))
			}
			if err == nil && len(o.Custom) > 0 {
				o.Custom, err = s.cfg.Crypter.Encrypt(replica.KindCustomMetadata, token, 0, o.Custom)
			}
			return &fsmpb.Command{
				Op: &fsmpb.Command_Transaction{Transaction: &fsmpb.Transaction{Operations: []*fsmpb.Operation{o}}},
			}, err
		},
	})
	if err != nil {
		return WriteResult{}, err
	}
	return WriteResult{RaftIndex: result.Index}, nil
}

// buildMetadataChangeOp returns an operation with the settings of a secret after a change. record is nil for a new
// secret. The custom metadata is not encrypted yet.
func (s *Store) buildMetadataChangeOp(record *fsmpb.Secret, change MetadataChange) (*fsmpb.Operation, error) {
	o := &fsmpb.Operation{
		MaxVersions: record.GetMaxVersions(),
		CasRequired: record.GetCasRequired(),
		DeleteAfter: record.GetDeleteAfter(),
	}
	if change.MaxVersions != nil {
		o.MaxVersions = *change.MaxVersions
	}
	if change.CASRequired != nil {
		o.CasRequired = *change.CASRequired
	}
	if change.DeleteAfter != nil {
		o.DeleteAfter = uint64(*change.DeleteAfter / time.Second)
	}
	custom, err := s.decryptCustomMetadata(record)
	if err != nil {
		return nil, err
	}
	if change.ReplaceCustom {
		clear(custom)
	}
	for key, value := range change.Custom {
		if delete(custom, key); value != nil {
			custom[key] = *value
		}
	}
	if len(custom) > maxCustomMetadataKeys {
		return nil, secret.Invalid("custom", "the metadata of a secret must have at most 64 keys")
	}
	if len(custom) > 0 {
		o.Custom, err = secret.EncodeJSON(custom)
	}
	if len(o.Custom) > maxCustomMetadataBytes {
		return nil, &secret.Error{
			Code:    secret.CodeTooLarge,
			Subject: "custom",
			Message: "the metadata of a secret has at most 63 KiB as JSON, in which a quote or a backslash takes two " +
				"bytes; remove or shorten a value",
		}
	}
	return o, err
}

func (c MetadataChange) validate() error {
	switch {
	case c.MaxVersions != nil && *c.MaxVersions > fsm.MaxVersionsPerSecret:
		return secret.Invalid("maxVersions", "a secret keeps at most 1000 versions")
	case c.DeleteAfter != nil &&
		(*c.DeleteAfter < 0 || *c.DeleteAfter%time.Second != 0 ||
			*c.DeleteAfter > fsm.MaxDeleteAfterSeconds*time.Second):
		return secret.Invalid("deleteAfterSeconds", "must be a whole number of seconds, at most 100 years")
	}
	for key, value := range c.Custom {
		if key == "" || len(key) > maxCustomKeyBytes || !isPrintable(key) ||
			value != nil && (len(*value) > maxCustomValueBytes || !isPrintable(*value)) {
			return secret.Invalid("custom",
				"metadata keys must be 1 to 128 bytes and values at most 512 bytes, all printable")
		}
	}
	return nil
}

func isPrintable(s string) bool {
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return false
		}
	}
	return utf8.ValidString(s)
}
