// Package objects has the types and the client of the S3 gateway's control port.
//
// That port speaks JSON over mutual TLS. Workloads get S3 credentials there, and operators manage the
// stores. The package lies in the main module, so that spikectl needs none of the gateway's libraries.
package objects

import "time"

// The routes. Each takes a POST with a JSON body. Those about stores are for operators.
const (
	RouteCredentials   = "/v1/object/credentials"   // {} → Credentials
	RouteStatus        = "/v1/object/status"        // {} → Status
	RouteBackendAdd    = "/v1/object/stores/add"    // AddRequest → Status
	RouteBackendDrain  = "/v1/object/stores/drain"  // DrainRequest → Status
	RouteBackendRemove = "/v1/object/stores/remove" // RemoveRequest → Status
	RouteBackendVerify = "/v1/object/stores/verify" // VerifyRequest → VerifyStepResult

	RouteBucketCreate = "/v1/object/buckets/create" // CreateBucketRequest → Bucket
	RouteBucketShow   = "/v1/object/buckets/show"   // BucketName → Bucket
	RouteBucketList   = "/v1/object/buckets/list"   // ListBucketsRequest → BucketPage
	RouteLocate       = "/v1/object/locate"         // LocateRequest → ObjectLocation
)

// Error is the body of each response whose status is not 200. Its message ends with the next step.
type Error struct {
	Code    string `json:"code"` // a code of package secret
	Message string `json:"message"`
}

// Credentials are temporary S3 credentials, in the format of the AWS SDKs' credential_process.
type Credentials struct {
	Version         int    // always 1
	AccessKeyID     string `json:"AccessKeyId"`
	SecretAccessKey string
	SessionToken    string
	Expiration      time.Time
}

// AddRequest adds a store after a probe. For a store that exists, it replaces the credentials and ends
// a drain.
type AddRequest struct {
	Name     string `json:"name"`
	Endpoint string `json:"endpoint"` // https://host or https://host:port
	// Bucket is an existing bucket. If it is empty, the gateway creates one with a hashed name.
	Bucket         string `json:"bucket,omitempty"`
	AccessKey      string `json:"access"`
	SecretKey      string `json:"secret"`
	SigningRegion  string `json:"signing_region,omitempty"` // us-east-1 if empty
	CACertificates string `json:"authorities,omitempty"`    // certificates in PEM; the system's if empty
	Provider       string `json:"provider"`
	Region         string `json:"region"`
	Country        string `json:"country"`
}

// DrainRequest moves all copies away from a store. The store need not answer.
type DrainRequest struct {
	Name   string `json:"name"`
	Cancel bool   `json:"cancel,omitempty"` // ends a drain, so that the store takes copies again
}

// RemoveRequest removes a drained store.
type RemoveRequest struct {
	Name string `json:"name"`
	// Force also removes a store that still has copies. Their objects are below their class until
	// they are repaired.
	Force bool `json:"force,omitempty"`
}

// Status describes the stores and the repairs.
type Status struct {
	Backends       []Backend `json:"stores"` // sorted by name
	PendingRepairs int64     `json:"due"`    // blobs that wait for a repair or a move
	// Times at which the last passes over all blobs ended: one compares them with the stores' lists, one hashes them.
	LastListComparison time.Time `json:"compared,omitzero"`
	LastHashPass       time.Time `json:"hashed,omitzero"`
	IsBackupCurrent    bool      `json:"backupCurrent"`          // whether the catalog's backup has every change so far
	LastBackupDrill    time.Time `json:"backupDrilled,omitzero"` // time of its last drill, or of its beginning
	IsRehearsal        bool      `json:"rehearsal,omitempty"`    // whether the gateway only rehearses a restore
	// Alarms say what needs an operator, and what to do.
	Alarms []string `json:"alarms,omitempty"`
}

// Backend describes one store. Provider, Region and Country are what the operator declared.
type Backend struct {
	Name         string   `json:"name"`
	Provider     string   `json:"provider"`
	Region       string   `json:"region"`
	Country      string   `json:"country"`
	Bucket       string   `json:"bucket"`
	State        string   `json:"state"`  // probing, active, draining or drained
	Health       string   `json:"health"` // good, slow, down, lying, forbidden, full or skewed
	Capabilities []string `json:"capabilities,omitempty"`
	Blobs        int64    `json:"blobs"` // copies that the store holds
	Bytes        int64    `json:"bytes"`
}

// VerifyRequest asks for one step of a verification of all copies. Each step marks damaged blobs for repair.
type VerifyRequest struct {
	HashCopies bool   `json:"deep,omitempty"`   // also read and hash every copy
	Cursor     string `json:"cursor,omitempty"` // that of the previous step; empty for the first
}

// VerifyStepResult is the result of one step. The results of all steps add up.
type VerifyStepResult struct {
	ComparedBlobs int64 `json:"compared"` // blobs that were compared with the stores' lists
	HashedBlobs   int64 `json:"hashed"`   // blobs whose copies were read
	// Numbers of copies by store: those that are missing or altered, and those that the catalog does not know.
	DamagedCopiesByBackend map[string]int64 `json:"damaged,omitempty"`
	Unknown                map[string]int64 `json:"unknown,omitempty"`
	UnreachableBackends    []string         `json:"unreachable,omitempty"` // stores that could not be checked
	Lost                   []LostObject     `json:"lost,omitempty"`
	Cursor                 string           `json:"cursor,omitempty"` // empty after the last step
}

// LostObject is a version of which some bytes are in no store any more.
type LostObject struct {
	Tenant  string `json:"tenant"`
	Bucket  string `json:"bucket"`
	Key     string `json:"key"`
	Version string `json:"version"`
	Size    int64  `json:"size"`
}
