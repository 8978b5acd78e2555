package authz

import (
	"encoding/hex"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/denials"
)

// Auditor writes decisions to the audit log. It is safe for concurrent use.
type Auditor struct {
	log     *audit.Log
	denials *denials.Recorder
	hashKey []byte
}

// NewAuditor returns a recorder that hashes names with key.
func NewAuditor(log *audit.Log, key []byte) *Auditor {
	return &Auditor{log, denials.New(log, time.Now), key}
}

// Record records a decision, with a keyed hash in place of its path. Repeated refusals of one caller
// are counted. After an error the request must not be served.
func (r *Auditor) Record(d audit.Record, allowed, durable bool) error {
	if d.Path != "" {
		d.Path = "hmac:" + hex.EncodeToString(MAC(r.hashKey, d.Path))
	}
	d.Phase = audit.PhaseDecision
	if !allowed {
		d.Decision = audit.DecisionDeny
		return r.denials.Record(d)
	}
	d.Decision = audit.DecisionAllow
	return r.log.Append(d, durable)
}

// Close records the counts of refusals. It does not close the log.
func (r *Auditor) Close() error { return r.denials.Close() }
