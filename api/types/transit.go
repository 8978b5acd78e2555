package types

import "time"

// Routes for named keys, which encrypt data that the cluster does not store.
const (
	RouteTransitEncrypt      = "/v1/transit/encrypt"
	RouteTransitDecrypt      = "/v1/transit/decrypt"
	RouteTransitRewrap       = "/v1/transit/rewrap"
	RouteTransitDataKey      = "/v1/transit/datakey"
	RouteTransitKeyCreate    = "/v1/transit/keys/create"
	RouteTransitKeyRotate    = "/v1/transit/keys/rotate"
	RouteTransitKeyConfigure = "/v1/transit/keys/configure"
	RouteTransitKeyDelete    = "/v1/transit/keys/delete"
	RouteTransitKeyGet       = "/v1/transit/keys/get"
	RouteTransitKeyList      = "/v1/transit/keys/list"
)

// TransitKey describes a named key.
type TransitKey struct {
	Name string `json:"name"`
	// VersionTimes has the time at which each version was made, from version 1. The last version encrypts.
	VersionTimes []time.Time `json:"versionTimes"`
	// MinDecryptionVersion is the oldest version whose ciphertexts are accepted.
	MinDecryptionVersion int `json:"minDecryptionVersion"`
}

// TransitKeysResponse holds named keys, sorted by name.
type TransitKeysResponse struct {
	Keys []TransitKey `json:"keys"`
}

// TransitKeyConfigureRequest changes the settings of a named key.
type TransitKeyConfigureRequest struct {
	Name                 string `json:"name"`
	MinDecryptionVersion int    `json:"minDecryptionVersion"`
}

// TransitRequest is one use of a named key. A field that the operation does not take is an error.
type TransitRequest struct {
	Key        string `json:"key"`
	Plaintext  []byte `json:"plaintext,omitempty"`  // to encrypt
	Ciphertext string `json:"ciphertext,omitempty"` // to decrypt or rewrap
	// Context and AssociatedData are not secret. Decryption needs the same ones as encryption.
	Context        []byte `json:"context,omitempty"`
	AssociatedData []byte `json:"associatedData,omitempty"`
	Bits           int    `json:"bits,omitempty"` // size of a data key: 128, 256 (the default) or 512
}

// TransitResponse is the result of a TransitRequest. A data key comes as plaintext and as ciphertext.
type TransitResponse struct {
	Plaintext  []byte `json:"plaintext,omitempty"`
	Ciphertext string `json:"ciphertext,omitempty"` // "vault:vVERSION:BASE64"
	KeyVersion int    `json:"keyVersion"`
}
