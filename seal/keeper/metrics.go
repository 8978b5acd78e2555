package keeper

import (
	"time"

	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/seal"
)

// checkAlive never fails: a restart would lose the shares, and helps a Keeper in no state.
func checkAlive() error { return nil }

// metricsCollector exports the state of a Keeper to Prometheus.
type metricsCollector struct {
	server         *Server
	identitySource *identity.SVIDSource
	isProduction   bool // the development authority is an alarm
}

func (m metricsCollector) collect(s metrics.Sink) {
	const alarm = "1 while this alarm is on; the log says what to do."
	_, memory := seal.MemoryLockError()
	s.Gauge("spike_core_info", "Always 1; the release of this Keeper.", 1, "version", version.Release)
	s.Gauge("spike_keeper_shares", "Shares that this Keeper holds; two while a root key is replaced.",
		float64(len(m.server.HeldShares())))
	s.Gauge("spike_svid_expiry_timestamp_seconds", "When this Keeper's SVID expires.",
		float64(m.identitySource.Expiry().Unix()))
	s.BoolGauge("spike_alarm", alarm, m.identitySource.CheckSVIDValid(time.Now()) != nil, "kind", "identity-lost")
	s.BoolGauge("spike_alarm", alarm, m.isProduction &&
		m.identitySource.IsDevelopment(), "kind", "development-authority")
	s.BoolGauge("spike_alarm", alarm, memory != nil, "kind", "memory-not-locked")
	s.ConnStats("keeper", m.server.connStats())
}
