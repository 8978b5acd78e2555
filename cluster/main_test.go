package cluster

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m)
}

var must = testkit.Must
