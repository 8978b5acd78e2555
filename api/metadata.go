package api

import (
	"bytes"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// The metadata of a secret lists up to 1,000 versions. The code in this file writes that list
// without an allocation for each version. It leaves the rest of the answer to encoding/json.

// versionBytes is about the size of one live version in an answer.
const versionBytes = 104

// encodeMetadata returns the bytes that encoding/json would write.
func encodeMetadata(a types.MetadataResponse) ([]byte, error) {
	type general types.MetadataResponse // unknown to marshal
	versions := a.Versions
	a.Versions = versions[:0]
	rest, err := marshal(general(a))
	if err != nil || len(versions) == 0 {
		return rest, err
	}
	end := bytes.LastIndexByte(rest, ']') // of the empty list; only a number follows it
	b := append(make([]byte, 0, len(rest)+len(versions)*versionBytes), rest[:end]...)
	for i, v := range versions {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendUint(append(b, `{"version":`...), uint64(v.Version), 10)
		b = appendTime(append(b, `,"createdTime":`...), &v.Created)
		b = appendTime(append(b, `,"deletedTime":`...), v.Deleted)
		if v.Expires != nil {
			b = appendTime(append(b, `,"expiresTime":`...), v.Expires)
		}
		b = strconv.AppendBool(append(b, `,"destroyed":`...), v.Destroyed)
		b = append(b, '}')
	}
	return append(b, rest[end:]...), nil
}

// encodeWireMetadata returns SPIKE's form, in which the versions are an object with their numbers as
// keys.
func encodeWireMetadata(a *wireMetadata) ([]byte, error) {
	type general wireMetadata // unknown to marshal
	rest, err := marshal(general(*a))
	if err != nil || len(a.Versions) == 0 {
		return rest, err
	}
	b := append(make([]byte, 0, len(rest)+len(a.Versions)*versionBytes), `{"versions":{`...)
	for i, v := range a.Versions {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendUint(append(b, '"'), uint64(v.Version), 10)
		b = appendTime(append(b, `":{"createdTime":`...), &v.Created)
		b = strconv.AppendUint(append(b, `,"version":`...), uint64(v.Version), 10)
		b = appendTime(append(b, `,"deletedTime":`...), known(v.Deleted))
		b = append(b, '}')
	}
	return append(append(b, "},"...), rest[len("{"):]...), nil
}

// appendTime appends t as JSON. t may be nil.
func appendTime(b []byte, t *time.Time) []byte {
	if t == nil {
		return append(b, "null"...)
	}
	return append(t.AppendFormat(append(b, '"'), time.RFC3339Nano), '"')
}
