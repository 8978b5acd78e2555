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
func (c *Client) Put(
	ctx context.Context, path string, texts map[string]string, expect *secret.Version,
) (types.ChangeResponse, error) {
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return types.ChangeResponse{}, secret.Invalid("values", "a value is not valid UTF-8; PutValues takes bytes")
		}
	}
	return c.PutValues(ctx, path, secret.Texts(texts), expect)
}

// PutValues writes the next version of a secret, whose values are texts, bytes or any JSON. If
// expect is not nil, it must be the current version.
func (c *Client) PutValues(
	ctx context.Context, path string, values secret.Values, expect *secret.Version,
) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSecretPut, types.PutRequest{
		Path:            path,
		Values:          values,
		Binary:          values.BinaryKeys(),
		ExpectedVersion: expect,
	})
}

// Get returns a version of a secret as texts; 0 means the current one. Bytes are base64, and other
// values are JSON, as in SPIKE's protocol.
func (c *Client) Get(
	ctx context.Context, path string, version secret.Version,
) (map[string]string, types.SecretResponse, error) {
	values, response, err := c.GetValues(ctx, path, version)
	if err != nil {
		return nil, response, err
	}
	return values.Texts(), response, nil
}

// GetValues returns a version of a secret; 0 means the current one.
func (c *Client) GetValues(
	ctx context.Context, path string, version secret.Version,
) (secret.Values, types.SecretResponse, error) {
	response, err := postRead[types.SecretResponse](ctx, c, types.RouteSecretGet,
		types.GetRequest{Path: path, Version: version})
	if err != nil {
		return nil, response, err
	}
	values, err := secret.ParseValues(response.Values, response.Binary)
	if err != nil {
		return nil, response, undecodableResponseError()
	}
	return values, response, nil
}

// Delete soft-deletes versions. Without any, it deletes the newest one.
func (c *Client) Delete(ctx context.Context, path string, versions ...secret.Version) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSecretDelete,
		types.VersionsRequest{Path: path, Versions: versions})
}

// Undelete makes deleted versions readable again.
func (c *Client) Undelete(ctx context.Context, path string, versions ...secret.Version) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSecretUndelete,
		types.VersionsRequest{Path: path, Versions: versions})
}

// Destroy permanently removes the contents of versions.
func (c *Client) Destroy(ctx context.Context, path string, versions ...secret.Version) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSecretDestroy,
		types.VersionsRequest{Path: path, Versions: versions})
}

// Purge removes a secret with all its versions and metadata.
func (c *Client) Purge(ctx context.Context, path string) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSecretPurge, types.PathRequest{Path: path})
}

// Metadata returns the metadata of a secret and all its versions.
func (c *Client) Metadata(ctx context.Context, path string) (types.MetadataResponse, error) {
	return postRead[types.MetadataResponse](ctx, c, types.RouteSecretMetadata, types.PathRequest{Path: path})
}

// PutMetadata changes the settings and the custom metadata of a secret.
func (c *Client) PutMetadata(ctx context.Context, request types.MetadataRequest) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteMetadataPut, request)
}

// Transact makes all changes or none. An error caused by one operation carries its number.
func (c *Client) Transact(ctx context.Context, operations ...types.Operation) (types.TransactResponse, error) {
	operations = slices.Clone(operations)
	for i, o := range operations {
		operations[i].Binary = slices.Concat(o.Binary, o.Values.BinaryKeys())
	}
	return postWrite[types.TransactResponse](ctx, c, types.RouteSecretTransact,
		types.TransactRequest{Operations: operations})
}
