package types

import "fmt"

// Routes for the root key: its creation, its recovery from shares, and the seal.
const (
	RouteInit                  = "/v1/sys/init"
	RouteSeal                  = "/v1/sys/seal"
	RouteUnseal                = "/v1/sys/unseal"
	RouteExportRecoveryShares  = "/v1/sys/recover"
	RouteRecoverySharesWritten = "/v1/sys/recover/written"
	RouteSubmitRecoveryShare   = "/v1/sys/restore"
)

// InitRequest gives a new cluster its root key. If Shares is 0, every Keeper gets a share. If
// Threshold is 0, it is more than half of the shares.
type InitRequest struct {
	Shares    int `json:"shares"`
	Threshold int `json:"threshold"`
	// permits a threshold of 1 with more than one share
	AllowSingleShare bool `json:"allowSingleShare,omitempty"`
	// permits it although the archive holds another cluster
	AllowArchiveOfOtherCluster bool `json:"newCluster,omitempty"`
}

// SealRequest names the peer to seal or unseal. If Peer is empty, it means the whole cluster.
type SealRequest struct {
	Peer  string `json:"peer,omitempty"`
	Force bool   `json:"force,omitempty"` // permits destroying the last copy of the keys
}

// RecoverRequest asks for all shares of the root key, each encrypted to one of the recipients
// in turn. Recipients are public keys of age, native or hybrid. If one recipient would get
// enough shares for the root key, AllowSingleHolder must permit it.
type RecoverRequest struct {
	Recipients        []string `json:"recipients,omitempty"`
	AllowSingleHolder bool     `json:"oneHolder,omitempty"`
}

// RecoverResponse holds the recovery files, in the order of their shares.
type RecoverResponse struct {
	Files []RecoveryFile `json:"files"`
}

// RecoveryFile is the file of one share.
type RecoveryFile struct {
	Share     int    `json:"share,omitempty"` // number of the share, from 1
	Name      string `json:"name"`
	Recipient string `json:"for"`
	Content   string `json:"content"`
}

// RecoveryWrittenRequest reports that the files of all shares of a set are on disk.
type RecoveryWrittenRequest struct {
	ShareSet string `json:"shareSet"` // id of the set, in hex
}

// SubmitShareRequest submits one share. Cluster and Set are the ids (16 bytes) of its cluster and
// share set, if known.
type SubmitShareRequest struct {
	Index   int    `json:"index"`
	Share   []byte `json:"share"`
	Cluster []byte `json:"cluster,omitempty"`
	Set     []byte `json:"set,omitempty"`
}

// String omits the share, so that it never appears in logs.
func (r SubmitShareRequest) String() string { return fmt.Sprintf("share %d (withheld)", r.Index) }

// GoString omits the share, so that it never appears in logs.
func (r SubmitShareRequest) GoString() string { return r.String() }

// Wipe overwrites the share.
func (r SubmitShareRequest) Wipe() { clear(r.Share) }

// SubmitShareResponse describes the progress of a restore from shares.
type SubmitShareResponse struct {
	Collected int   `json:"collected"`
	Remaining int   `json:"remaining"`
	Submitted []int `json:"given"` // numbers of the shares collected so far
	Restored  bool  `json:"restored"`
}
