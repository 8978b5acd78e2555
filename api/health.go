package api

import (
	"net/http"
	"net/url"
	"strconv"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Statuses of a peer's health that load balancers and scripts for Vault expect. A follower here
// reads and writes like the leader. Vault calls such a peer a performance standby.
const (
	httpStatusStandby   = 473 // serves, but is not the leader
	httpStatusUnhealthy = 474 // has its keys, but knows no leader
	httpStatusRemoved   = 530 // is no longer a member
)

// statusOverrideParameters are the query parameters that replace a status. Those for states that this
// system does not have, such as drsecondarycode, are ignored.
var statusOverrideParameters = map[string]bool{
	"activecode":             true,
	"standbycode":            true,
	"performancestandbycode": true,
	"haunhealthycode":        true,
	"sealedcode":             true,
	"uninitcode":             true,
	"drsecondarycode":        true,
	"removedcode":            true,
}

// HTTPStatusForHealth returns the status for h, after the replacements in the query.
func HTTPStatusForHealth(h types.Health, rawQuery string) (int, error) {
	query, err := url.ParseQuery(rawQuery)
	if err != nil {
		return 0, secret.Invalid("query", "cannot be parsed")
	}
	code, ok := map[string]int{}, map[string]bool{}
	for name, values := range query {
		if len(values) != 1 {
			return 0, secret.Invalid("query", "has the same parameter twice")
		}
		switch {
		case statusOverrideParameters[name]:
			n, err := strconv.Atoi(values[0])
			if err != nil || n < 200 || n > 599 {
				return 0, secret.Invalid("query", "a status code must be a number from 200 to 599")
			}
			code[name] = n
		case name == "standbyok" || name == "perfstandbyok":
			yes, err := strconv.ParseBool(values[0])
			if values[0] != "" && err != nil {
				return 0, secret.Invalid("query", "standbyok and perfstandbyok must be true or false")
			}
			ok[name] = yes || values[0] == ""
		default:
			return 0, secret.Invalid("query", "has an unknown parameter")
		}
	}
	pick := func(status int, names ...string) (int, error) {
		for _, name := range names {
			if code[name] != 0 {
				return code[name], nil
			}
		}
		return status, nil
	}
	switch {
	case h.Removed:
		return pick(httpStatusRemoved, "removedcode")
	case h.Draining: // has no replacement, so that balancers never send requests here
		return http.StatusServiceUnavailable, nil
	case !h.Formed || h.Synced && !h.Initialized: // a peer that has just started may not know the key yet
		return pick(http.StatusNotImplemented, "uninitcode")
	case h.Sealed:
		return pick(http.StatusServiceUnavailable, "sealedcode")
	case !h.Leader && !h.LeaderKnown:
		return pick(httpStatusUnhealthy, "haunhealthycode")
	case h.Leader, ok["standbyok"], ok["perfstandbyok"]:
		return pick(http.StatusOK, "activecode")
	}
	return pick(httpStatusStandby, "performancestandbycode", "standbycode")
}
