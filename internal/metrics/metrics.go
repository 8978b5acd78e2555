// Package metrics serves the metrics and probes of a process in plain HTTP.
//
// It assumes that any client can reach its port. So it limits their connections, reads metrics from
// memory, and gives only a few words in answer to a probe. Its user sees to it that no label or word
// reveals a path, an identity or a policy.
//
// The probes are for orchestrators:
//
//   - /livez fails only if a restart of this process helps.
//   - /readyz fails while clients should use another process.
package metrics

import (
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// connLimits limits the connections. Clients have no identity, so each may have all slots. A new
// connection ends the least recently active one of the address with the most.
var connLimits = connlimit.Limits{MaxConns: 256, MaxConnsPerIdentity: 256}

// Config says what a Server shows.
type Config struct {
	CheckLiveness, CheckReadiness func() error // the text of an error is the answer
	Collect                       func(Sink)   // sends the metrics of one scrape
	Logger                        *slog.Logger
}

// Server is the port of metrics and probes.
type Server struct {
	http     *http.Server
	listener *connlimit.Listener
}

// Listen opens the port. The caller then calls Serve.
func Listen(address string, cfg Config) (*Server, error) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return nil, fmt.Errorf("failed to listen on the metrics address: %w", err)
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), collector(cfg.Collect))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: 4}))
	mux.HandleFunc("GET /livez", probeHandler(cfg.CheckLiveness))
	mux.HandleFunc("GET /readyz", probeHandler(cfg.CheckReadiness))
	s := &Server{listener: connlimit.New(listener, connlimit.Config{ConnLimits: connLimits, Logger: cfg.Logger})}
	s.http = &http.Server{
		Handler:           mux,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       5 * time.Second,
		WriteTimeout:      10 * time.Second,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    8 << 10,
		ConnState:         s.listener.ConnState,
	}
	return s, nil
}

// Serve answers until Close.
func (s *Server) Serve() { _ = s.http.Serve(s.listener) }

// Address returns the address of the port.
func (s *Server) Address() string { return s.listener.Addr().String() }

// ConnStats returns the state of the port's connections.
func (s *Server) ConnStats() connlimit.Stats { return s.listener.Stats() }

// Close ends Serve and all connections.
func (s *Server) Close() error { return s.http.Close() }

// probeHandler returns the handler of a probe.
func probeHandler(check func() error) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		if err := check(); err != nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			fmt.Fprintln(w, err)
			return
		}
		fmt.Fprintln(w, "ok")
	}
}

// collector is the function that sends all metrics.
type collector func(Sink)

// Describe describes no metric, because the set of metrics may change.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c collector) Collect(out chan<- prometheus.Metric) { c(Sink(out)) }

// Sink takes the metrics of one scrape. Labels are names and values in turn. They have few, fixed
// values.
type Sink chan<- prometheus.Metric

// Gauge sends a value that goes up and down.
func (s Sink) Gauge(name, help string, value float64, labels ...string) {
	s.send(prometheus.GaugeValue, name, help, value, labels)
}

// BoolGauge sends 1 for true and 0 for false.
func (s Sink) BoolGauge(name, help string, on bool, labels ...string) {
	value := 0.0
	if on {
		value = 1
	}
	s.Gauge(name, help, value, labels...)
}

// Counter sends a value that only goes up.
func (s Sink) Counter(name, help string, value uint64, labels ...string) {
	s.send(prometheus.CounterValue, name, help, float64(value), labels)
}

// LatencyBuckets are the upper bounds of all histograms, in seconds. They range from a read from memory to the time
// after which clients give up.
var LatencyBuckets = []float64{.00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}

// NewLatencyHistogram returns a histogram of durations in seconds. Its owner sends it to the Sink of each scrape.
func NewLatencyHistogram(name, help string) prometheus.Histogram {
	return prometheus.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help, Buckets: LatencyBuckets})
}

// ConnStats sends the state of a port's connections.
func (s Sink) ConnStats(port string, c connlimit.Stats) {
	s.Gauge("spike_connections_open", "Open connections.", float64(c.OpenConns), "port", port)
	s.Gauge("spike_connections_unfinished", "Connections whose handshake is not complete.",
		float64(c.PendingHandshakes), "port", port)
	for _, reason := range connlimit.RejectReasons {
		s.Counter("spike_connections_refused_total", "Connections that were refused or closed, by reason.",
			c.RejectedByReason[reason], "port", port, "reason", reason)
	}
}

func (s Sink) send(kind prometheus.ValueType, name, help string, value float64, labels []string) {
	desc, values := newDesc(name, help, labels)
	s <- prometheus.MustNewConstMetric(desc, kind, value, values...)
}

func newDesc(name, help string, labels []string) (*prometheus.Desc, []string) {
	var names, values []string
	for i := 0; i+1 < len(labels); i += 2 {
		names, values = append(names, labels[i]), append(values, labels[i+1])
	}
	return prometheus.NewDesc(name, help, names, nil), values
}
