package store

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// transaction holds the operations of one request while they are carried out.
type transaction struct {
	store                      *Store
	fallBackToUndeletedVersion bool // see Request.FallBackToUndeletedVersion
	ops                        []Op
	// isClientTransaction is set if the caller gave a list of operations. Errors then carry the operation's
	// number, and the total size of the values is limited.
	isClientTransaction bool
	plaintexts          [][]byte // encoded values of the puts
	pathTokens          []fsm.LookupToken
	pathKeyIDs          [][]byte
	// The command that was built last, and the state on which it was decided.
	lastCommand *fsmpb.Command
	lastState   *readState
}

var operationKinds = map[OpKind]fsmpb.Operation_Kind{
	OpPut:      fsmpb.Operation_PUT,
	OpDelete:   fsmpb.Operation_DELETE,
	opUndelete: fsmpb.Operation_UNDELETE,
	OpDestroy:  fsmpb.Operation_DESTROY,
	OpPurge:    fsmpb.Operation_PURGE,
}

// run carries out the operations as one change.
func (t *transaction) run(ctx context.Context, r Request, name string) (TransactionResult, error) {
	defer t.wipe()
	t.fallBackToUndeletedVersion = r.FallBackToUndeletedVersion
	c := writeOp{
		auditOp:                 name,
		isTransaction:           t.isClientTransaction,
		requestFingerprintParts: t.encodeValues,
		validate:                t.validate,
	}
	c.buildCommand = func(p *readState, now *fsmpb.Current) (*fsmpb.Command, error) {
		return t.buildCommand(ctx, p, now)
	}
	for _, o := range t.ops {
		c.accessChecks = append(c.accessChecks, accessCheck{
			auditOp:    "secret." + string(o.Kind),
			objectName: o.Path,
			path:       pathForAuthorization(o.Path),
			permission: secret.Write,
		})
	}
	result, err := t.store.executeWrite(ctx, r, c)
	if err != nil {
		return TransactionResult{}, err
	}
	if len(result.Operations) != len(t.ops) {
		return TransactionResult{},
			unknownOutcomeError(fmt.Errorf("the state machine returned %d results for %d operations",
				len(result.Operations), len(t.ops)))
	}
	done := TransactionResult{RaftIndex: result.Index, Operations: make([]WriteResult, len(t.ops))}
	for i, o := range result.Operations {
		done.Operations[i] = WriteResult{secret.Version(o.Version), toVersions(o.Versions), result.Index}
	}
	return done, nil
}

// checkLimits checks the limits of the whole transaction before any operation is encoded.
func (t *transaction) checkLimits() error {
	switch n := len(t.ops); {
	case n == 0:
		return secret.Invalid("operations", "a transaction must have at least one operation")
	case n > MaxOperationsPerTransaction:
		return transactionTooLargeError(fmt.Sprintf("a transaction must have at most %d operations",
			MaxOperationsPerTransaction))
	}
	versions := 0
	for i, o := range t.ops {
		switch o.Kind {
		case OpPut, OpDelete, OpDestroy, OpPurge:
		default:
			return WithOpIndex(i+1, secret.Invalid("op", "an operation must be put, delete, destroy or purge"))
		}
		if versions += len(o.Versions); o.Kind == OpDelete && len(o.Versions) == 0 {
			versions++ // the newest one
		}
	}
	if versions > maxVersionsPerRequest {
		return transactionTooLargeError("a transaction deletes or destroys at most 1000 versions")
	}
	return nil
}

func transactionTooLargeError(message string) error {
	return &secret.Error{Code: secret.CodeTooLarge, Subject: "operations", Message: message}
}

// encodeValues encodes the values, and returns the fingerprint that binds the write id to this
// request.
func (t *transaction) encodeValues() (fingerprint [][]byte, err error) {
	t.plaintexts = make([][]byte, len(t.ops))
	size := 0
	for i, o := range t.ops {
		if o.Kind == OpPut {
			if t.plaintexts[i], err = o.Values.EncodePlaintext(); err != nil {
				return nil, markErrorFinal(t.wrapOpError(i, err))
			}
			if size += len(t.plaintexts[i]); t.isClientTransaction && size > MaxTransactionBytes {
				return nil, markErrorFinal(transactionTooLargeError(
					"the values of a transaction must not exceed 1 MiB in total"))
			}
		}
		var versions, expect []byte
		for _, v := range o.Versions {
			versions = binary.BigEndian.AppendUint64(versions, uint64(v))
		}
		if o.ExpectedVersion != nil {
			expect = binary.BigEndian.AppendUint64(nil, uint64(*o.ExpectedVersion))
		}
		fingerprint = append(fingerprint, []byte(o.Kind), []byte(o.Path), t.plaintexts[i], versions, expect)
	}
	return fingerprint, nil
}

func (t *transaction) wipe() {
	for _, plain := range t.plaintexts {
		clear(plain)
	}
}

// validate checks the operations. It is called after the caller is known to be allowed all of
// them.
func (t *transaction) validate() error {
	named := map[string]bool{}
	t.pathTokens, t.pathKeyIDs = make([]fsm.LookupToken, len(t.ops)), make([][]byte, len(t.ops))
	for i, o := range t.ops {
		err := validateWritablePath(o.Path)
		switch {
		case err != nil:
		case named[o.Path]:
			err = secret.Invalid("path", "a path may appear only once in a transaction")
		case o.Kind != OpPut && o.Values != nil:
			err = secret.Invalid("values", "only a put operation may have values")
		case len(o.Versions) > maxVersionsPerRequest:
			err = secret.Invalid("versions", "at most 1000 versions can be specified")
		case o.Kind == OpDestroy && len(o.Versions) == 0:
			err = secret.Invalid("versions", "specify the versions to destroy")
		}
		if err == nil && len(o.Versions) > 0 && (o.Kind == OpPut || o.Kind == OpPurge) {
			err = secret.Invalid("versions", "only delete and destroy take versions")
		}
		if err == nil {
			t.pathTokens[i], t.pathKeyIDs[i], err = t.store.cfg.Crypter.LookupTokenFor(replica.KindSecretValue, o.Path)
		}
		if err != nil {
			return t.wrapOpError(i, err)
		}
		named[o.Path] = true
	}
	return nil
}

func (t *transaction) buildCommand(
	ctx context.Context, state *readState, conflictState *fsmpb.Current,
) (*fsmpb.Command, error) {
	tx := &fsmpb.Transaction{Operations: make([]*fsmpb.Operation, len(t.ops))}
	for i := range t.ops {
		at := secretWriteStateAt(state, t.pathTokens[i], t.pathKeyIDs[i])
		at.quotaID = state.quotaIDFor(t.ops[i].Path)
		if conflictState != nil && i < len(conflictState.Secrets) {
			c := conflictState.Secrets[i]
			at.revision, at.nextVersion, at.casRequired, at.deleteVersionAfterSeconds = c.Revision, c.NextVersion,
				c.CasRequired,
				c.DeleteAfter
		}
		operation, err := t.buildOperation(ctx, i, at)
		if err != nil {
			return nil, t.wrapOpError(i, err)
		}
		tx.Operations[i] = operation
	}
	t.lastCommand, t.lastState = &fsmpb.Command{Op: &fsmpb.Command_Transaction{Transaction: tx}}, state
	return t.lastCommand, nil
}

// buildOperation returns operation i, for the secret at.
func (t *transaction) buildOperation(ctx context.Context, i int, current secretWriteState) (*fsmpb.Operation, error) {
	o := t.ops[i]
	if err := current.checkExpectedVersion(o.ExpectedVersion); err != nil {
		return nil, err
	}
	operation := &fsmpb.Operation{
		Kind:             operationKinds[o.Kind],
		Token:            current.pathToken[:],
		ExpectedRevision: current.revision,
	}
	var err error
	if o.Kind != OpPut {
		if current.revision == 0 {
			return nil, secretNotFoundError()
		}
		operation.Versions = t.resolveVersions(o, current)
		if o.Kind == opUndelete {
			operation.Expires, err = t.store.expiryTime(ctx, current.deleteVersionAfterSeconds)
		}
		return operation, err
	}
	if current.casRequired && o.ExpectedVersion == nil {
		return nil, &secret.Error{
			Code:    secret.CodeInvalid,
			Subject: "expectedVersion",
			Reason:  secret.ReasonVersionRequired,
			Message: "this secret requires check-and-set: specify its current version with the write",
		}
	}
	operation.Version, operation.Quota = current.nextVersion, current.quotaID
	if operation.Expires, err = t.store.expiryTime(ctx, current.deleteVersionAfterSeconds); err != nil {
		return nil, err
	}
	if operation.Value, err = t.store.cfg.Crypter.Encrypt(replica.KindSecretValue, current.pathToken,
		current.nextVersion,
		t.plaintexts[i]); err != nil {
		return nil, err
	}
	if current.revision == 0 {
		operation.PathKeyId = current.pathKeyID
		operation.Name, err = t.store.cfg.Crypter.Encrypt(replica.KindSecretPath, current.pathToken, 0, []byte(o.Path))
	}
	return operation, err
}

// resolveVersions returns the versions that an operation names. The state machine has SPIKE's rules for those
// that it leaves open. Everywhere else they are the newest version.
func (t *transaction) resolveVersions(o Op, current secretWriteState) (numbers []uint64) {
	newest := current.nextVersion - 1
	for _, v := range o.Versions {
		if v == 0 && !t.fallBackToUndeletedVersion {
			v = secret.Version(newest)
		}
		numbers = append(numbers, uint64(v))
	}
	if len(numbers) == 0 && o.Kind != OpPurge && !t.fallBackToUndeletedVersion {
		numbers = []uint64{newest}
	}
	return numbers
}

// wrapOpError returns an error about operation i. It carries the number if the caller gave a list.
func (t *transaction) wrapOpError(i int, err error) error {
	if !t.isClientTransaction {
		return err
	}
	return WithOpIndex(i+1, err)
}

// WithOpIndex returns err with the number of its operation in a transaction; 0 means none.
func WithOpIndex(number int, err error) error {
	e, ok := err.(*secret.Error)
	if !ok || number == 0 {
		return err
	}
	numbered := *e
	numbered.FailedOperationNumber = number
	numbered.Subject = fmt.Sprintf("operation %d", number)
	if e.Subject != "" {
		numbered.Subject += ", " + e.Subject
	}
	return &numbered
}

// validateWritablePath checks the path of a secret that is to be changed.
func validateWritablePath(path string) error {
	parsed, err := secret.ParsePath(path)
	if err != nil {
		return err
	}
	if parsed.IsReserved() {
		return secret.Invalid("path", "paths below spike/system/ are reserved")
	}
	return nil
}

// secretWriteState is the state of a secret that a change is decided on. It comes from the view or from a
// rejection.
type secretWriteState struct {
	pathToken                 fsm.LookupToken
	pathKeyID                 []byte
	revision                  uint64 // 0: the secret does not exist
	nextVersion               uint64 // number of the next version
	casRequired               bool
	deleteVersionAfterSeconds uint64 // seconds from a put to the deletion of its version; 0: never
	quotaID                   uint64 // id of the quota that the secret counts to; 0: none
}

// secretWriteStateAt returns the state of a secret in p.
func secretWriteStateAt(p *readState, token fsm.LookupToken, keyID []byte) secretWriteState {
	t := secretWriteState{pathToken: token, pathKeyID: keyID, nextVersion: 1}
	if record, ok := p.view.Secret(token); ok {
		t.revision, t.nextVersion, t.casRequired, t.deleteVersionAfterSeconds = record.Revision,
			fsm.NextVersion(record),
			record.CasRequired, record.DeleteAfter
	}
	return t
}

// checkExpectedVersion returns an error if version is not nil and not the newest version.
func (t secretWriteState) checkExpectedVersion(version *secret.Version) error {
	newest := secret.Version(t.nextVersion - 1)
	if version == nil || *version == newest {
		return nil
	}
	e := secret.Errorf(secret.CodeConflict, "the secret's newest version is %d, not %d; read it again before writing",
		newest, *version)
	e.Current = newest
	return e
}

func toVersions(numbers []uint64) (versions []secret.Version) {
	for _, v := range numbers {
		versions = append(versions, secret.Version(v))
	}
	return versions
}
