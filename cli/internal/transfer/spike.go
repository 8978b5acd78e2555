package transfer

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// SpikeSource is the Source and PolicySource for a server with SPIKE's protocol.
type SpikeSource struct{ Client *client.Client }

// ID implements Source.
func (SpikeSource) ID() string { return "spike" }

func (s SpikeSource) call(ctx context.Context, route, action string, request map[string]any, response any) error {
	err := s.Client.CallSpike(ctx, route, action, request, response)
	if secret.CodeOf(err) == secret.CodeUnavailable { // the code would stand for the target
		return fmt.Errorf("%w: %v", ErrSourceUnavailable, secret.InternalCause(err))
	}
	return err
}

// List implements Source.
func (s SpikeSource) List(ctx context.Context, _ *Report) ([]string, error) {
	var response struct{ Keys []string }
	err := s.call(ctx, types.SpikeRouteSecrets, "list", map[string]any{}, &response)
	if err != nil && secret.CodeOf(err) != secret.CodeNotFound {
		return nil, fmt.Errorf("listing the secrets of SPIKE: %w", err)
	}
	return response.Keys, nil
}

// Read implements Source. It asks for each number, because SPIKE on SQLite lists all versions under the number 0.
func (s SpikeSource) Read(ctx context.Context, name string) (Secret, error) {
	result := Secret{hidesDeletedVersions: true}
	var response struct {
		Versions map[secret.Version]struct{}
		Metadata struct{ CurrentVersion, OldestVersion, MaxVersions secret.Version }
	}
	err := s.call(ctx, types.SpikeRouteMetadata, "get", map[string]any{"path": name}, &response)
	if secret.CodeOf(err) == secret.CodeNotFound { // all versions are deleted
		return result, nil
	} else if err != nil {
		return result, err
	}
	m := response.Metadata
	result.Settings = &Settings{MaxVersions: int(m.MaxVersions)}
	last := m.CurrentVersion // like OldestVersion, it skips deleted versions
	for number := range response.Versions {
		last = max(last, number)
	}
	first := max(1, min(m.OldestVersion, last-min(last, m.MaxVersions)+1), last-min(last, maxKeptVersions))
	for number := first; number <= last; number++ {
		var version struct{ Data json.RawMessage }
		err := s.call(ctx, types.SpikeRouteSecrets, "get", map[string]any{"path": name, "version": number}, &version)
		switch {
		case secret.CodeOf(err) == secret.CodeNotFound:
			result.Versions = append(result.Versions, Version{Number: number, State: Deleted})
		case err != nil:
			return result, fmt.Errorf("version %d: %w", number, err)
		default:
			result.Versions = append(result.Versions, liveVersion(number, version.Data))
		}
	}
	return result, nil
}

// Policies implements PolicySource. It leaves out policies with a pattern that is not anchored.
func (s SpikeSource) Policies(ctx context.Context, report *Report) (policies []types.Policy, err error) {
	var response struct{ Policies []struct{ Name string } }
	err = s.call(ctx, types.SpikeRoutePolicy, "list", map[string]any{}, &response)
	if err != nil && secret.CodeOf(err) != secret.CodeNotFound {
		return nil, fmt.Errorf("listing the policies of SPIKE: %w", err)
	}
	for _, listed := range response.Policies {
		p, err := s.readPolicy(ctx, listed.Name)
		if err != nil {
			if err := report.addUnlessFatal("policy", listed.Name, err); err != nil {
				return nil, err
			}
			continue
		}
		policies = append(policies, p)
		if losesSystemPath(p.Path) {
			report.addNote("policy", p.Name,
				"here it grants nothing below spike/system/; that takes a policy of its own")
		}
	}
	return policies, nil
}

func (s SpikeSource) readPolicy(ctx context.Context, name string) (types.Policy, error) {
	var response struct {
		SPIFFEID    string   `json:"spiffiedPattern"` // sic
		Path        string   `json:"pathPattern"`
		Permissions []string `json:"permissions"`
	}
	if err := s.call(ctx, types.SpikeRoutePolicy, "get", map[string]any{"id": name}, &response); err != nil {
		return types.Policy{}, err
	}
	id, idErr := policy.ParseSpikePattern(fmt.Sprintf("spiffeidPattern %q", response.SPIFFEID), response.SPIFFEID, true)
	path, pathErr := policy.ParseSpikePattern(fmt.Sprintf("pathPattern %q", response.Path), response.Path, false)
	return types.Policy{Name: name, SPIFFEID: id, Path: path, Permissions: response.Permissions},
		cmp.Or(idErr, pathErr)
}

// losesSystemPath reports whether a pattern matches a reserved path on which it grants nothing here. It asks the
// cluster's own decision, because an expression can spell "spike/system" in many ways.
func losesSystemPath(pattern secret.Pattern) bool {
	caller := secret.Caller{ID: "spiffe://example.org/probe"}
	re, regexpErr := regexp.Compile(pattern.Text)
	compiled, err := policy.Compile(secret.Policy{
		Name:        "probe",
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: caller.ID},
		Path:        pattern,
		Permissions: secret.Read,
	})
	return regexpErr == nil && err == nil && slices.ContainsFunc(secret.SystemPaths, func(p secret.Path) bool {
		return re.MatchString(string(p)) && !policy.NewSet(compiled).Decide(caller, secret.Read, p).Allowed
	})
}
