package audit

import (
	"encoding/json"
	"strconv"
	"time"
)

// appendLine appends r as encoding/json writes it, at a fraction of the cost: every request has a record.
func (r *Record) appendLine(b []byte) []byte {
	b = strconv.AppendUint(append(b, `{"seq":`...), r.Seq, 10)
	b = r.Time.AppendFormat(append(b, `,"time":"`...), time.RFC3339Nano)
	b = appendJSONString(append(b, `","peer":`...), r.Peer)
	b = appendField(b, `,"request":`, r.RequestID)
	b = appendField(b, `,"caller":`, r.Caller)
	b = appendField(b, `,"login":`, r.Login)
	b = appendJSONString(append(b, `,"op":`...), r.Op)
	b = appendField(b, `,"phase":`, r.Phase)
	b = appendField(b, `,"path":`, r.Path)
	b = appendField(b, `,"name":`, r.EncryptedPath)
	b = appendField(b, `,"tenant":`, r.Tenant)
	b = appendField(b, `,"bucketTenant":`, r.BucketTenant)
	b = appendField(b, `,"decision":`, r.Decision)
	b = appendField(b, `,"by":`, r.GrantedBy)
	b = appendField(b, `,"result":`, r.Result)
	b = appendNumber(b, `,"version":`, r.Version)
	b = appendNumber(b, `,"index":`, r.RaftIndex)
	b = appendField(b, `,"detail":`, r.Detail)
	b = appendNumber(b, `,"count":`, r.SeriesDenialCount)
	b = appendField(b, `,"write":`, r.WriteID)
	b = appendNumber(b, `,"format":`, uint64(r.FormatVersion))
	b = appendJSONString(append(b, `,"prev":`...), r.PrevHash)
	return append(b, '}')
}

func appendField(b []byte, name, text string) []byte {
	if text == "" {
		return b
	}
	return appendJSONString(append(b, name...), text)
}

func appendNumber(b []byte, name string, n uint64) []byte {
	if n == 0 {
		return b
	}
	return strconv.AppendUint(append(b, name...), n, 10)
}

func appendJSONString(b []byte, text string) []byte {
	for i := range len(text) {
		switch c := text[i]; {
		case c < ' ', c > '~', c == '"', c == '\\', c == '<', c == '>', c == '&':
			quoted, _ := json.Marshal(text) // a string always has a JSON form
			return append(b, quoted...)
		}
	}
	return append(append(append(b, '"'), text...), '"')
}
