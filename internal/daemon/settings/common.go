package settings

// This file has the settings that several servers share, so that each has one name everywhere.

// WorkloadAPISocket is the address of the SPIFFE Workload API.
func WorkloadAPISocket[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "endpoint-socket", EnvVars: []string{"SPIFFE_ENDPOINT_SOCKET"}, FieldPointer: field,
		Usage: "`ADDRESS` of the SPIFFE Workload API", Example: "unix:///run/spire/agent/api.sock",
	}
}

// FirstSVIDTimeout is the longest wait for the first SVID.
func FirstSVIDTimeout[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "svid-timeout", EnvVars: []string{"SPIKE_SPIFFE_SOURCE_TIMEOUT"}, FieldPointer: field,
		Usage: "timeout for the first SVID",
	}
}

// TrustDomains is the default list of trust domains.
func TrustDomains[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "trust-root", EnvVars: []string{"SPIKE_TRUST_ROOT"}, FieldPointer: field,
		Usage: "default trust `DOMAINS` for all kinds of identities",
	}
}

// NexusTrustDomains is the list of trust domains of Nexus peers.
func NexusTrustDomains[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "trust-root-nexus", EnvVars: []string{"SPIKE_TRUST_ROOT_NEXUS"}, FieldPointer: field,
		Usage: "trust `DOMAINS` of Nexus peers", Example: "spike.ist",
	}
}

// BootstrapTrustDomains is the list of trust domains of the bootstrap job.
func BootstrapTrustDomains[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "trust-root-bootstrap", EnvVars: []string{"SPIKE_TRUST_ROOT_BOOTSTRAP"}, FieldPointer: field,
		Usage: "trust `DOMAINS` of the bootstrap job", Example: "spike.ist",
	}
}

// MetricsListenAddress is the address of metrics and probes. Each server has its own variable env, because
// servers on one machine need different ports.
func MetricsListenAddress[C any](env string, field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "metrics-listen", EnvVars: []string{env}, FieldPointer: field,
		Usage: "`ADDRESS` of metrics and probes (plain HTTP, no data); off when empty", Example: "127.0.0.1:8556",
	}
}

// DevelopmentMode permits identities from the authority of a development cluster.
func DevelopmentMode[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "development", EnvVars: []string{"SPIKE_DEVELOPMENT"}, FieldPointer: field,
		Usage: `accept the authority of "spikectl dev" without an alarm`,
	}
}

// LogLevel is the lowest level that is logged.
func LogLevel[C any](field func(*C) any) Setting[C] {
	return Setting[C]{
		FlagName: "log-level", EnvVars: []string{"SPIKE_SYSTEM_LOG_LEVEL"}, FieldPointer: field,
		Usage: "log `LEVEL`: debug, info, warn or error",
	}
}
