package api

import (
	"bytes"
	"encoding/json"
	"iter"
	"net/http"

	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// listFlushBytes is the size from which on a part of a list is sent.
const listFlushBytes = 32 << 10

// WriteList responds with a JSON object whose first field is a long list. batches yields the elements as JSON arrays
// that are not empty. trailer, if not nil, returns a struct with the other fields, after the last batch.
//
// The response is sent in parts. Otherwise, long lists would take the memory and the time of other requests.
func (x *Exchange) WriteList(field string, batches iter.Seq2[json.RawMessage, error], trailer func() any) error {
	var part bytes.Buffer
	defer func() { clear(part.Bytes()[:part.Cap()]) }()
	flush := func() error {
		x.setContentType(MediaTypeJSON)
		x.releaseSlotBeforeWrite(part.Cap())
		_, err := x.Write(part.Bytes())
		part.Reset()
		return err
	}
	part.WriteString(`{"` + field + `":[`)
	separator := ""
	for batch, err := range batches {
		if err == nil && part.Len() >= listFlushBytes {
			err = flush()
		}
		if err != nil {
			return err
		}
		part.WriteString(separator)
		part.Write(batch[len("[") : len(batch)-len("]")])
		separator = ","
		clear(batch)
	}
	part.WriteByte(']')
	if trailer == nil {
		part.WriteByte('}')
	} else {
		fields, err := secret.EncodeJSON(trailer())
		if err != nil {
			return err
		}
		part.WriteByte(',')
		part.Write(fields[len("{"):])
	}
	if !x.IsHeaderSent() {
		x.WriteBytes(http.StatusOK, MediaTypeJSON, part.Bytes())
		return nil
	}
	return flush()
}

// EncodePathBatches returns the names of a list for WriteList. Each batch is encoded in the time slice that found it.
func (x *Exchange) EncodePathBatches(names *store.PathIterator) iter.Seq2[json.RawMessage, error] {
	return func(yield func(json.RawMessage, error) bool) {
		for more := true; more; {
			var batch json.RawMessage
			var err error
			more, err = names.Next(x.Context(), func(found []string) {
				batch, _ = secret.EncodeJSON(found) // strings can always be encoded
			})
			if (batch != nil || err != nil) && !yield(batch, err) {
				return
			}
		}
	}
}
