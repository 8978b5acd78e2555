package types

// AdminRoutePrefix is the prefix of the routes that even a drained peer answers.
const AdminRoutePrefix = "/v1/sys/"

// Headers of native and SPIKE routes.
const (
	// HeaderRequestID is the header for the request id, which the audit records contain too.
	HeaderRequestID = "Spike-Request-Id"
	// HeaderIndex is the header for a Raft index. In responses, it is the index that the peer had
	// published. In requests with HeaderIdempotencyKey, it is an index that the client received
	// before its first attempt.
	HeaderIndex = "Spike-Index"
	// HeaderWriteID is the header that makes retries of a change safe. It has 32 hexadecimal
	// digits, a dot and an index. The digits stay the same for all attempts. The index is from an
	// answer before the first attempt. It may be 0 in a first attempt. WriteIDRetrySuffix follows if an
	// earlier attempt had no response.
	HeaderWriteID = "Spike-Write-Id"
	// WriteIDRetrySuffix marks an attempt after an earlier one that had no response. If the peer refuses
	// it, either no attempt ever takes effect (Failure.Settled), or the response is "outcome
	// unknown".
	WriteIDRetrySuffix = ".retry"
	// HeaderIdempotencyKey is an alternative to HeaderWriteID. It holds the client's own name for
	// one change: 1 to 128 printable ASCII characters.
	HeaderIdempotencyKey = "Idempotency-Key"
	// HeaderTimeout is the header for the time limit of a request, in milliseconds. It can only
	// shorten the peer's own limit. A client that waits slightly longer receives the outcome.
	HeaderTimeout = "Spike-Timeout"
)

// Headers for consistency, on native and SPIKE routes.
const (
	// HeaderIndexToken is the header for index tokens. Every response of an unsealed peer has the token of
	// its state. A read of level ConsistencyIndex sends the token that its response must cover. Tokens are
	// opaque and valid for one cluster only.
	HeaderIndexToken = "Spike-Index-Token"
	// HeaderConsistency selects the level of a read: Linearizable (the default) or ConsistencyIndex.
	HeaderConsistency = "Spike-Consistency"

	ConsistencyLinearizable = "linearizable"
	ConsistencyIndex        = "index"
)
