package client

import (
	"context"
	"errors"
	"fmt"

	"github.com/spike-ha/spike-ha/secret"
)

// Routes for the root key: its creation, its recovery from shares, and the seal.
const (
	RouteInit           = "/v1/sys/init"
	RouteSeal           = "/v1/sys/seal"
	RouteUnseal         = "/v1/sys/unseal"
	RouteRecover        = "/v1/sys/recover"
	RouteRecoverWritten = "/v1/sys/recover/written"
	RouteRestore        = "/v1/sys/restore"
)

// InitRequest gives a new cluster its root key. If Shares is 0, every Keeper gets a share. If
// Threshold is 0, it is more than half of the shares.
type InitRequest struct {
	Shares           int  `json:"shares"`
	Threshold        int  `json:"threshold"`
	AllowSingleShare bool `json:"allowSingleShare,omitempty"` // permits a threshold of 1 with more than one share
	NewCluster       bool `json:"newCluster,omitempty"`       // permits it although the archive holds another cluster
}

// Init gives a new cluster its root key. It retries until the cluster answers. A cluster that had
// its root key before the first attempt refuses it with CodeConflict.
func (c *Client) Init(ctx context.Context, q InitRequest) error {
	maybe, err := c.alter(ctx, RouteInit, q)
	var e *secret.Error
	if maybe && errors.As(err, &e) && e.Code == secret.CodeConflict && e.Reason == "" {
		return nil // initialised by an earlier attempt whose answer was lost
	}
	return err
}

// SealRequest names the peer to seal or unseal. If Peer is empty, it means the whole cluster.
type SealRequest struct {
	Peer  string `json:"peer,omitempty"`
	Force bool   `json:"force,omitempty"` // permits destroying the last copy of the keys
}

// Seal makes every peer drop its keys, or only the peer that is named. After it returns nil, no
// request is answered from keys any more. Peers that were cut off drop their keys once they are
// reconnected. Seal may be repeated.
//
// CodeConflict means that the cluster could not be opened again afterwards. Nothing was changed
// then.
func (c *Client) Seal(ctx context.Context, peer string) error {
	_, err := c.alter(ctx, RouteSeal, SealRequest{Peer: peer})
	return err
}

// ForceSeal is Seal, even if it destroys the last copy of the keys, and so all secrets.
func (c *Client) ForceSeal(ctx context.Context, peer string) error {
	_, err := c.alter(ctx, RouteSeal, SealRequest{Peer: peer, Force: true})
	return err
}

// Unseal allows the peers, or only the peer that is named, to have their keys again. They fetch
// them from the Keepers. Unseal may be repeated.
func (c *Client) Unseal(ctx context.Context, peer string) error {
	_, err := c.alter(ctx, RouteUnseal, SealRequest{Peer: peer})
	return err
}

// RecoverRequest asks for all shares of the root key, each encrypted to one of the recipients
// in turn. Recipients are public keys of age, native or hybrid. If one recipient would get
// enough shares for the root key, OneHolder must permit it.
type RecoverRequest struct {
	Recipients []string `json:"recipients,omitempty"`
	OneHolder  bool     `json:"oneHolder,omitempty"`
}

// RecoverAnswer holds the recovery files, in the order of their shares.
type RecoverAnswer struct {
	Files []RecoveryFile `json:"files"`
}

// RecoveryFile is the file of one share.
type RecoveryFile struct {
	Share   int    `json:"share,omitempty"` // number of the share, from 1
	Name    string `json:"name"`
	For     string `json:"for"`
	Content string `json:"content"`
}

// RecoveryWrittenRequest reports that the files of all shares of a set are on disk.
type RecoveryWrittenRequest struct {
	ShareSet string `json:"shareSet"` // id of the set, in hex
}

// Recover returns all shares of the root key, each encrypted to one of the recipients.
func (c *Client) Recover(ctx context.Context, r RecoverRequest) ([]RecoveryFile, error) {
	answer, err := read[RecoverAnswer](ctx, c, RouteRecover, r)
	return answer.Files, err
}

// RecoveryWritten reports to the cluster that the files of all shares of a set are on disk.
// shareSet is the set's id in hex. The files contain it. CodeConflict means that the set is no
// longer current, so its files are useless.
func (c *Client) RecoveryWritten(ctx context.Context, shareSet string) error {
	_, err := c.alter(ctx, RouteRecoverWritten, RecoveryWrittenRequest{shareSet})
	return err
}

// RestoreRequest submits one share. Cluster and Set are the ids (16 bytes) of its cluster and
// share set, if known.
type RestoreRequest struct {
	Index   int    `json:"index"`
	Share   []byte `json:"share"`
	Cluster []byte `json:"cluster,omitempty"`
	Set     []byte `json:"set,omitempty"`
}

// String omits the share, so that it never appears in logs.
func (r RestoreRequest) String() string { return fmt.Sprintf("share %d (withheld)", r.Index) }

// GoString omits the share, so that it never appears in logs.
func (r RestoreRequest) GoString() string { return r.String() }

// Wipe overwrites the share.
func (r RestoreRequest) Wipe() { clear(r.Share) }

// RestoreAnswer describes the progress of a restore from shares.
type RestoreAnswer struct {
	Collected int   `json:"collected"`
	Remaining int   `json:"remaining"`
	Given     []int `json:"given"` // numbers of the shares collected so far
	Restored  bool  `json:"restored"`
}

// Restore submits one share. CodeInvalid means that the share is refused; see the error's
// Reason. Shares submitted earlier still count. If an answer is lost, the share is submitted
// again, and may be refused as a duplicate.
func (c *Client) Restore(ctx context.Context, r RestoreRequest) (RestoreAnswer, error) {
	return read[RestoreAnswer](ctx, c, RouteRestore, r)
}
