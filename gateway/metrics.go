package gateway

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/s3api"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// statusRefreshInterval is the greatest age of what metrics and probes say about the catalog.
const statusRefreshInterval = 5 * time.Second

// metricsServer is the port for metrics and probes. A scrape reads only memory.
type metricsServer struct {
	gateway  *gateway
	s3Server *s3api.Server
	server   *metrics.Server                // nil without --metrics-listen
	status   atomic.Pointer[objects.Status] // nil while the catalog does not answer
}

func (g *gateway) listenForMetrics(s3 *s3api.Server) (m *metricsServer, err error) {
	m = &metricsServer{gateway: g, s3Server: s3}
	if g.MetricsListen == "" {
		return m, nil
	}
	m.server, err = metrics.Listen(g.MetricsListen, metrics.Config{
		CheckLiveness:  func() error { return nil },
		CheckReadiness: m.checkReady,
		Collect:        m.collect,
		Logger:         g.log,
	})
	if err == nil {
		go m.server.Serve()
	}
	return m, err
}

func (m *metricsServer) address() string {
	if m.server == nil {
		return ""
	}
	return m.server.Address()
}

func (m *metricsServer) close() {
	if m.server != nil {
		m.server.Close()
	}
}

func (m *metricsServer) runStatusRefresh(ctx context.Context) {
	defer m.status.Store(nil)
	for more := m.server != nil; more; more = wait.Sleep(ctx, statusRefreshInterval) {
		if s, err := m.gateway.status(ctx); err == nil {
			m.status.Store(&s)
		} else {
			m.status.Store(nil)
		}
	}
}

func (m *metricsServer) checkReady() error {
	if m.status.Load() == nil {
		return errors.New("the catalog is unavailable")
	}
	return m.gateway.secretCache.CheckFresh()
}

func (m *metricsServer) collect(sink metrics.Sink) {
	m.s3Server.CollectMetrics(sink)
	sink.BoolGauge("spike_gateway_ready", "Whether the gateway has its catalog and its secrets.", m.checkReady() == nil)
	sink.Gauge("spike_gateway_backup_lag_seconds", "Age of the oldest change that the catalog's backup lacks.",
		m.gateway.catalogBackup.Lag().Seconds())
	s := m.status.Load()
	if s == nil {
		return
	}
	sink.Gauge("spike_gateway_alarms", "Number of active alarms, as shown by spikectl object store status.",
		float64(len(s.Alarms)))
	sink.Gauge("spike_gateway_blobs_due", "Blobs that wait for a repair or a move.", float64(s.PendingRepairs))
	for _, store := range s.Backends {
		sink.BoolGauge("spike_gateway_store_good", "Whether the health of a store is good.",
			store.Health == "good", "store", store.Name)
		sink.Gauge("spike_gateway_store_bytes", "Bytes of the copies in a store.",
			float64(store.Bytes), "store", store.Name)
	}
}
