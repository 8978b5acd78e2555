package share

import (
	"os"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/durable/durabletest"
)

func TestWrittenSharesAreRead(t *testing.T) {
	t.Parallel()
	dir := t.TempDir() + "/[no pattern]"
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	for id := 1; id <= 3; id++ {
		name, err := Write(dir, id, &[32]byte{0: byte(id), 31: 0xff}, false)
		if err != nil {
			t.Fatal(err)
		}
		raw, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		s, err := Parse(" " + string(raw) + "\r\n")
		if err != nil || s.ID != id || s.Shard != [32]byte{0: byte(id), 31: 0xff} {
			t.Errorf("share %d is read as %v, %v", id, s.ID, err)
		}
		if info, err := os.Stat(name); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", name, info.Mode(), err)
		}
	}
	if _, err := Write(dir, 2, &[32]byte{}, false); err == nil {
		t.Error("a share was written over another")
	}
	if _, err := Write(dir, 2, &[32]byte{}, true); err != nil {
		t.Error(err)
	}
	if _, err := Write(dir, 4, nil, true); err == nil {
		t.Error("no share was written")
	}
	if files, err := ListFiles(dir); err != nil || len(files) != 3 {
		t.Errorf("%v, %v", files, err)
	}
	if files, err := ListFiles(dir + "/none"); err != nil || len(files) != 0 {
		t.Errorf("%v, %v", files, err)
	}
}

// FuzzParse checks that invalid shares are refused, and that the error does not repeat them.
func FuzzParse(f *testing.F) {
	good := "spike:1:" + strings.Repeat("0a", 32)
	for _, seed := range []string{
		good, good + "\n", "spike:0:", "spike:12345:" + strings.Repeat("00", 32), strings.ToUpper(good), good + good,
		"",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		s, err := Parse(text)
		switch {
		case err != nil && (err != errMalformedShare || s != Share{}):
			t.Fatalf("%v, %v", s, err)
		case err == nil && !strings.HasPrefix(strings.TrimSpace(text), "spike:"):
			t.Fatalf("%q is taken for a share", text)
		}
	})
}

// A share may be the last copy of a key. One that is written anew replaces the previous one only
// when it is on the disk.
func TestWrittenSharesAreDurable(t *testing.T) {
	t.Parallel()
	for file, overwrite := range map[string]bool{"spike.recovery.1.txt": false, ".new-*": true} {
		durabletest.CheckFsyncs(t, func(dir string) func() error {
			return func() error { _, err := Write(dir, 1, &[32]byte{1}, overwrite); return err }
		}, file, ".")
	}
}
