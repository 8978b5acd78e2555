package authz

import (
	"encoding/hex"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
)

// Recorder writes decisions to the audit log. It is safe for concurrent use.
type Recorder struct {
	log     *audit.Log
	denials *denials.Denials
	key     []byte
}

// NewRecorder returns a recorder that hashes names with key.
func NewRecorder(log *audit.Log, key []byte) *Recorder {
	return &Recorder{log, denials.New(log, time.Now), key}
}

// Record records a decision, with a keyed hash in place of its path. Repeated refusals of one caller
// are counted. After an error the request must not be served.
func (r *Recorder) Record(d audit.Record, allowed, durable bool) error {
	if d.Path != "" {
		d.Path = "hmac:" + hex.EncodeToString(MAC(r.key, d.Path))
	}
	d.Phase = audit.PhaseDecision
	if !allowed {
		d.Decision = audit.Deny
		return r.denials.Record(d)
	}
	d.Decision = audit.Allow
	return r.log.Append(d, durable)
}

// Close records the counts of refusals. It does not close the log.
func (r *Recorder) Close() error { return r.denials.Close() }
