package fsm

import (
	"bytes"
	"encoding/binary"
	"math"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// Bounds on the size of a command, and so on the records that it can leave in the state. Restore
// checks the same bounds. They decide results, and so belong to the format level.
const (
	MaxVersionsPerSecret    = 1000                  // versions of one secret, and version numbers in one command
	MaxEncryptedNameBytes   = 4<<10 + 256           // bytes of an encrypted name
	MaxKeyIDBytes           = 64                    // bytes of a key or epoch id
	MaxCustomMetadataBytes  = 64 << 10              // bytes of the encrypted custom metadata of a secret
	MaxDeleteAfterSeconds   = 100 * 365 * 24 * 3600 // seconds from a put to the deletion of its version
	MaxEncryptedPolicyBytes = 64 << 10              // bytes of an encrypted policy
	MaxKeyringBytes         = 1 << 20               // bytes of an encrypted keyring
	MaxShares               = 255                   // in a share set
	MaxPeerNameBytes        = 255                   // bytes of the name of a peer, Keeper or file
	MaxAuditAnchors         = 1024                  // peers that have ever anchored
	MaxKeyEpochs            = 64                    // purposes in a keyring
	MaxSecretValueBytes     = 16 << 20              // bytes; upper bound of the setting
	MaxOpsPerTransaction    = 64                    // operations in one transaction
	// maxChangedVersionsPerCommand bounds the versions that one command changes: the versions that it names, and the
	// current version of each operation that names none.
	maxChangedVersionsPerCommand = MaxVersionsPerSecret + MaxOpsPerTransaction
	MaxRecordsPerReseal          = 1024    // values and policies in one Reseal
	MaxDedupEntries              = 1 << 22 // entries; upper bound of the setting
	maxDedupWindowBytes          = 1 << 30
	minDedupWindowBytes          = 64 << 10 // large enough for any single entry
	maxSmallCommandBytes         = 256 << 10
)

// commandPrescan is what scan finds out about a command before anything is allocated for it.
type commandPrescan struct {
	formatLevel   uint32
	invalidReason string // reason why the command is invalid; empty if decode may go on
}

// prescanCommand reads the top level of a command. It finds the level of any well-formed command, whatever
// else the command contains, because newer builds may add fields.
func prescanCommand(b []byte) commandPrescan {
	var s commandPrescan
	var seen uint64
	limit, ops, since := 0, 0, uint32(FirstFormatLevel) // since: level that introduced the operation
	for rest := b; len(rest) > 0; {
		num, typ, n := protowire.ConsumeTag(rest)
		if n < 0 {
			return commandPrescan{invalidReason: "not a command"}
		}
		rest = rest[n:]
		n = protowire.ConsumeFieldValue(num, typ, rest)
		if n < 0 {
			return commandPrescan{invalidReason: "not a command"}
		}
		if num == 1 && typ == protowire.VarintType {
			v, _ := protowire.ConsumeVarint(rest)
			s.formatLevel = max(s.formatLevel, uint32(min(v, math.MaxUint32)))
		}
		rest = rest[n:]
		want := protowire.BytesType
		switch {
		case num <= 2:
			want = protowire.VarintType
		case num <= 4:
		case formatLevelOfOperation(num) > 0:
			ops++
			since = max(since, formatLevelOfOperation(num))
			var op []byte
			if typ == protowire.BytesType {
				op, _ = protowire.ConsumeBytes(b[len(b)-len(rest)-n:])
			}
			bad := ""
			limit = maxSmallCommandBytes
			switch num {
			case 17:
				limit, bad = limit+MaxSecretValueBytes, prescanTransaction(op)
			case 21, 26, 31:
				limit += MaxKeyringBytes
			case 27:
				limit, bad = limit+MaxSecretValueBytes, prescanReseal(op)
			case 30:
				limit, bad = limit+MaxSecretValueBytes, prescanRestoreChunk(op)
			}
			if s.invalidReason == "" {
				s.invalidReason = bad
			}
		default:
			s.invalidReason = "unknown field"
			continue
		}
		if typ != want {
			s.invalidReason = "field of a wrong type"
		} else if seen&(1<<num) != 0 {
			s.invalidReason = "field given twice"
		}
		seen |= 1 << num
	}
	switch {
	case s.invalidReason != "":
	case s.formatLevel == 0:
		s.invalidReason = "no format level"
	case s.formatLevel < since:
		s.invalidReason = "unknown field"
	case ops != 1:
		s.invalidReason = "not one operation"
	case len(b) > limit:
		s.invalidReason = "command too long"
	}
	return s
}

// formatLevelOfOperation returns the level that introduced the operation with this field number, or 0.
func formatLevelOfOperation(num protowire.Number) uint32 {
	switch {
	case num >= 16 && num <= 38:
		return FirstFormatLevel
	}
	return 0
}

// prescanTransaction counts the operations and the versions that they name, before anything is
// allocated for them.
func prescanTransaction(b []byte) string {
	operations, versions := 0, 0 // versions in bytes
	for rest := b; len(rest) > 0; operations++ {
		num, typ, n := protowire.ConsumeField(rest)
		if n < 0 || num != 1 || typ != protowire.BytesType {
			return "not a transaction"
		}
		if operations == MaxOpsPerTransaction {
			return "too many operations"
		}
		_, _, tag := protowire.ConsumeTag(rest)
		operation, _ := protowire.ConsumeBytes(rest[tag:])
		for len(operation) > 0 {
			num, _, n := protowire.ConsumeField(operation)
			if n < 0 {
				return "not an operation"
			}
			if num == 4 {
				versions += n
			}
			operation = operation[n:]
		}
		rest = rest[n:]
	}
	switch {
	case operations == 0:
		return "no operations"
	// One tag per number, or one tag and length per list.
	case versions > MaxVersionsPerSecret*(1+binary.MaxVarintLen64)+MaxOpsPerTransaction*4:
		return "too many version numbers"
	}
	return ""
}

// prescanReseal counts the resealed records before anything is allocated for them.
func prescanReseal(b []byte) string {
	count := 0
	for rest := b; len(rest) > 0; count++ {
		num, typ, n := protowire.ConsumeField(rest)
		if n < 0 || num < 1 || num > 2 || typ != protowire.BytesType {
			return "not a reseal"
		}
		if count == MaxRecordsPerReseal {
			return "too much resealed at once"
		}
		rest = rest[n:]
	}
	if count == 0 {
		return "nothing to reseal"
	}
	return ""
}

// decodeCommand decodes a command and checks everything that does not depend on the state. The second
// return value is the reason why the command is invalid, or empty.
func decodeCommand(b []byte, s commandPrescan) (*fsmpb.Command, string) {
	if s.invalidReason != "" {
		return nil, s.invalidReason
	}
	c := new(fsmpb.Command)
	if err := proto.Unmarshal(b, c); err != nil {
		return nil, "not decodable"
	}
	if hasUnknownFields(c.WriteId) || hasUnknownFields(c.Basis) {
		return nil, "unknown field"
	}
	if w := c.WriteId; w != nil {
		if len(w.Id) != 16 {
			return nil, "write id is not 16 bytes"
		}
		if len(w.Request) > 32 {
			return nil, "request fingerprint over 32 bytes"
		}
	}
	if c.Basis != nil && len(c.Basis.DataEpoch) > MaxKeyIDBytes {
		return nil, "data epoch too long"
	}
	return c, validateCommandOp(c)
}

// hasUnknownFields reports whether a message has fields that no level has. Such messages are refused. If
// this build ignored the fields, a newer build could read another meaning into the same command.
func hasUnknownFields[M interface {
	comparable
	ProtoReflect() protoreflect.Message
}](m M) bool {
	var none M
	return m != none && len(m.ProtoReflect().GetUnknown()) > 0
}

// validateCommandOp returns the reason why the operation of c is invalid, or an empty string.
func validateCommandOp(c *fsmpb.Command) string {
	switch op := c.Op.(type) {
	case *fsmpb.Command_Transaction:
		return checkTransaction(op.Transaction)
	case *fsmpb.Command_PutPolicy:
		if n := len(op.PutPolicy.Body); n == 0 || n > MaxEncryptedPolicyBytes {
			return "policy body empty or too long"
		}
		return checkLookupToken(op.PutPolicy.Token, hasUnknownFields(op.PutPolicy))
	case *fsmpb.Command_PutQuota:
		q := op.PutQuota
		if hasUnknownFields(q) {
			return "unknown field"
		}
		return checkQuota(q.Token, q.Name, q.MaxBytes, q.MaxSecrets)
	case *fsmpb.Command_DeleteQuota:
		return checkLookupToken(op.DeleteQuota.Token, hasUnknownFields(op.DeleteQuota))
	case *fsmpb.Command_AssignQuota:
		return checkAssignQuota(op.AssignQuota)
	case *fsmpb.Command_DeletePolicy:
		return checkLookupToken(op.DeletePolicy.Token, hasUnknownFields(op.DeletePolicy))
	case *fsmpb.Command_Reseal:
		return checkReseal(op.Reseal)
	case *fsmpb.Command_RefuseWrite:
		if hasUnknownFields(op.RefuseWrite) || c.WriteId == nil {
			return "unknown field, or no write id"
		}
		return checkRefusal(op.RefuseWrite.Refusal)
	}
	return checkSealOp(c)
}

// checkSealOp continues validateCommandOp with the operations on share sets and the keyring.
func checkSealOp(c *fsmpb.Command) string {
	switch op := c.Op.(type) {
	case *fsmpb.Command_BeginShareSet:
		if hasUnknownFields(op.BeginShareSet) {
			return "unknown field"
		}
		if n := len(op.BeginShareSet.Supersedes); n != 0 && n != 16 {
			return "superseded share set id not 16 bytes"
		}
		return checkShareSet(op.BeginShareSet.Set)
	case *fsmpb.Command_CommitShareSet:
		return checkCommitShareSet(op.CommitShareSet)
	case *fsmpb.Command_AbandonShareSet:
		if hasUnknownFields(op.AbandonShareSet) {
			return "unknown field"
		}
		if !isValidID(op.AbandonShareSet.Id) {
			return "share set id not 16 bytes"
		}
		return ""
	case *fsmpb.Command_ReplaceKeyring:
		return checkReplaceKeyring(op.ReplaceKeyring)
	case *fsmpb.Command_SetSeal:
		if hasUnknownFields(op.SetSeal) {
			return "unknown field"
		}
		if n := len(op.SetSeal.Committed); n != 0 && n != 16 {
			return "share set id not 16 bytes"
		}
		return ""
	case *fsmpb.Command_RecordRecovery:
		if hasUnknownFields(op.RecordRecovery) {
			return "unknown field"
		}
		if !isValidID(op.RecordRecovery.Committed) {
			return "share set id not 16 bytes"
		}
		return ""
	}
	return checkClusterOp(c)
}

// checkClusterOp continues validateCommandOp with the remaining operations.
func checkClusterOp(c *fsmpb.Command) string {
	switch op := c.Op.(type) {
	case *fsmpb.Command_RaiseLevel:
		if hasUnknownFields(op.RaiseLevel) {
			return "unknown field"
		}
		if op.RaiseLevel.Level != c.Level {
			return "not the level that it raises to"
		}
		return ""
	case *fsmpb.Command_Found:
		if hasUnknownFields(op.Found) {
			return "unknown field"
		}
		if !isValidID(op.Found.ClusterId) || op.Found.Incarnation == 0 {
			return "cluster id not 16 bytes, or no incarnation"
		}
		_, bad := settingsWithDefaults(op.Found.Settings)
		return bad
	case *fsmpb.Command_PutSettings:
		if hasUnknownFields(op.PutSettings) {
			return "unknown field"
		}
		_, bad := settingsWithDefaults(op.PutSettings.Settings)
		return bad
	case *fsmpb.Command_RecordDrill:
		if hasUnknownFields(op.RecordDrill) {
			return "unknown field"
		}
		return checkRestoreDrill(op.RecordDrill.Drill)
	case *fsmpb.Command_BeginRestore:
		return checkBeginRestore(op.BeginRestore)
	case *fsmpb.Command_RestoreChunk:
		return checkRestoreChunk(op.RestoreChunk)
	case *fsmpb.Command_CommitRestore:
		return checkCommitRestore(op.CommitRestore)
	case *fsmpb.Command_AbandonRestore:
		if hasUnknownFields(op.AbandonRestore) {
			return "unknown field"
		}
		if !isValidID(op.AbandonRestore.Id) {
			return "id of a restore not 16 bytes"
		}
		return ""
	case *fsmpb.Command_AnchorAudit:
		a := op.AnchorAudit
		if hasUnknownFields(a) {
			return "unknown field"
		}
		return checkAuditAnchor(a.Peer, a.File, a.Head, a.Count, a.FirstCount)
	}
	return "no operation"
}

func checkTransaction(t *fsmpb.Transaction) string {
	if hasUnknownFields(t) {
		return "unknown field"
	}
	versions := 0
	for i, o := range t.Operations {
		if bad := validateTransactionOp(o); bad != "" {
			return bad
		}
		for _, other := range t.Operations[:i] {
			if bytes.Equal(o.Token, other.Token) {
				return "one secret twice in a transaction"
			}
		}
		versions += len(o.Versions)
	}
	if versions > MaxVersionsPerSecret {
		return "too many version numbers"
	}
	return ""
}

func validateTransactionOp(o *fsmpb.Operation) string {
	if bad := checkLookupToken(o.Token, hasUnknownFields(o)); bad != "" {
		return bad
	}
	if o.Kind != fsmpb.Operation_PUT && (len(o.Value) > 0 || o.Version != 0) {
		return "only a put may have a value"
	}
	if o.Expires < 0 || o.Expires > 0 && o.Kind != fsmpb.Operation_PUT && o.Kind != fsmpb.Operation_UNDELETE {
		return "an expiry must be positive and belong to a put or undelete"
	}
	if o.Kind != fsmpb.Operation_CONFIGURE &&
		(o.MaxVersions != 0 || o.CasRequired || o.DeleteAfter != 0 || len(o.Custom) > 0) {
		return "only a configure operation may have settings"
	}
	if o.Kind == fsmpb.Operation_PUT || o.Kind == fsmpb.Operation_CONFIGURE {
		return checkPutOrConfigure(o)
	}
	if len(o.PathKeyId)+len(o.Name) > 0 || o.Quota != 0 {
		return "only a put or configure may have a name or a quota"
	}
	switch o.Kind {
	case fsmpb.Operation_DELETE, fsmpb.Operation_UNDELETE:
	case fsmpb.Operation_DESTROY:
		if len(o.Versions) == 0 {
			return "no versions to destroy"
		}
	case fsmpb.Operation_PURGE:
		if len(o.Versions) > 0 {
			return "a purge of single versions"
		}
	default:
		return "no operation"
	}
	return ""
}

// checkPutOrConfigure checks an operation that can create a secret.
func checkPutOrConfigure(o *fsmpb.Operation) string {
	switch {
	case len(o.Versions) > 0:
		return "a put or configure of several versions"
	case len(o.PathKeyId) > MaxKeyIDBytes:
		return "path key id too long"
	case len(o.Name) > MaxEncryptedNameBytes:
		return "name too long"
	case o.Kind == fsmpb.Operation_CONFIGURE:
		return checkSecretSettings(o.MaxVersions, o.DeleteAfter, o.Custom)
	case len(o.Value) == 0:
		return "empty value"
	case o.Version == 0:
		return "no version number"
	}
	return ""
}

// checkSecretSettings checks the settings of one secret. Commands and restored records have the same
// limits.
func checkSecretSettings(maxVersions uint32, deleteAfter uint64, custom []byte) string {
	switch {
	case maxVersions > MaxVersionsPerSecret:
		return "too many versions to keep"
	case deleteAfter > MaxDeleteAfterSeconds:
		return "versions are deleted too late"
	case len(custom) > MaxCustomMetadataBytes:
		return "custom metadata too long"
	}
	return ""
}

func checkLookupToken(token []byte, hasUnknown bool) string {
	switch {
	case hasUnknown:
		return "unknown field"
	case len(token) != len(LookupToken{}):
		return "token is not 32 bytes"
	}
	return ""
}

func checkAuditAnchor(peer, file string, headHash []byte, count, first uint64) string {
	switch {
	case peer == "" || len(peer) > MaxPeerNameBytes:
		return "peer name empty or too long"
	case len(file) > MaxPeerNameBytes:
		return "file name too long"
	case len(headHash) != 32:
		return "audit head is not 32 bytes"
	case count == 0 || first > count:
		return "audit counts do not fit"
	}
	return ""
}

func checkShareSet(s *fsmpb.ShareSet) string {
	switch {
	case s == nil:
		return "no share set"
	case hasUnknownFields(s):
		return "unknown field"
	case !isValidID(s.Id):
		return "share set id not 16 bytes"
	case s.Shares == 0 || s.Shares > MaxShares || s.Threshold == 0 || s.Threshold > s.Shares:
		return "shares and threshold do not fit"
	case len(s.Fingerprints) != int(s.Shares) || len(s.Keepers) != int(s.Shares):
		return "not one fingerprint and keeper for each share"
	}
	for _, f := range s.Fingerprints {
		if len(f) != 32 {
			return "fingerprint is not 32 bytes"
		}
	}
	for _, k := range s.Keepers {
		if len(k) > MaxPeerNameBytes {
			return "keeper name too long"
		}
	}
	return ""
}

func checkCommitShareSet(c *fsmpb.CommitShareSet) string {
	switch {
	case hasUnknownFields(c):
		return "unknown field"
	case !isValidID(c.Id):
		return "share set id not 16 bytes"
	case len(c.Keyring) == 0 || len(c.Keyring) > MaxKeyringBytes:
		return "keyring empty or too long"
	}
	return checkKeyEpochs(c.Epochs)
}

func checkReplaceKeyring(r *fsmpb.ReplaceKeyring) string {
	switch {
	case hasUnknownFields(r):
		return "unknown field"
	case !isValidID(r.Committed):
		return "share set id not 16 bytes"
	case len(r.Replaces) != 32:
		return "hash of the keyring is not 32 bytes"
	case len(r.Keyring) == 0 || len(r.Keyring) > MaxKeyringBytes:
		return "keyring empty or too long"
	}
	return checkKeyEpochs(r.Epochs)
}

func checkReseal(r *fsmpb.Reseal) string {
	if hasUnknownFields(r) {
		return "unknown field"
	}
	for _, v := range r.Versions {
		switch {
		case hasUnknownFields(v):
			return "unknown field"
		case len(v.Token) != len(LookupToken{}):
			return "token is not 32 bytes"
		case v.Revision == 0:
			return "no revision"
		case v.Version == 0 && len(v.Value) > MaxCustomMetadataBytes:
			return "custom metadata too long"
		case len(v.Value) == 0 || len(v.Value) > MaxSecretValueBytes:
			return "value empty or too long"
		}
	}
	for _, p := range r.Policies {
		switch {
		case hasUnknownFields(p):
			return "unknown field"
		case len(p.Token) != len(LookupToken{}):
			return "token is not 32 bytes"
		case p.Revision == 0:
			return "no revision"
		case len(p.Body) == 0 || len(p.Body) > MaxEncryptedPolicyBytes:
			return "policy body empty or too long"
		}
	}
	return ""
}

func checkKeyEpochs(epochs []*fsmpb.Epoch) string {
	if len(epochs) > MaxKeyEpochs {
		return "too many epochs"
	}
	for i, e := range epochs {
		if hasUnknownFields(e) {
			return "unknown field"
		}
		if e.Purpose == "" || len(e.Purpose) > MaxKeyIDBytes || len(e.Id) == 0 || len(e.Id) > MaxKeyIDBytes {
			return "epoch purpose or id empty or too long"
		}
		for _, f := range epochs[:i] {
			if f.Purpose == e.Purpose {
				return "two epochs of one purpose"
			}
		}
	}
	return ""
}

// isValidID reports whether b is an identifier: 16 bytes, not all zero.
func isValidID(b []byte) bool { return len(b) == 16 && [16]byte(b) != [16]byte{} }

// settingsWithDefaults returns the settings with each zero number replaced by the default of the level. The
// second return value is the reason why the settings are invalid, or empty.
func settingsWithDefaults(s *fsmpb.Settings) (*fsmpb.Settings, string) {
	if hasUnknownFields(s) {
		return nil, "unknown field"
	}
	or := func(n, d uint64) uint64 {
		if n == 0 {
			return d
		}
		return n
	}
	r := &fsmpb.Settings{
		MaxVersions:      uint32(or(uint64(s.GetMaxVersions()), 10)),
		StateLimitBytes:  or(s.GetStateLimitBytes(), 1<<30),
		SecretLimitBytes: or(s.GetSecretLimitBytes(), 1<<20+256),
		WireRecovery:     s.GetWireRecovery(),
		IndexReads:       s.GetIndexReads(),
		WindowEntries:    or(s.GetWindowEntries(), 1<<18),
		WindowBytes:      or(s.GetWindowBytes(), 64<<20),
		Archive:          s.GetArchive(),
	}
	if bad := checkArchiveSchedule(r.Archive); bad != "" {
		return nil, bad
	}
	switch {
	case r.MaxVersions > MaxVersionsPerSecret:
		return nil, "too many versions to keep"
	case r.SecretLimitBytes > MaxSecretValueBytes:
		return nil, "limit of a secret too high"
	case r.WindowEntries > MaxDedupEntries || r.WindowBytes > maxDedupWindowBytes ||
		r.WindowBytes < minDedupWindowBytes:
		return nil, "write-id window too large or too small"
	case r.StateLimitBytes > math.MaxInt64:
		return nil, "limit of the state too high"
	}
	return r, ""
}
