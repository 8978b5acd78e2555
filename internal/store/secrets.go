package store

import (
	"context"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/secret"
)

// WriteResult is the result of a change of a secret or policy.
type WriteResult struct {
	Version         secret.Version   // version written by a put
	ChangedVersions []secret.Version // versions changed by delete, undelete and destroy
	RaftIndex       uint64           // Raft index of the change
}

// Limits of a transaction, over all of its operations.
const (
	MaxOperationsPerTransaction = fsm.MaxOpsPerTransaction
	MaxTransactionBytes         = 1 << 20 // total size of the encoded values
)

// OpKind is the kind of an operation in a transaction.
type OpKind string

// The kinds.
const (
	OpPut     OpKind = "put"
	OpDelete  OpKind = "delete"
	OpDestroy OpKind = "destroy"
	OpPurge   OpKind = "purge"

	opUndelete OpKind = "undelete" // only as a single operation: Transact refuses it
)

// maxVersionsPerRequest is the largest number of versions in one request.
const maxVersionsPerRequest = 1000

// Op is one operation of a transaction.
type Op struct {
	Kind OpKind
	Path string
	// Values are the new keys and values of a put.
	Values secret.Values
	// Versions are the versions for delete, undelete and destroy, as in DeleteVersions,
	// UndeleteVersions and DestroyVersions.
	Versions []secret.Version
	// ExpectedVersion, if not nil, is the required newest version, deleted or not (0: there is none yet).
	ExpectedVersion *secret.Version
}

// TransactionResult is the result of a transaction: one entry per operation, in order. All operations
// take effect at the same Raft index.
type TransactionResult struct {
	Operations []WriteResult
	RaftIndex  uint64
}

// PutSecret writes the next version of a secret. If expect is not nil and the newest version is not
// *expect (0: no version yet), it returns CodeConflict.
func (s *Store) PutSecret(
	ctx context.Context, r Request, path string, values secret.Values, expectedVersion *secret.Version,
) (WriteResult, error) {
	return s.writeSecret(ctx, r, Op{Kind: OpPut, Path: path, Values: values, ExpectedVersion: expectedVersion})
}

// DeleteVersions soft-deletes versions. An empty list or version 0 means the current version.
// Missing versions are ignored.
func (s *Store) DeleteVersions(
	ctx context.Context, r Request, path string, versions []secret.Version,
) (WriteResult, error) {
	return s.writeSecret(ctx, r, Op{Kind: OpDelete, Path: path, Versions: versions})
}

// UndeleteVersions makes deleted versions readable again. An empty list or version 0 means the current
// version. If the secret has DeleteAfter, they expire that long after this call.
func (s *Store) UndeleteVersions(
	ctx context.Context, r Request, path string, versions []secret.Version,
) (WriteResult, error) {
	return s.writeSecret(ctx, r, Op{Kind: opUndelete, Path: path, Versions: versions})
}

// DestroyVersions permanently removes the contents of versions. The list must not be empty.
func (s *Store) DestroyVersions(
	ctx context.Context, r Request, path string, versions []secret.Version,
) (WriteResult, error) {
	return s.writeSecret(ctx, r, Op{Kind: OpDestroy, Path: path, Versions: versions})
}

// PurgeSecret removes a secret with all its versions and metadata.
func (s *Store) PurgeSecret(ctx context.Context, r Request, path string) (WriteResult, error) {
	return s.writeSecret(ctx, r, Op{Kind: OpPurge, Path: path})
}

// Transact makes the changes of all operations, or none. Each operation must name a different
// secret, and the caller must be allowed all of them.
//
// If a secret changes in the meantime, all operations are decided again. An operation whose
// Expect is no longer the current version then fails with CodeConflict. Errors about one
// operation carry its number.
func (s *Store) Transact(ctx context.Context, r Request, ops []Op) (TransactionResult, error) {
	const name = "secret.transact"
	t := &transaction{store: s, ops: ops, isClientTransaction: true}
	if err := t.checkLimits(); err != nil {
		return TransactionResult{}, s.rejectBeforeAuthorization(r, name, "", markErrorFinal(err))
	}
	return t.run(ctx, r, name)
}

// writeSecret makes one change, as a transaction of one operation. Its errors do not mention
// an operation number.
func (s *Store) writeSecret(ctx context.Context, r Request, o Op) (WriteResult, error) {
	t := &transaction{store: s, ops: []Op{o}}
	done, err := t.run(ctx, r, "secret."+string(o.Kind))
	if err != nil {
		return WriteResult{}, err
	}
	return done.Operations[0], nil
}
