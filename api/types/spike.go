package types

// Routes of the SPIKE protocol. The query parameter "action" selects the operation.
const (
	WireSecrets  = "/v1/store/secrets"
	WireMetadata = "/v1/store/secrets/metadata"
	WirePolicy   = "/v1/acl/policy"
	WireEncrypt  = "/v1/cipher/encrypt"
	WireDecrypt  = "/v1/cipher/decrypt"
	WireRecover  = "/v1/operator/recover"
	WireRestore  = "/v1/operator/restore"
	WireVerify   = "/v1/bootstrap/verify"
)
