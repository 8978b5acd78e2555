package types

// Routes of the SPIKE protocol. The query parameter "action" selects the operation.
const (
	SpikeRouteSecrets  = "/v1/store/secrets"
	SpikeRouteMetadata = "/v1/store/secrets/metadata"
	SpikeRoutePolicy   = "/v1/acl/policy"
	SpikeRouteEncrypt  = "/v1/cipher/encrypt"
	SpikeRouteDecrypt  = "/v1/cipher/decrypt"
	SpikeRouteRecover  = "/v1/operator/recover"
	SpikeRouteRestore  = "/v1/operator/restore"
	SpikeRouteVerify   = "/v1/bootstrap/verify"
)
