package auditlog

import "testing"

// Whatever a file contains, its summary covers each record, or says that the file is damaged.
func FuzzSummaryCoversTheRecords(f *testing.F) {
	f.Add([]byte("{\"seq\":1}\n\x00\x00{\"seq\":3}\nnot a record\n{\"seq\":2}\n{\"seq\""))
	f.Fuzz(func(t *testing.T, content []byte) {
		summary := summarize(content)
		for _, r := range parseLines(content) {
			if r.Seq > summary.EndAnchor.RecordCount || r.Seq < summary.FirstSeq && !summary.IsDamaged {
				t.Errorf("record %d is outside of %+v", r.Seq, summary)
			}
		}
	})
}
