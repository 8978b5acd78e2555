package cli

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/secret"
)

// A hint concerns the actual problem. It does not ask for a majority that exists.
func TestHints(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		err  error
		want string
	}{
		{
			&secret.Error{Code: secret.CodeUnavailable, Reason: types.ReasonDraining},
			"'spikectl cluster drain ID --undo'",
		},
		{&secret.Error{
			Code:  secret.CodeUnavailable,
			Cause: fmt.Errorf("get: %w", http.ErrSchemeMismatch),
		}, "does not speak TLS"},
		{fmt.Errorf("data: %w", cluster.ErrDirInUse), "stop the peer first"},
		{&secret.Error{Code: secret.CodeUnavailable}, "a majority of the peers must be up"},
		{&secret.Error{Code: secret.CodeSealed}, "'spikectl operator unseal'"},
		{
			withRoleHint(&secret.Error{Code: secret.CodeDenied}, "superuser, admin or operator"),
			`eval "$(spikectl dev env --role superuser)"`,
		},
	} {
		if got := hintForError(x.err); !strings.Contains(got, x.want) {
			t.Errorf("%v: %q", x.err, got)
		}
	}
}

// A sealed peer finds no Keeper good. That must not be reported as a problem of the Keepers.
func TestFormatKeeperMargin(t *testing.T) {
	t.Parallel()
	of := func(good int, health ...string) (a types.KeepersResponse) {
		a.VerifiedKeepers, a.Threshold = good, 2
		for _, h := range health {
			a.Keepers = append(a.Keepers, types.KeeperInfo{KeeperStatus: types.KeeperStatus{Health: h}})
		}
		return a
	}
	for want, a := range map[string]types.KeepersResponse{
		"1 above the threshold of 2":                                of(3, "good", "good", "good"),
		"exactly the threshold of 2":                                of(2, "good", "good", "empty"),
		"2 below the threshold of 2":                                of(0, "empty", "empty", "empty"),
		"2 report holding a share (unverified), the threshold is 2": of(0, "held", "held", "empty"),
	} {
		if got := formatKeeperTolerance(a); got != want {
			t.Errorf("%q instead of %q", got, want)
		}
	}
}

// Only where shares are collected does the message say that earlier ones still count.
func TestRefusedShares(t *testing.T) {
	t.Parallel()
	for reason, counts := range map[string]bool{
		"share_wrong":         true,
		"share_given_already": true,
		"":                    true,
		"not_sealed":          false,
		"operator_sealed":     false,
	} {
		got := explainShareRejection(&secret.Error{Code: secret.CodeInvalid, Reason: reason, Message: "no"}).Error()
		if strings.Contains(got, "still count") != counts {
			t.Errorf("%s: %s", reason, got)
		}
	}
}
