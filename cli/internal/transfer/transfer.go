// Package transfer moves secrets and policies into a cluster, and out of it.
//
// A Source is Vault, SPIKE, an export file or a cluster. Sources are only read. Import is the same for all of them,
// and guarantees:
//
//   - It changes no version that it cannot trace to the source, unless Options.Overwrite is set.
//   - It keeps no state outside the cluster. After a crash at any step, the same import completes the work.
//   - It reads back each secret that it has changed.
//
// Reports and errors hold names, but never values.
package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Source is a set of secrets. Read is called concurrently.
type Source interface {
	// ID tells this source from others. It is the same in each run.
	ID() string
	// List returns the names of the secrets. It adds to report what it cannot list.
	List(ctx context.Context, report *Report) ([]string, error)
	// Read returns a secret that List has named.
	Read(ctx context.Context, name string) (Secret, error)
}

// PolicySource is a Source that also has policies.
type PolicySource interface {
	// Policies returns the policies that have the same meaning in a cluster. It adds the others to report.
	Policies(ctx context.Context, report *Report) ([]types.Policy, error)
}

// ErrSourceUnavailable means that the source does not answer. It ends an import.
var ErrSourceUnavailable = errors.New("the source is unavailable")

// Secret is a secret with its history. Its JSON is part of the format of export files.
type Secret struct {
	// Created tells the secret from an earlier one of the same name. It is zero if the source does not know it.
	Created  time.Time `json:"createdTime,omitzero"`
	Settings *Settings `json:"settings,omitempty"` // nil if the source has none
	Versions []Version `json:"versions"`           // ascending; pruned ones are missing

	isUnversioned        bool // the source has only the current values, which are the only element of Versions
	hidesDeletedVersions bool // deleted versions may follow the last element of Versions
}

// Settings are the settings and the custom metadata of a secret, as in types.MetadataResponse.
type Settings struct {
	MaxVersions        int               `json:"maxVersions"`
	CASRequired        bool              `json:"casRequired"`
	DeleteAfterSeconds uint64            `json:"deleteAfterSeconds"`
	Custom             map[string]string `json:"custom,omitzero"` // nil if the source has no custom metadata
}

// State is the state of a version.
type State string

// The states. No source reveals the values of a deleted version.
const (
	Live      State = "live"
	Deleted   State = "deleted"
	Destroyed State = "destroyed"
)

// Version is one version of a secret.
type Version struct {
	Number  secret.Version `json:"version"`
	State   State          `json:"state"`
	Created time.Time      `json:"createdTime,omitzero"`
	Expires time.Time      `json:"expiresTime,omitzero"` // time at which a live version will be deleted
	Values  secret.Values  `json:"values,omitzero"`      // only of a live version
	Binary  []string       `json:"binary,omitempty"`     // keys whose values are base64 of bytes; only in files

	parseErr error // reason why a live version has no Values
}

// liveVersion returns the version whose values are this JSON object.
func liveVersion(number secret.Version, object []byte) Version {
	values, err := secret.ParseValues(object, nil)
	return Version{Number: number, State: Live, Values: values, parseErr: err}
}

// newest returns the highest version number, or 0.
func (s Secret) newest() secret.Version {
	if len(s.Versions) == 0 {
		return 0
	}
	return s.Versions[len(s.Versions)-1].Number
}

// version returns the version with this number. Its State is empty if there is none.
func (s Secret) version(number secret.Version) Version {
	at, ok := slices.BinarySearchFunc(s.Versions, number, func(v Version, n secret.Version) int {
		return cmp.Compare(v.Number, n)
	})
	switch {
	case ok:
		return s.Versions[at]
	case s.hidesDeletedVersions && number > s.newest():
		return Version{Number: number, State: Deleted}
	}
	return Version{Number: number}
}

// Report is the result of an import or an export. Its methods are safe for concurrent use.
type Report struct {
	DryRun   bool   `json:"dryRun"`
	Secrets  Counts `json:"secrets"`
	Policies Counts `json:"policies"`
	// Problems are the things that were not taken.
	Problems []Finding `json:"problems"`
	// Notes are differences that no repetition removes, and that need no action.
	Notes []Finding `json:"notes"`

	mu sync.Mutex // guards all fields while a transfer runs
}

// Counts are numbers of secrets or of policies.
type Counts struct {
	Created   int `json:"created"`
	Updated   int `json:"updated"`
	Unchanged int `json:"unchanged"`
}

// Finding is a statement about one thing of the source.
type Finding struct {
	Kind   string `json:"kind"` // "secret", "folder", "engine" or "policy"
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

func newReport() *Report { return &Report{Problems: []Finding{}, Notes: []Finding{}} }

func (r *Report) addProblem(kind, name string, reason error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.Problems = append(r.Problems, Finding{kind, name, reason.Error()})
}

func (r *Report) addNote(kind, name, format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.Notes = append(r.Notes, Finding{kind, name, fmt.Sprintf(format, args...)})
}

func (r *Report) increment(counter *int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	*counter++
}

// addUnlessFatal makes a problem of err, if that concerns only one thing. It returns an err that concerns all.
func (r *Report) addUnlessFatal(kind, name string, err error) error {
	switch secret.CodeOf(err) {
	case "":
		return nil
	case secret.CodeUnavailable, secret.CodeSealed, secret.CodeOverloaded, secret.CodeOutcomeUnknown:
		return err
	}
	if errors.Is(err, ErrSourceUnavailable) || errors.Is(err, context.Canceled) {
		return err
	}
	r.addProblem(kind, name, err)
	return nil
}

func (r *Report) sort() {
	for _, findings := range [][]Finding{r.Problems, r.Notes} {
		slices.SortStableFunc(findings, func(a, b Finding) int {
			return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
		})
	}
}

// noteDeletedVersions reports the versions whose values stay behind.
func (r *Report) noteDeletedVersions(name string, s Secret) {
	var numbers []secret.Version
	for _, v := range s.Versions {
		if v.State == Deleted {
			numbers = append(numbers, v.Number)
		}
	}
	if numbers != nil {
		r.addNote("secret", name, "the values of the deleted versions %v cannot be read at the source", numbers)
	}
}
