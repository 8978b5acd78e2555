package audit

import (
	"encoding/json"
	"errors"
	"time"
)

// GatewayStateFolder, below the prefix of the S3 gateways, has a secret with the GatewayState of each log.
const GatewayStateFolder = "audit/"

// GatewayState is what the cluster knows about the log of an S3 gateway.
type GatewayState struct {
	Location string      `json:"location"` // host and directory of the log
	IsOpen   bool        `json:"open"`     // whether its gateway runs, or has not stopped in order
	Anchor   ChainAnchor `json:"anchor"`
	Updated  time.Time   `json:"updated"`

	Archived     ChainAnchor `json:"archived"`              // last record in the archive
	ArchivedTime time.Time   `json:"archivedTime,omitzero"` // time of that record
	ArchiveDue   time.Time   `json:"archiveDue,omitzero"`   // time by which the next records should be there

	Losses []GatewayLoss `json:"losses,omitempty"` // oldest first
}

// GatewayLoss says that a log was found cut, altered or wiped. Records from First to Last may be affected.
type GatewayLoss struct {
	First uint64    `json:"first"` // first record that was not in the archive then
	Last  uint64    `json:"last"`  // last record of the log then
	From  time.Time `json:"from,omitzero"`
	Found time.Time `json:"found"`
}

// HasUnarchivedRecords reports whether the archive lacks anchored records, besides the one that opens a file.
func (s GatewayState) HasUnarchivedRecords() bool { return s.Anchor.Count > s.Archived.Count+1 }

// SecretFields returns the state as its secret has it.
func (s GatewayState) SecretFields() (map[string]string, error) {
	text, err := json.Marshal(s)
	return map[string]string{"state": string(text)}, err
}

// ParseGatewayState is the inverse of SecretFields.
func ParseGatewayState(fields map[string]string) (s GatewayState, err error) {
	if json.Unmarshal([]byte(fields["state"]), &s) != nil {
		return GatewayState{}, errors.New("the field state does not describe an audit log; roll the secret back")
	}
	return s, nil
}
