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
	LogLocation string      `json:"location"` // host and directory of the log
	IsLogOpen   bool        `json:"open"`     // whether its gateway runs, or has not stopped in order
	Anchor      ChainAnchor `json:"anchor"`
	UpdatedAt   time.Time   `json:"updated"`

	ArchivedAnchor         ChainAnchor `json:"archived"`              // last record in the archive
	LastArchivedRecordTime time.Time   `json:"archivedTime,omitzero"` // time of that record
	NextArchiveDueAt       time.Time   `json:"archiveDue,omitzero"`   // time by which the next records should be there

	RecordLosses []GatewayRecordLoss `json:"losses,omitempty"` // oldest first
}

// GatewayRecordLoss says that a log was found cut, altered or wiped. Records from First to Last may be affected.
type GatewayRecordLoss struct {
	FirstSeq      uint64    `json:"first"` // first record that was not in the archive then
	LastSeq       uint64    `json:"last"`  // last record of the log then
	AffectedSince time.Time `json:"from,omitzero"`
	DetectedAt    time.Time `json:"found"`
}

// HasUnarchivedRecords reports whether the archive lacks anchored records, besides the one that opens a file.
func (s GatewayState) HasUnarchivedRecords() bool {
	return s.Anchor.RecordCount > s.ArchivedAnchor.RecordCount+1
}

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
