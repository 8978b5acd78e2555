package node

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
)

// PutDamaged creates a secret with a flipped bit in the ciphertext of its name or of its value.
func (n *Node) PutDamaged(ctx context.Context, path string, part replica.Kind) error {
	keys := replica.Keys{Seal: n.seal}
	token, keyID, tokenErr := keys.Token(replica.KindValue, path)
	name, nameErr := keys.Encrypt(replica.KindName, token, 0, []byte(path))
	value, valueErr := keys.Encrypt(replica.KindValue, token, 1, []byte("{}"))
	if err := errors.Join(tokenErr, nameErr, valueErr); err != nil {
		return err
	}
	damaged := value
	if part == replica.KindName {
		damaged = name
	}
	damaged[len(damaged)-1] ^= 1
	tx := &fsmpb.Transaction{Operations: []*fsmpb.Operation{
		{Kind: fsmpb.Operation_PUT, Token: token[:], PathKeyId: keyID, Name: name, Version: 1, Value: value}}}
	result, err := n.replica.ProposeCommand(ctx, &fsmpb.Command{
		Basis: replica.SealBasis(n.machine.View().Seal().Generation), Op: &fsmpb.Command_Transaction{Transaction: tx}})
	if err == nil && result.Code != fsmpb.Code_OK {
		err = errors.New(result.Reason)
	}
	return err
}
