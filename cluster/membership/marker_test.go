package membership

import (
	"testing"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestGoldenMarker(t *testing.T) {
	marker, err := encodeDataDirMarker(&peerpb.Marker{
		Phase: peerpb.Phase_PHASE_READY, ClusterId: []byte("0123456789abcdef"), Incarnation: 3, Self: "n1",
		Peers: []*peerpb.Member{{Id: "n1", Address: "a:1"}, {Id: "n2", Address: "b:2"}},
	})
	testkit.Must(t, err)
	testkit.CheckGolden(t, "marker", marker)
}

func FuzzMarker(f *testing.F) {
	b, _ := encodeDataDirMarker(&peerpb.Marker{
		Phase:       1,
		ClusterId:   make([]byte, 16),
		Incarnation: 1,
		Self:        "a",
		Peers:       []*peerpb.Member{{Id: "a"}},
	})
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		if m, err := decodeDataDirMarker(b); (m == nil) != (err != nil) {
			t.Errorf("%v, %v", m, err)
		}
	})
}
