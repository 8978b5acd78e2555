// Package userconfig stores the contexts and the sessions of one user of spikectl.
//
// Files have mode 0600, and are replaced atomically. Each session has a file of its own, so that logins at different
// clusters can run at once. Of two changes of the contexts at once, one may be lost.
package userconfig

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	jsonv2 "github.com/go-json-experiment/json"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// DirEnv names the directory of the files. The default is spikectl in os.UserConfigDir.
const DirEnv = "SPIKE_CONFIG_DIR"

const contextsFile, sessionsDir = "contexts.json", "sessions"

// Context has the settings for one cluster. Each field is the value of a flag of spikectl.
type Context struct {
	Addresses []string `json:"addresses"`
	Gateways  []string `json:"gateways,omitempty"`
	TrustRoot string   `json:"trustRoot,omitempty"`
	Socket    string   `json:"socket,omitempty"`
	SPIFFEID  string   `json:"spiffeId,omitempty"`
	CertFile  string   `json:"cert,omitempty"`
	KeyFile   string   `json:"key,omitempty"`
	CAFile    string   `json:"ca,omitempty"`
}

// Contexts are all contexts of the user.
type Contexts struct {
	Current string             `json:"current,omitempty"`
	ByName  map[string]Context `json:"contexts"`
}

// Session is the result of a login.
type Session struct {
	// Addresses are the only peers that may get the token, as https://host:port.
	Addresses []string  `json:"addresses"`
	Token     string    `json:"token"`
	SPIFFEID  string    `json:"spiffeId"`
	Expires   time.Time `json:"expires"`

	file string
}

// LoadContexts returns the contexts. A user without the file has none.
func LoadContexts() (contexts Contexts, err error) {
	if name, exists := findFile(contextsFile); exists {
		err = readFile(name, &contexts)
	}
	if contexts.ByName == nil {
		contexts.ByName = map[string]Context{}
	}
	return contexts, err
}

// Save replaces all contexts.
func (c Contexts) Save() error { return writeFile(contextsFile, c) }

// FindSessions returns the sessions that have at least one of the addresses.
func FindSessions(addresses []string) (found []Session, err error) {
	dir, exists := findFile(sessionsDir)
	if !exists || len(addresses) == 0 {
		return nil, nil
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		session := Session{file: filepath.Join(dir, entry.Name())}
		if filepath.Ext(session.file) != ".json" {
			continue
		}
		if err := readFile(session.file, &session); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		if slices.ContainsFunc(addresses, session.HasAddress) {
			found = append(found, session)
		}
	}
	return found, nil
}

// HasAddress reports whether the token may be sent to this address.
func (s Session) HasAddress(address string) bool { return slices.Contains(s.Addresses, address) }

// Save stores the session, and deletes those that share an address with it.
func (s Session) Save() error {
	previous, err := FindSessions(s.Addresses)
	if err != nil {
		return err
	}
	sum := sha256.Sum256([]byte(strings.Join(s.Addresses, ",")))
	name := fmt.Sprintf("%x.json", sum[:16])
	if err := writeFile(filepath.Join(sessionsDir, name), s); err != nil {
		return err
	}
	for _, other := range previous {
		if filepath.Base(other.file) != name {
			err = cmp.Or(err, other.Delete())
		}
	}
	return err
}

// Delete removes the file of a session from FindSessions.
func (s Session) Delete() error { return durable.Remove(s.file) }

func pathOf(name string) (string, error) {
	if dir := os.Getenv(DirEnv); dir != "" {
		return filepath.Join(dir, name), nil
	}
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("there is no directory for the configuration: %w; set %s", err, DirEnv)
	}
	return filepath.Join(dir, "spikectl", name), nil
}

// findFile returns the path of a file. Services often have no home, or that of another user, and then have no files.
func findFile(name string) (path string, exists bool) {
	path, err := pathOf(name)
	if err != nil {
		return "", false
	}
	_, err = os.Stat(path)
	isAbsent := errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.ENOTDIR)
	return path, !isAbsent
}

func readFile(path string, value any) error {
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if jsonv2.Unmarshal(content, value, jsonv2.RejectUnknownMembers(true)) != nil { // the error could quote a token
		return fmt.Errorf("%s is damaged, or is from a newer spikectl; correct or delete it", path)
	}
	return nil
}

func writeFile(name string, value any) error {
	path, err := pathOf(name)
	if err != nil {
		return err
	}
	content, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	if err := durable.MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return durable.Replace(path, append(content, '\n'))
}
