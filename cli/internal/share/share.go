// Package share reads and writes recovery shares in SPIKE's form: one file per share, with one
// line, "spike:NUMBER:HEX". Its errors never repeat the input.
package share

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// Share is one recovery share. Its JSON form is a request to restore.
type Share struct {
	ID    int      `json:"id"` // number of the share, from 1
	Shard [32]byte `json:"shard"`
}

// ExportResponse is the response to a request for all shares. It maps their numbers to the shares.
type ExportResponse struct {
	Shards map[int]*[32]byte `json:"shards"`
}

var (
	shareRegexp       = regexp.MustCompile(`^spike:([0-9]{1,4}):([0-9a-f]{64})$`)
	errMalformedShare = errors.New(
		"this is not a recovery share: expected spike:NUMBER: followed by 64 hexadecimal digits")
)

// Parse reads a share. It ignores white space around it.
func Parse(text string) (s Share, err error) {
	parts := shareRegexp.FindStringSubmatch(strings.TrimSpace(text))
	if parts == nil {
		return s, errMalformedShare
	}
	s.ID, _ = strconv.Atoi(parts[1])
	hex.Decode(s.Shard[:], []byte(parts[2]))
	return s, nil
}

// Write writes one share into a file in dir, with mode 0600. If the file exists, Write replaces
// it if anew is set, and otherwise returns an error. It wipes the share in memory.
func Write(dir string, id int, shard *[32]byte, overwrite bool) (name string, err error) {
	if shard == nil { // the peer's response had null
		return "", errMalformedShare
	}
	defer clear(shard[:])
	name = filepath.Join(dir, fmt.Sprintf("spike.recovery.%d.txt", id))
	line := fmt.Appendf(nil, "spike:%d:%x", id, shard[:])
	defer clear(line)
	if overwrite {
		return name, durable.Replace(name, line)
	}
	return name, durable.Create(name, line)
}

// ListFiles returns the files of shares in dir. If dir does not exist, there are none.
func ListFiles(dir string) ([]string, error) {
	names, err := fs.Glob(os.DirFS(dir), "spike.recovery.*.txt") // dir itself is no pattern
	for i, name := range names {
		names[i] = filepath.Join(dir, name)
	}
	return names, err
}
