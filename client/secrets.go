package client

import (
	"context"
	"slices"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Put writes the next version of a secret, whose values are texts. If expect is not nil, it must
// be the current version.
func (c *Client) Put(ctx context.Context, path string, texts map[string]string, expect *secret.Version) (types.ChangeAnswer, error) {
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return types.ChangeAnswer{}, secret.Invalid("values", "a value is not valid UTF-8; PutValues takes bytes")
		}
	}
	return c.PutValues(ctx, path, secret.Texts(texts), expect)
}

// PutValues writes the next version of a secret, whose values are texts, bytes or any JSON. If
// expect is not nil, it must be the current version.
func (c *Client) PutValues(ctx context.Context, path string, values secret.Values, expect *secret.Version) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteSecretPut, types.PutRequest{Path: path, Values: values, Binary: values.Binary(), ExpectedVersion: expect})
}

// Get returns a version of a secret as texts; 0 means the current one. Bytes are base64, and other
// values are JSON, as in SPIKE's protocol.
func (c *Client) Get(ctx context.Context, path string, version secret.Version) (map[string]string, types.SecretAnswer, error) {
	values, answer, err := c.GetValues(ctx, path, version)
	if err != nil {
		return nil, answer, err
	}
	return values.Texts(), answer, nil
}

// GetValues returns a version of a secret; 0 means the current one.
func (c *Client) GetValues(ctx context.Context, path string, version secret.Version) (secret.Values, types.SecretAnswer, error) {
	answer, err := read[types.SecretAnswer](ctx, c, types.RouteSecretGet, types.GetRequest{Path: path, Version: version})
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
func (c *Client) Delete(ctx context.Context, path string, versions ...secret.Version) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteSecretDelete, types.VersionsRequest{Path: path, Versions: versions})
}

// Undelete makes deleted versions readable again.
func (c *Client) Undelete(ctx context.Context, path string, versions ...secret.Version) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteSecretUndelete, types.VersionsRequest{Path: path, Versions: versions})
}

// Destroy permanently removes the contents of versions.
func (c *Client) Destroy(ctx context.Context, path string, versions ...secret.Version) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteSecretDestroy, types.VersionsRequest{Path: path, Versions: versions})
}

// Purge removes a secret with all its versions and metadata.
func (c *Client) Purge(ctx context.Context, path string) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteSecretPurge, types.PathRequest{Path: path})
}

// Metadata returns the metadata of a secret and all its versions.
func (c *Client) Metadata(ctx context.Context, path string) (types.MetadataAnswer, error) {
	return read[types.MetadataAnswer](ctx, c, types.RouteSecretMetadata, types.PathRequest{Path: path})
}

// PutMetadata changes the settings and the custom metadata of a secret.
func (c *Client) PutMetadata(ctx context.Context, q types.MetadataRequest) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteMetadataPut, q)
}

// Transact makes all changes or none. An error caused by one operation carries its number.
func (c *Client) Transact(ctx context.Context, operations ...types.Operation) (types.TransactAnswer, error) {
	operations = slices.Clone(operations)
	for i, o := range operations {
		operations[i].Binary = slices.Concat(o.Binary, o.Values.Binary())
	}
	return change[types.TransactAnswer](ctx, c, types.RouteSecretTransact, types.TransactRequest{Operations: operations})
}
