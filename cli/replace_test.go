package cli

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
)

// The new peer inherits the vote of the old one, unless a flag says otherwise.
func TestReplaceInheritsTheVote(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		what       string
		old, id    bool // votes of the old and the new peer
		plan       peerReplacement
		says       string
		wantToVote bool
	}{
		{"a voter", true, false, peerReplacement{}, "becomes a voter", true},
		{"a learner", false, false, peerReplacement{}, "is removed", false},
		{"a voter, by a learner", true, false, peerReplacement{isWantVoterDecided: true}, "is removed", false},
		{
			"a learner, by a voter",
			false, false,
			peerReplacement{wantVoter: true, isWantVoterDecided: true},
			"becomes a voter", true,
		},
		{"one that lost its vote to the new one", false, true, peerReplacement{}, "is removed", true},
	} {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			json.NewEncoder(w).Encode(types.Status{Peers: []types.PeerStatus{
				{ID: "old", Address: "a:1", Voter: x.old, Reachable: true},
				{ID: "new", Address: "b:1", Voter: x.id, Reachable: true},
			}})
		}))
		defer server.Close()
		cl, err := client.New(client.Config{
			Addresses: []string{server.URL},
			TLS:       server.Client().Transport.(*http.Transport).TLSClientConfig,
		})
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()
		r := x.plan
		r.oldID, r.newID, r.newAddress = "old", "new", "b:1"
		step, err := r.nextStep(t.Context(), cl)
		if err != nil || !strings.Contains(step.message, x.says) || r.wantVoter != x.wantToVote {
			t.Errorf("%s: %q, vote %t, %v", x.what, step.message, r.wantVoter, err)
		}
	}
}
