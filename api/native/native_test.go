package native_test

import (
	"flag"
	"testing"

	"github.com/spike-ha/spike-ha/internal/testutil/transcript"
)

var update = flag.Bool("update", false, "rewrite the transcripts in testdata; read the difference before committing it")

// The transcript shows the protocol, request by request.
func TestSlowTranscript(t *testing.T) {
	t.Parallel()
	transcript.PlayAtEachPeer(t, "testdata/native.txt", *update)
}
