package client

import (
	"context"
	"encoding/json"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

// Routes for one secret, or for several in a transaction. See also List and Watch.
const (
	RouteSecretPut      = "/v1/secrets/put"
	RouteSecretGet      = "/v1/secrets/get"
	RouteSecretDelete   = "/v1/secrets/delete"
	RouteSecretUndelete = "/v1/secrets/undelete"
	RouteSecretDestroy  = "/v1/secrets/destroy"
	RouteSecretPurge    = "/v1/secrets/purge"
	RouteSecretMetadata = "/v1/secrets/metadata"
	RouteMetadataPut    = "/v1/secrets/metadata/put"
	RouteSecretTransact = "/v1/secrets/transact"
)

// PathRequest names a whole secret, or a quota.
type PathRequest struct {
	Path string `json:"path"`
}

// GetRequest names one version of a secret. Version 0 means the newest.
type GetRequest struct {
	Path    string         `json:"path"`
	Version secret.Version `json:"version,omitempty"`
}

// VersionsRequest names versions of a secret.
type VersionsRequest struct {
	Path     string           `json:"path"`
	Versions []secret.Version `json:"versions,omitzero"` // nil: the newest; an empty list is refused
}

// ChangeAnswer is the result of a change.
type ChangeAnswer struct {
	Version  secret.Version   `json:"version,omitempty"`
	Versions []secret.Version `json:"versions,omitempty"`
	Index    uint64           `json:"index"`
}

// PutRequest writes the next version of a secret.
type PutRequest struct {
	Path   string        `json:"path"`
	Values secret.Values `json:"values"`
	// Binary names the keys whose values are base64 of bytes. The Client sets it.
	Binary []string `json:"binary,omitempty"`
	// ExpectedVersion, if set, is the required newest version, deleted or not (0: there is none yet).
	ExpectedVersion *secret.Version `json:"expectedVersion,omitempty"`
}

// Put writes the next version of a secret, whose values are texts. If expect is not nil, it must
// be the current version.
func (c *Client) Put(ctx context.Context, path string, texts map[string]string, expect *secret.Version) (ChangeAnswer, error) {
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return ChangeAnswer{}, secret.Invalid("values", "a value is not valid UTF-8; PutValues takes bytes")
		}
	}
	return c.PutValues(ctx, path, secret.Texts(texts), expect)
}

// PutValues writes the next version of a secret, whose values are texts, bytes or any JSON. If
// expect is not nil, it must be the current version.
func (c *Client) PutValues(ctx context.Context, path string, values secret.Values, expect *secret.Version) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteSecretPut, PutRequest{path, values, values.Binary(), expect})
}

// SecretAnswer is one version of a secret.
type SecretAnswer struct {
	Values  json.RawMessage `json:"values"`           // JSON object
	Binary  []string        `json:"binary,omitempty"` // as in PutRequest
	Version secret.Version  `json:"version"`
	Created time.Time       `json:"createdTime"`
	Index   uint64          `json:"index"`
}

// Get returns a version of a secret as texts; 0 means the current one. Bytes are base64, and other
// values are JSON, as in SPIKE's protocol.
func (c *Client) Get(ctx context.Context, path string, version secret.Version) (map[string]string, SecretAnswer, error) {
	values, answer, err := c.GetValues(ctx, path, version)
	if err != nil {
		return nil, answer, err
	}
	return values.Texts(), answer, nil
}

// GetValues returns a version of a secret; 0 means the current one.
func (c *Client) GetValues(ctx context.Context, path string, version secret.Version) (secret.Values, SecretAnswer, error) {
	answer, err := read[SecretAnswer](ctx, c, RouteSecretGet, GetRequest{path, version})
	if err != nil {
		return nil, answer, err
	}
	values, err := secret.ParseValues(answer.Values, answer.Binary)
	if err != nil {
		return nil, answer, secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
	}
	return values, answer, nil
}

// Delete soft-deletes versions. Without any, it deletes the newest one.
func (c *Client) Delete(ctx context.Context, path string, versions ...secret.Version) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteSecretDelete, VersionsRequest{path, versions})
}

// Undelete makes deleted versions readable again.
func (c *Client) Undelete(ctx context.Context, path string, versions ...secret.Version) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteSecretUndelete, VersionsRequest{path, versions})
}

// Destroy permanently removes the contents of versions.
func (c *Client) Destroy(ctx context.Context, path string, versions ...secret.Version) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteSecretDestroy, VersionsRequest{path, versions})
}

// Purge removes a secret with all its versions and metadata.
func (c *Client) Purge(ctx context.Context, path string) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteSecretPurge, PathRequest{Path: path})
}

// MetadataAnswer describes a secret and all its versions.
type MetadataAnswer struct {
	CurrentVersion secret.Version `json:"currentVersion"` // the newest; 0: there is none yet
	OldestVersion  secret.Version `json:"oldestVersion"`
	Created        time.Time      `json:"createdTime"`
	Updated        time.Time      `json:"updatedTime"`
	MaxVersions    int            `json:"maxVersions"`
	// CASRequired: a put has to name the version that it follows (PutRequest.ExpectedVersion).
	CASRequired bool `json:"casRequired"`
	// DeleteAfterSeconds is the time from a put to the deletion of its version. 0 means never.
	DeleteAfterSeconds uint64            `json:"deleteAfterSeconds"`
	Custom             map[string]string `json:"custom"`
	Versions           []VersionAnswer   `json:"versions"`
	Index              uint64            `json:"index"`
}

// VersionAnswer describes one version.
type VersionAnswer struct {
	Version   secret.Version `json:"version"`
	Created   time.Time      `json:"createdTime"`
	Deleted   *time.Time     `json:"deletedTime"`
	Expires   *time.Time     `json:"expiresTime,omitempty"` // time at which it will be deleted
	Destroyed bool           `json:"destroyed"`
}

// Metadata returns the metadata of a secret and all its versions.
func (c *Client) Metadata(ctx context.Context, path string) (MetadataAnswer, error) {
	return read[MetadataAnswer](ctx, c, RouteSecretMetadata, PathRequest{Path: path})
}

// MetadataRequest changes the settings and the custom metadata of a secret. The secret need not have a
// value yet. A nil field leaves its part unchanged.
type MetadataRequest struct {
	Path               string  `json:"path"`
	MaxVersions        *uint32 `json:"maxVersions,omitempty"` // 0: as the cluster's settings are now
	CASRequired        *bool   `json:"casRequired,omitempty"`
	DeleteAfterSeconds *uint64 `json:"deleteAfterSeconds,omitempty"` // for versions written or undeleted from now on
	// Custom holds new values by key. nil removes a key. The other keys stay.
	Custom map[string]*string `json:"custom,omitempty"`
}

// PutMetadata changes the settings and the custom metadata of a secret.
func (c *Client) PutMetadata(ctx context.Context, q MetadataRequest) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteMetadataPut, q)
}

// Operation is one change of a transaction. Op is "put", "delete", "destroy" or "purge".
type Operation struct {
	Op     string        `json:"op"`
	Path   string        `json:"path"`
	Values secret.Values `json:"values,omitzero"`  // for a put
	Binary []string      `json:"binary,omitempty"` // as in PutRequest
	// Versions are the versions to delete or destroy. A delete without any deletes the current one.
	Versions []secret.Version `json:"versions,omitzero"`
	// ExpectedVersion, if set, is the required newest version, deleted or not (0: there is none yet).
	ExpectedVersion *secret.Version `json:"expectedVersion,omitempty"`
}

// TransactRequest makes all of the operations or none. It has at most 64 operations on
// different secrets, and at most 1 MiB of values.
type TransactRequest struct {
	Operations []Operation `json:"operations"`
}

// TransactAnswer has one result per operation, in order.
type TransactAnswer struct {
	Operations []OperationAnswer `json:"operations"`
	Index      uint64            `json:"index"`
}

// OperationAnswer is the result of one operation.
type OperationAnswer struct {
	Op       string           `json:"op"`
	Path     string           `json:"path"`
	Version  secret.Version   `json:"version,omitempty"`
	Versions []secret.Version `json:"versions,omitempty"`
}

// Transact makes all changes or none. An error caused by one operation carries its number.
func (c *Client) Transact(ctx context.Context, operations ...Operation) (TransactAnswer, error) {
	operations = slices.Clone(operations)
	for i, o := range operations {
		operations[i].Binary = slices.Concat(o.Binary, o.Values.Binary())
	}
	return change[TransactAnswer](ctx, c, RouteSecretTransact, TransactRequest{operations})
}
