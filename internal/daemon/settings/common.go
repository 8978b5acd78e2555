package settings

// This file has the settings that several servers share, so that each has one name everywhere.

// EndpointSocket is the address of the SPIFFE Workload API.
func EndpointSocket[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "endpoint-socket", Env: []string{"SPIFFE_ENDPOINT_SOCKET"}, Field: field,
		Usage: "`ADDRESS` of the SPIFFE Workload API", Example: "unix:///run/spire/agent/api.sock",
	}
}

// SVIDTimeout is the longest wait for the first SVID.
func SVIDTimeout[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "svid-timeout", Env: []string{"SPIKE_SPIFFE_SOURCE_TIMEOUT"}, Field: field,
		Usage: "timeout for the first SVID",
	}
}

// TrustRoot is the default list of trust domains.
func TrustRoot[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "trust-root", Env: []string{"SPIKE_TRUST_ROOT"}, Field: field,
		Usage: "default trust `DOMAINS` for all kinds of identities",
	}
}

// TrustRootNexus is the list of trust domains of Nexus peers.
func TrustRootNexus[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "trust-root-nexus", Env: []string{"SPIKE_TRUST_ROOT_NEXUS"}, Field: field,
		Usage: "trust `DOMAINS` of Nexus peers", Example: "spike.ist",
	}
}

// TrustRootBootstrap is the list of trust domains of the bootstrap job.
func TrustRootBootstrap[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "trust-root-bootstrap", Env: []string{"SPIKE_TRUST_ROOT_BOOTSTRAP"}, Field: field,
		Usage: "trust `DOMAINS` of the bootstrap job", Example: "spike.ist",
	}
}

// MetricsListen is the address of metrics and probes. Each server has its own variable env, because
// servers on one machine need different ports.
func MetricsListen[C any](env string, field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "metrics-listen", Env: []string{env}, Field: field,
		Usage: "`ADDRESS` of metrics and probes (plain HTTP, no data); off when empty", Example: "127.0.0.1:8556",
	}
}

// Development permits identities from the authority of a development cluster.
func Development[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "development", Env: []string{"SPIKE_DEVELOPMENT"}, Field: field,
		Usage: `accept the authority of "spikectl dev" without an alarm`,
	}
}

// LogLevel is the lowest level that is logged.
func LogLevel[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		Flag: "log-level", Env: []string{"SPIKE_SYSTEM_LOG_LEVEL"}, Field: field,
		Usage: "log `LEVEL`: debug, info, warn or error",
	}
}
