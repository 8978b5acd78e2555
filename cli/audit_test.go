package cli_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/audit"
)

// recomputeHashChain writes records again as a chain, as a forger would who knows the format.
func recomputeHashChain(t *testing.T, lines [][]byte) []byte {
	t.Helper()
	var out []byte
	var head [sha256.Size]byte
	for i, line := range lines {
		var r audit.Record
		if err := json.Unmarshal(line, &r); err != nil {
			t.Fatal(err)
		}
		r.Seq, r.PrevHash = uint64(i+1), fmt.Sprintf("%x", head)
		made, err := json.Marshal(r)
		if err != nil {
			t.Fatal(err)
		}
		head = sha256.Sum256(made)
		out = append(append(out, made...), '\n')
	}
	return out
}

// Invariant 8: the command finds each way in which a forger can use the real end of a log to make a
// false one pass.
func TestAuditVerifyFindsForgeries(t *testing.T) {
	t.Parallel()
	for name, forge := range map[string]func(lines [][]byte) []byte{
		"edited": func(lines [][]byte) []byte {
			lines[4] = bytes.Replace(lines[4], []byte("app/3"), []byte("app/x"), 1)
			return bytes.Join(lines, nil)
		},
		"edited and chained again": func(lines [][]byte) []byte {
			lines[4] = bytes.Replace(lines[4], []byte("app/3"), []byte("app/x"), 1)
			return recomputeHashChain(t, lines)
		},
		"cut": func(lines [][]byte) []byte { return bytes.Join(lines[:5], nil) },
		"cut, with the real end behind a hole": func(lines [][]byte) []byte {
			return append(append(bytes.Join(lines[:5], nil), 0, 0, '\n'), lines[len(lines)-1]...)
		},
		"cut, with the real end behind a line that is too long": func(lines [][]byte) []byte {
			return append(append(bytes.Join(lines[:5], nil), strings.Repeat("\x00", 80<<10)+"\n"...),
				lines[len(lines)-1]...)
		},
		"spliced": func(lines [][]byte) []byte { return bytes.Join(append(lines[:4:4], lines[6:]...), nil) },
		"spliced and chained again, with the real end behind a hole": func(lines [][]byte) []byte {
			return append(append(recomputeHashChain(t, append(lines[:4:4], lines[6:]...)), 0, '\n'),
				lines[len(lines)-1]...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			log, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1"})
			if err != nil {
				t.Fatal(err)
			}
			for i := range 12 {
				if err := log.Append(audit.Record{
					Op:       "secret.get",
					Caller:   fmt.Sprintf("spiffe://example.org/app/%d", i),
					Decision: audit.DecisionAllow,
				}, false); err != nil {
					t.Fatal(err)
				}
			}
			anchor, err := log.SyncAndGetAnchor()
			if err != nil {
				t.Fatal(err)
			}
			log.Close()
			verify := func(want int) string {
				t.Helper()
				var out, errs bytes.Buffer
				if got := cli.Main(t.Context(), []string{"audit", "verify", "--anchor", anchor.String(), dir},
					strings.NewReader(""), &out, &errs); got != want {
					t.Fatalf("status %d, want %d: %s%s", got, want, &out, &errs)
				}
				return out.String()
			}
			if out := verify(0); !strings.Contains(out, "contains the anchored point") {
				t.Fatal(out)
			}
			path := filepath.Join(dir, "audit-00000000000000000001.jsonl")
			content, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			lines := bytes.SplitAfter(content, []byte("\n"))
			if err := os.WriteFile(path, forge(lines[:len(lines)-1]), 0o600); err != nil {
				t.Fatal(err)
			}
			if out := verify(cli.ExitRemoteError); !strings.Contains(out, "FOUND") {
				t.Error(out)
			}
		})
	}
}
