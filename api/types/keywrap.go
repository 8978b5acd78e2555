package types

// Routes that wrap the keys of applications. Each takes a KeyWrapRequest, and returns a KeyWrapResponse.
const (
	RouteKeyWrap   = "/v1/cipher/wrap"
	RouteKeyUnwrap = "/v1/cipher/unwrap"
)

// KeyWrapRequest asks to wrap or to unwrap a key.
type KeyWrapRequest struct {
	Path string `json:"path"` // decides who may unwrap the key; no secret has to exist there
	Key  []byte `json:"key"`  // 1 to 4,096 bytes to wrap, or a wrapped key
}

// KeyWrapResponse has the wrapped or the unwrapped key.
type KeyWrapResponse struct {
	Key []byte `json:"key"`
}
