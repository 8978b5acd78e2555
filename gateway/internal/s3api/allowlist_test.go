package s3api

import (
	"encoding/xml"
	"testing"
)

// A document that passes has no element that a decoder of the listed ones would drop.
func FuzzCheckElements(f *testing.F) {
	f.Add("<T><TagSet><Tag><Key>a</Key><Value/></Tag><Tag/></TagSet></T>")
	f.Add("<T><TagSet><Tag><Key>a</Key><Key>b</Key></Tag></TagSet></T>")
	f.Add("<T><TagSet><Key/></TagSet></T><T/>")
	f.Fuzz(func(t *testing.T, text string) {
		var document struct {
			Sets []struct {
				Tag []struct {
					Key, Value []string
					Other      []xml.Name `xml:",any"`
				}
				Other []xml.Name `xml:",any"`
			} `xml:"TagSet"`
			Other []xml.Name `xml:",any"`
		}
		if checkXMLElementsAllowed([]byte(text), newAllowList(tagSetElements)) != nil {
			return
		}
		isWhole := xml.Unmarshal([]byte(text), &document) == nil && len(document.Sets) <= 1 && document.Other == nil
		for _, set := range document.Sets {
			isWhole = isWhole && set.Other == nil
			for _, tag := range set.Tag {
				isWhole = isWhole && tag.Other == nil && len(tag.Key) <= 1 && len(tag.Value) <= 1
			}
		}
		if !isWhole {
			t.Errorf("%q has passed", text)
		}
	})
}
