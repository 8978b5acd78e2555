package types

import (
	"encoding/json"
	"time"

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

// ChangeResponse is the result of a change.
type ChangeResponse struct {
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

// SecretResponse is one version of a secret.
type SecretResponse struct {
	Values  json.RawMessage `json:"values"`           // JSON object
	Binary  []string        `json:"binary,omitempty"` // as in PutRequest
	Version secret.Version  `json:"version"`
	Created time.Time       `json:"createdTime"`
	Index   uint64          `json:"index"`
}

// MetadataResponse describes a secret and all its versions.
type MetadataResponse struct {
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
	Versions           []VersionInfo     `json:"versions"`
	Index              uint64            `json:"index"`
}

// VersionInfo describes one version.
type VersionInfo struct {
	Version   secret.Version `json:"version"`
	Created   time.Time      `json:"createdTime"`
	Deleted   *time.Time     `json:"deletedTime"`
	Expires   *time.Time     `json:"expiresTime,omitempty"` // time at which it will be deleted
	Destroyed bool           `json:"destroyed"`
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

// TransactResponse has one result per operation, in order.
type TransactResponse struct {
	Operations []OperationResult `json:"operations"`
	Index      uint64            `json:"index"`
}

// OperationResult is the result of one operation.
type OperationResult struct {
	Op       string           `json:"op"`
	Path     string           `json:"path"`
	Version  secret.Version   `json:"version,omitempty"`
	Versions []secret.Version `json:"versions,omitempty"`
}
