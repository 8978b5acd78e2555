package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// TransitEncrypt encrypts Plaintext under the newest version of a named key. Like every use of a key, it needs the
// right execute on spike/system/transit/NAME.
func (c *Client) TransitEncrypt(ctx context.Context, request types.TransitRequest) (types.TransitResponse, error) {
	return postRead[types.TransitResponse](ctx, c, types.RouteTransitEncrypt, request)
}

// TransitDecrypt decrypts Ciphertext. Error: secret.CodeDecryptFailed.
func (c *Client) TransitDecrypt(ctx context.Context, request types.TransitRequest) (types.TransitResponse, error) {
	return postRead[types.TransitResponse](ctx, c, types.RouteTransitDecrypt, request)
}

// TransitRewrap encrypts the content of Ciphertext under the newest version, and does not return the plaintext.
func (c *Client) TransitRewrap(ctx context.Context, request types.TransitRequest) (types.TransitResponse, error) {
	return postRead[types.TransitResponse](ctx, c, types.RouteTransitRewrap, request)
}

// TransitDataKey returns a new random key, as plaintext and as ciphertext.
func (c *Client) TransitDataKey(ctx context.Context, request types.TransitRequest) (types.TransitResponse, error) {
	return postRead[types.TransitResponse](ctx, c, types.RouteTransitDataKey, request)
}

// CreateTransitKey creates a named key, unless it exists. Like every change of a key, it needs the right write on
// spike/system/transit/NAME.
func (c *Client) CreateTransitKey(ctx context.Context, name string) (types.TransitKey, error) {
	return postWrite[types.TransitKey](ctx, c, types.RouteTransitKeyCreate, types.NameRequest{Name: name})
}

// RotateTransitKey adds a version to a named key.
func (c *Client) RotateTransitKey(ctx context.Context, name string) (types.TransitKey, error) {
	return postWrite[types.TransitKey](ctx, c, types.RouteTransitKeyRotate, types.NameRequest{Name: name})
}

// ConfigureTransitKey changes the settings of a named key.
func (c *Client) ConfigureTransitKey(
	ctx context.Context, request types.TransitKeyConfigureRequest,
) (types.TransitKey, error) {
	return postWrite[types.TransitKey](ctx, c, types.RouteTransitKeyConfigure, request)
}

// DeleteTransitKey removes a named key. That destroys nothing: a new key of the same name decrypts its ciphertexts.
func (c *Client) DeleteTransitKey(ctx context.Context, name string) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteTransitKeyDelete, types.NameRequest{Name: name})
}

// GetTransitKey describes a named key. The caller needs the right read on spike/system/transit/NAME.
func (c *Client) GetTransitKey(ctx context.Context, name string) (types.TransitKey, error) {
	return postRead[types.TransitKey](ctx, c, types.RouteTransitKeyGet, types.NameRequest{Name: name})
}

// ListTransitKeys returns the named keys on which the caller has the right list.
func (c *Client) ListTransitKeys(ctx context.Context) ([]types.TransitKey, error) {
	response, err := postRead[types.TransitKeysResponse](ctx, c, types.RouteTransitKeyList, struct{}{})
	return response.Keys, err
}
