package types

// Routes that encrypt and decrypt streams. They take and return bytes of any length.
const (
	RouteCipherEncrypt = "/v1/cipher/stream/encrypt" // takes and returns bytes of any length
	RouteCipherDecrypt = "/v1/cipher/stream/decrypt"
)
