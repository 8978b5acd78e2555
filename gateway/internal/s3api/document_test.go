package s3api

import (
	"encoding/xml"
	"strings"
	"testing"
)

// A document that passes the count must not have more entries for the parser that follows.
func FuzzCountXMLElements(f *testing.F) {
	for _, text := range []string{"<a><b/><b>x</b></a>", "<a><b/><x:b/><b/><b/></a>", "</a><a><b/><b/><b/></a>", "<a"} {
		f.Add(text)
	}
	f.Add("<a>" + strings.Repeat("x", 2*maxXMLTokenSize) + "<b/><b/><b/></a>")
	f.Fuzz(func(t *testing.T, text string) {
		var parsed struct {
			Entries []struct{} `xml:",any"`
		}
		elements, err := countXMLElements([]byte(text), 2)
		if err == nil && xml.Unmarshal([]byte(text), &parsed) == nil && len(parsed.Entries) > min(2, elements) {
			t.Errorf("%d entries have passed as %d elements", len(parsed.Entries), elements)
		}
	})
}
