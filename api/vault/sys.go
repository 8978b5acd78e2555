package vault

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/secret"
)

// reportedVersion is the version of Vault whose clients were tested. Some of them parse it.
const reportedVersion = "2.0.0"

// maxCapabilityPaths bounds one question about capabilities. Each path takes a read.
const maxCapabilityPaths = 64

func (h *handlers) statusRoutes() []api.Route {
	var routes []api.Route
	for pattern, handler := range map[string]api.Handler{
		"health":      h.getHealth,
		"seal-status": h.getSealStatus,
		"leader":      h.getLeader,
		"init":        h.getInitStatus,
	} {
		routes = append(routes, api.Route{
			Methods:      []string{http.MethodGet, http.MethodHead},
			Pattern:      "/v1/sys/" + pattern,
			Handler:      handler,
			MetricLabel:  "vault_sys",
			AllowWhile:   api.AnyPeerCondition,
			MaxBodyBytes: 1,
		})
	}
	return routes
}

func (h *handlers) mountRoutes() []api.Route {
	const label = "vault_sys"
	return []api.Route{
		newRoute(readMethods, "sys/internal/ui/mounts", label, h.listOwnMounts),
		newRoute(readMethods, "sys/internal/ui/mounts/{path...}", label, h.getMountOfPath),
		newRoute(nil, "sys/mounts", label, h.getMounts),
		newRoute(nil, "sys/mounts/{path...}", label, h.getMounts),
		newRoute(writeMethods, "sys/capabilities-self", label, h.getCapabilities),
	}
}

// describeCluster returns the fields that the health and the seal status share.
func (h *handlers) describeCluster() object {
	health, id := h.Health(), formatUUID(h.ClusterID())
	return object{
		"initialized":  health.Initialized || !health.Synced && health.Formed,
		"sealed":       health.Sealed,
		"version":      reportedVersion,
		"cluster_id":   id,
		"cluster_name": "spike-ha-" + id[:8],
	}
}

// getHealth calls every peer that serves "active", so that load balancers for Vault use all of them.
func (h *handlers) getHealth(x *api.Exchange) error {
	health := h.Health()
	health.Leader = health.Leader || health.LeaderKnown
	status, err := api.HTTPStatusForHealth(health, x.HTTP.URL.RawQuery)
	if err == nil {
		body := h.describeCluster()
		body["standby"], body["server_time_utc"] = health.Sealed || !health.Leader, time.Now().Unix()
		body["replication_dr_mode"], body["replication_performance_mode"] = "disabled", "disabled"
		x.WriteJSON(status, body)
	}
	return err
}

// getSealStatus tells strangers nothing about the shares. No share is ever sent to this port.
func (h *handlers) getSealStatus(x *api.Exchange) error {
	body := h.describeCluster()
	body["type"], body["t"], body["n"], body["progress"], body["nonce"] = "shamir", 0, 0, 0, ""
	body["migration"], body["recovery_seal"], body["storage_type"], body["build_date"] = false, false, "spike-ha", ""
	x.WriteJSON(http.StatusOK, body)
	return nil
}

// getLeader reports no high availability, which in Vault means that clients need not look for an active server.
func (h *handlers) getLeader(x *api.Exchange) error {
	x.WriteJSON(http.StatusOK, object{"ha_enabled": false})
	return nil
}

func (h *handlers) getInitStatus(x *api.Exchange) error {
	x.WriteJSON(http.StatusOK, object{"initialized": h.describeCluster()["initialized"]})
	return nil
}

func (h *handlers) getCapabilities(r *request) error {
	paths := slices.Concat(r.texts("paths", maxCapabilityPaths), r.texts("path", 1))
	r.accept("token") // vault/api repeats its own
	if len(paths) == 0 {
		r.fail("paths", "must name at least one path")
	}
	if r.err != nil {
		return r.err
	}
	data := object{}
	for _, path := range paths {
		capabilities, err := h.capabilitiesOn(r, strings.TrimPrefix(path, "/"))
		if err != nil {
			return err
		}
		if data[path] = capabilities; len(paths) == 1 {
			data["capabilities"] = capabilities
		}
	}
	return r.respondFlattened(data)
}

// capabilitiesByEndpoint has the capabilities of Vault that a right gives on a KV or transit endpoint.
var capabilitiesByEndpoint = map[string]map[secret.Permission][]string{
	"kv/data": {secret.Read: {"read"}, secret.Write: {"create", "delete", "patch", "update"}},
	"kv/metadata": {
		secret.Read:  {"read"},
		secret.Write: {"create", "delete", "patch", "update"},
		secret.List:  {"list"},
	},
	"kv/subkeys":      {secret.Read: {"read"}},
	"kv/delete":       {secret.Write: {"update"}},
	"kv/undelete":     {secret.Write: {"update"}},
	"kv/destroy":      {secret.Write: {"update"}},
	"transit/encrypt": {secret.Execute: {"update"}},
	"transit/decrypt": {secret.Execute: {"update"}},
	"transit/rewrap":  {secret.Execute: {"update"}},
	"transit/keys":    {secret.Read: {"read"}, secret.Write: {"create", "update"}},
}

func (h *handlers) capabilitiesOn(r *request, path string) ([]string, error) {
	mountName, _ := h.findMount(path)
	endpoint, name, _ := strings.Cut(strings.TrimPrefix(path, mountName+"/"), "/")
	engine, target := "transit/", string(secret.SystemTransitPath)+"/"+name
	if i := slices.IndexFunc(h.Mounts, func(m Mount) bool { return m.Name == mountName }); i >= 0 {
		engine, target = "kv/", h.Mounts[i].prefix()+strings.TrimSuffix(name, "/")
	}
	table := capabilitiesByEndpoint[engine+endpoint]
	if _, err := secret.ParsePath(target); err != nil || mountName == "" || table == nil {
		return []string{"deny"}, h.Store.ConfirmSession(r.Context(), r.Request)
	}
	grants, err := h.Store.EffectivePermissions(r.Context(), r.Request, r.Request.Caller, target)
	var capabilities []string
	for _, grant := range grants {
		capabilities = append(capabilities, table[grant.Permission]...)
	}
	switch {
	case r.Request.Caller.Role == secret.RoleSuperuser:
		return []string{"root"}, err
	case len(capabilities) == 0:
		return []string{"deny"}, err
	}
	return slices.Sorted(slices.Values(capabilities)), err
}
