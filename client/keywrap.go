package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// WrapKey encrypts a key of 1 to 4,096 bytes under the cluster's cipher key. The cluster does not store it. The
// caller needs the right write on path, where no secret has to exist.
func (c *Client) WrapKey(ctx context.Context, path string, key []byte) ([]byte, error) {
	response, err := postRead[types.KeyWrapResponse](ctx, c, types.RouteKeyWrap,
		types.KeyWrapRequest{Path: path, Key: key})
	return response.Key, err
}

// UnwrapKey reverses WrapKey, also after any number of rotations. The caller needs the right read on path. The
// error has secret.CodeDecryptFailed if the key was wrapped for another path, or by another cluster.
func (c *Client) UnwrapKey(ctx context.Context, path string, wrapped []byte) ([]byte, error) {
	response, err := postRead[types.KeyWrapResponse](ctx, c, types.RouteKeyUnwrap,
		types.KeyWrapRequest{Path: path, Key: wrapped})
	return response.Key, err
}
