package transfer_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/transfer"
	"github.com/spike-ha/spike-ha/client"
)

// SPIKE has two things that a cluster never sends: patterns without anchors, and on SQLite a list of versions that
// has only the number 0.
func TestImportWhatOnlySpikeSends(t *testing.T) {
	t.Parallel()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var request struct{ Version int }
		_ = json.NewDecoder(r.Body).Decode(&request)
		fmt.Fprint(w, map[string]string{
			types.SpikeRouteSecrets + "list": `{"keys":["s","bad//name"]}`,
			types.SpikeRouteSecrets + "get":  fmt.Sprintf(`{"data":{"k":"v%d"}}`, request.Version),
			types.SpikeRouteMetadata + "get": `{"versions":{"0":{}},` +
				`"metadata":{"currentVersion":3,"oldestVersion":2,"maxVersions":2}}`,
			types.SpikeRoutePolicy + "list": `{"policies":[{"id":"","name":"loose"}]}`,
			types.SpikeRoutePolicy +
				"get": `{"spiffiedPattern":"^spiffe://a/b$","pathPattern":"db","permissions":["read"]}`,
		}[r.URL.Path+r.URL.Query().Get("action")])
	}))
	defer server.Close()
	spike := must(client.New(client.Config{
		Addresses: []string{server.URL},
		TLS:       server.Client().Transport.(*http.Transport).TLSClientConfig,
	}))
	defer spike.Close()
	_, cluster := newCluster(t)
	report := must(transfer.Import(t.Context(), transfer.SpikeSource{Client: spike}, cluster, transfer.Options{}))
	if got := historyOf(t, cluster.Client, "s"); got != "pruned v2 v3" {
		t.Error(got)
	}
	if len(report.Problems) != 2 || !strings.Contains(report.Problems[0].Reason, "not anchored") ||
		len(must(cluster.Client.ListPolicies(t.Context()))) != 0 {
		t.Error(report.Problems)
	}
}
