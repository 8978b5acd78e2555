package api

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/metrics"
)

// metricLabelByStatus has the values of the label "code". Other statuses count as "other", because a client can choose
// the status of a health check. So do requests without a whole response.
var metricLabelByStatus = func() map[int]string {
	labels := map[int]string{}
	for _, status := range []int{
		200, 204, 400, 401, 403, 404, 405, 409, 410, 412, 413, 424, 428, 429, 473, 474, 500, 501, 503, 504, 507, 530,
	} {
		labels[status] = strconv.Itoa(status)
	}
	return labels
}()

// requestMetrics counts responses and their durations. It is safe for concurrent use.
type requestMetrics struct {
	requests  *prometheus.CounterVec
	durations *prometheus.HistogramVec
}

func newRequestMetrics() *requestMetrics {
	return &requestMetrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "spike_api_requests_total",
			Help: "API requests, by route group and HTTP status.",
		}, []string{"route", "code"}),
		durations: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "spike_api_request_seconds",
			Help:    "Time from an API request to the end of its response, including the wait of a watch.",
			Buckets: metrics.LatencyBuckets,
		}, []string{"route"}),
	}
}

// addRoute exports the histogram of a route before its first request.
func (m *requestMetrics) addRoute(route string) { m.durations.WithLabelValues(route) }

func (m *requestMetrics) observe(route string, status int, duration time.Duration) {
	code, ok := metricLabelByStatus[status]
	if !ok {
		code = "other"
	}
	m.requests.WithLabelValues(route, code).Inc()
	m.durations.WithLabelValues(route).Observe(duration.Seconds())
}

// CollectMetrics sends the metrics of the server. No label has a path or an identity.
func (s *Server) CollectMetrics(sink metrics.Sink) {
	s.metrics.requests.Collect(sink)
	s.metrics.durations.Collect(sink)
	sink.Gauge("spike_api_waiting_bytes", "Memory of API requests that wait for their client, and of request bodies.",
		float64(s.memoryBudget.totalReserved()))
	sink.Counter("spike_api_too_slow_total",
		"API requests of slow clients that were canceled to free memory for others.",
		s.memoryBudget.evictionCount.Load())
	for class, a := range s.limiterByClass {
		running, waiting := a.requestCounts()
		name := admissionClasses[class].name
		sink.Gauge("spike_api_requests_running", "API requests in flight, by admission class.",
			float64(running), "lane", name)
		sink.Gauge("spike_api_requests_waiting", "API requests that wait for a slot, by admission class.",
			float64(waiting), "lane", name)
		sink.Counter("spike_api_requests_refused_total", "API requests that were rejected for lack of a slot.",
			a.rejectedCount.Load(), "lane", name)
	}
	for _, port := range s.allPorts() {
		var connections connlimit.Stats
		if listener := port.listener.Load(); listener != nil {
			connections = listener.Stats()
		}
		sink.ConnStats(port.portName, connections)
	}
}
