package cli

import (
	"encoding/json"
	"testing"
)

// A claim that is accepted means the same when it is written as JSON.
func FuzzParseClaim(f *testing.F) {
	for _, seed := range []string{"groups=shop", "n:=3", "ok:=true", `a:="b"`, "a:=[]", "=", "https://a/b=c=d"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		name, value, err := parseClaim(string([]rune(text))) // JSON has only valid UTF-8
		if err != nil {
			return
		}
		encoded, _ := json.Marshal(value)
		if sameName, same, err := parseClaim(name + ":=" + string(encoded)); sameName != name || same != value {
			t.Errorf("%q is %q=%v, and then %q=%v: %v", text, name, value, sameName, same, err)
		}
	})
}
