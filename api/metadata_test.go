package api

import (
	"bytes"
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// metadataOf returns metadata with n versions. The first ones are deleted, destroyed and expiring.
func metadataOf(n int) store.Metadata {
	m := store.Metadata{Current: secret.Version(n), Custom: map[string]string{"versions": `[]"<`}, Index: 7}
	for i := range n {
		at := time.Unix(1_800_000_000, int64(i)*1001).UTC()
		v := store.VersionInfo{Version: secret.Version(i + 1), Created: at, Destroyed: i == 1}
		switch i {
		case 0, 1:
			v.Deleted = at.Add(time.Minute)
		case 2:
			v.Expires = at.Add(time.Hour)
		}
		m.Versions = append(m.Versions, v)
	}
	return m
}

// generalMetadata is an answer that marshal leaves to encoding/json.
type generalMetadata types.MetadataResponse

func TestMetadataIsWhatJSONWrites(t *testing.T) {
	t.Parallel()
	for _, n := range []int{0, 1, 12} {
		m := metadataOf(n)
		got, err := marshal(metadataAnswer(m))
		want, _ := marshal(generalMetadata(metadataAnswer(m)))
		if err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s, %v; encoding/json: %s", got, err, want)
		}

		answer := toWireMetadata(m)
		versions := map[secret.Version]any{}
		general := map[string]any{"metadata": answer.Metadata}
		for _, v := range m.Versions {
			versions[v.Version] = map[string]any{"createdTime": v.Created, "version": v.Version, "deletedTime": known(v.Deleted)}
			general["versions"] = versions
		}
		got, err = marshal(&answer)
		want, _ = marshal(general)
		var a, b any
		if err != nil || json.Unmarshal(got, &a) != nil || json.Unmarshal(want, &b) != nil || !reflect.DeepEqual(a, b) {
			t.Errorf("SPIKE's form: %s, %v; encoding/json: %s", got, err, want)
		}
	}
}

func TestMetadataOfManyVersionsIsCheap(t *testing.T) {
	m := metadataOf(1000)
	if n := testing.AllocsPerRun(10, func() {
		answer := toWireMetadata(m)
		marshal(&answer)
		marshal(metadataAnswer(m))
	}); n > 200 {
		t.Errorf("both forms of 1,000 versions took %.0f allocations", n)
	}
}

func BenchmarkMetadata(b *testing.B) {
	m := metadataOf(1000)
	for name, answer := range map[string]func() any{
		"own":           func() any { return metadataAnswer(m) },
		"encoding-json": func() any { return generalMetadata(metadataAnswer(m)) },
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				marshal(answer())
			}
		})
	}
}
