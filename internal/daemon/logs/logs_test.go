package logs_test

import (
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/daemon/logs"
)

func TestLoggerWritesJSONAtLevel(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	log, err := logs.New(&out, "info")
	if err != nil {
		t.Fatal(err)
	}
	log.Debug("not this")
	log.Info("x", "for", 5*time.Second, "of", 3)
	if s := out.String(); strings.Count(s, "\n") != 1 || !strings.Contains(s, `"msg":"x","for":"5s","of":3`) {
		t.Error(s)
	}
	if _, err := logs.New(&out, "loud"); err == nil || !strings.Contains(err.Error(), "must be debug, info") {
		t.Error(err)
	}
}
