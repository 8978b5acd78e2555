package seal

import (
	"errors"
	"fmt"
	"strings"
)

// Errors of this package, to be tested with errors.Is.
var (
	ErrSealed         = errors.New("seal: this process is sealed")
	ErrOperatorSealed = errors.New(
		"seal: an operator sealed the cluster; run 'spikectl operator unseal' to unseal it")
	ErrDecrypt             = errors.New("seal: decryption failed: wrong key, wrong record or modified ciphertext")
	ErrTooLarge            = errors.New("seal: size limit exceeded for data to encrypt or decrypt")
	ErrNoKeyForPurpose     = errors.New("seal: the keyring has no key for this purpose (data, path, archive or cipher)")
	ErrAlreadyInitialized  = errors.New("seal: the cluster is initialized already")
	ErrNotInitialized      = errors.New("seal: the cluster is not initialized yet")
	ErrKeyChangeSuperseded = errors.New("seal: another initialization, rekey or rotation superseded this one")
	ErrShareSetPending     = errors.New(
		"seal: a share set is pending: run its initialization or rekey again, or cancel it")
	ErrRekeyRolledBack = errors.New(
		"seal: the rekey failed and was rolled back; nothing changed, and it can be run again")
	ErrInvalidShareSet = errors.New("seal: invalid share set (the Shamir shares of the root key)")
	ErrKeyringDecrypt  = errors.New("seal: the keyring cannot be decrypted with this root key")
	ErrRootKeyMismatch = errors.New("seal: the shares do not combine to the root key of this share set")
	ErrStaleSealState  = errors.New(
		"seal: the keys in memory belong to a different share set than the cluster state; unseal again")

	// Errors of Keepers.
	ErrNoShare       = errors.New("seal: the Keeper holds no share of the root key")
	ErrOtherShareSet = errors.New("seal: the Keeper holds another share set of this cluster")
	ErrOtherCluster  = errors.New("seal: the Keeper holds a share of another cluster, possibly the last copy: " +
		"leave it running. Restore that cluster, or give this one Keepers of its own (--keepers)")
	ErrStaleRequest = errors.New(
		"seal: the Keeper refuses an outdated request, because the cluster was rekeyed or restored since")
	ErrPeerNotAllowed = errors.New("seal: the Keeper does not know this peer as a member of its cluster. " +
		"A member that has the keys introduces new ones within seconds. " +
		"When none is left, start this peer with the id of a former member, which the Keeper's log names, or give " +
		"recovery shares")
	ErrThrottled = errors.New("seal: the Keeper is rate limiting this identity; retry in a moment")

	// Errors of shares that people enter.
	ErrWrongShare        = errors.New("seal: the share does not match the given share index")
	ErrDuplicateShare    = errors.New("seal: the share with this index was already submitted")
	ErrForeignShare      = errors.New("seal: this share belongs to another share set")
	ErrInvalidShareIndex = errors.New("seal: invalid share index")
)

// NotEnoughSharesError reports that too few good shares were found. Reports has the fault of each Keeper.
type NotEnoughSharesError struct {
	GoodShares, NeededShares int
	Reports                  []KeeperReport
}

func (e *NotEnoughSharesError) Error() string {
	return fmt.Sprintf("seal: %d of %d shares needed to unseal were found (%s); "+
		"bring Keepers that have their shares back, or give recovery shares: "+
		"'spikectl operator restore FILE --identity KEY'",
		e.GoodShares, e.NeededShares, DescribeKeeperFaults(e.Reports))
}

// SharePlacementError names the Keepers that did not take their share. Nothing was committed; the caller
// may run the same again.
type SharePlacementError struct{ Reports []KeeperReport }

func (e *SharePlacementError) Error() string {
	return fmt.Sprintf("seal: not every Keeper accepted its share (%s); nothing is committed: "+
		"fix those Keepers and run the command again", DescribeKeeperFaults(e.Reports))
}

// DescribeKeeperFaults lists the Keepers that are not good, grouped by fault.
func DescribeKeeperFaults(reports []KeeperReport) string {
	var faults []string
	names := map[string][]string{}
	for _, r := range reports {
		if r.Health == HealthGood {
			continue
		}
		fault := string(r.Health)
		if r.Detail != "" {
			fault += ": " + r.Detail
		}
		if names[fault] == nil {
			faults = append(faults, fault)
		}
		names[fault] = append(names[fault], r.Name)
	}
	if len(faults) == 0 {
		return "no Keeper is at fault"
	}
	for i, fault := range faults {
		verb := " is "
		if len(names[fault]) > 1 {
			verb = " are "
		}
		faults[i] = strings.Join(names[fault], ", ") + verb + fault
	}
	return strings.Join(faults, "; ")
}
