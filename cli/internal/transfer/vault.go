package transfer

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// VaultSource is the Source for KV engines of Vault.
type VaultSource struct {
	client *VaultClient
	prefix string // what Vault's paths have before the names: a folder with its slash, or "" for all engines
	mounts []vaultEngine
}

type vaultEngine struct {
	VaultMount
	config vaultSettings // set by List
}

// vaultSettings are the settings of a secret, or of an engine of version 2.
type vaultSettings struct {
	MaxVersions int    `json:"max_versions"`
	CASRequired bool   `json:"cas_required"`
	DeleteAfter string `json:"delete_version_after"`
}

// builtInEngineTypes are the engines that each Vault has.
var builtInEngineTypes = []string{"system", "identity", "cubbyhole", "agent_registry"}

// vaultDefaultMaxVersions is what Vault keeps if neither the engine nor the secret has a limit.
const vaultDefaultMaxVersions = 10

// NewVaultSource returns the secrets below folder, which is a mount or a folder in one. Their names begin after it.
// An empty folder stands for all engines.
func NewVaultSource(ctx context.Context, client *VaultClient, folder string) (*VaultSource, error) {
	mounts, err := client.Mounts(ctx)
	if err != nil {
		return nil, err
	}
	s := &VaultSource{client: client, prefix: strings.TrimPrefix(strings.Trim(folder, "/")+"/", "/")}
	for _, path := range slices.Sorted(maps.Keys(mounts)) {
		if strings.HasPrefix(path, s.prefix) || strings.HasPrefix(s.prefix, path) {
			s.mounts = append(s.mounts, vaultEngine{VaultMount: mounts[path]})
		}
	}
	if len(s.mounts) == 0 {
		return nil, fmt.Errorf("the token has no right on an engine at %q; see 'vault secrets list' and "+
			"'vault token lookup'", folder)
	}
	return s, nil
}

// ID implements Source. It leaves out the address, which changes with a tunnel or a failover.
func (s *VaultSource) ID() string {
	if mount := s.mounts[0]; strings.HasPrefix(s.prefix, mount.Path) {
		return "vault " + mount.Accessor + " " + s.prefix[len(mount.Path):]
	}
	return "vault " + s.client.namespace + " " + s.prefix
}

// List implements Source.
func (s *VaultSource) List(ctx context.Context, report *Report) (names []string, err error) {
	for i := range s.mounts {
		engine := &s.mounts[i]
		isBuiltIn := slices.Contains(builtInEngineTypes, strings.TrimPrefix(engine.Type, "ns_"))
		switch engine.KVVersion() {
		case 0:
			if !isBuiltIn || s.prefix != "" {
				report.addProblem("engine", engine.Path, fmt.Errorf("its type is %s; only KV is imported", engine.Type))
			}
			continue
		case 2:
			if err := s.client.get(ctx, engine.Path+"config", "", &engine.config); errors.Is(err, errVaultDenied) {
				report.addProblem("engine", engine.Path,
					fmt.Errorf("its settings are left out: reading %sconfig: %w", engine.Path, err))
			} else if err != nil {
				return nil, fmt.Errorf("reading %sconfig: %w", engine.Path, err)
			}
		}
		found, err := s.listEngine(ctx, engine.VaultMount, report)
		if err != nil {
			return nil, err
		}
		names = append(names, found...)
	}
	if len(names) == 0 && len(report.Problems) == 0 {
		return nil, fmt.Errorf("there are no secrets in the folder %q of Vault; see 'vault kv list'", s.prefix)
	}
	return names, nil
}

func (s *VaultSource) listEngine(ctx context.Context, mount VaultMount, report *Report) (names []string, err error) {
	endpoint := mount.Path
	if mount.KVVersion() == 2 {
		endpoint += "metadata/"
	}
	// One of the two begins with the other, so the greater one is the longer one.
	for folders := []string{max(mount.Path, s.prefix)}; len(folders) > 0; folders = folders[1:] {
		folder := folders[0]
		var keys []string
		if _, err = secret.ParsePrefix(folder); err == nil { // this also bounds the depth
			keys, err = s.client.list(ctx, endpoint+folder[len(mount.Path):])
		}
		if err := report.addUnlessFatal("folder", folder, err); err != nil {
			return nil, err
		}
		for _, key := range keys {
			if strings.HasSuffix(key, "/") {
				folders = append(folders, folder+key)
			} else {
				names = append(names, (folder + key)[len(s.prefix):])
			}
		}
	}
	return names, nil
}

// Read implements Source.
func (s *VaultSource) Read(ctx context.Context, name string) (Secret, error) {
	path := s.prefix + name
	engine := s.mounts[slices.IndexFunc(s.mounts, func(e vaultEngine) bool { return strings.HasPrefix(path, e.Path) })]
	if engine.KVVersion() == 2 {
		return s.readVersions(ctx, engine, path[len(engine.Path):])
	}
	var object json.RawMessage
	if err := s.client.get(ctx, path, "", &object); err != nil {
		return Secret{}, err
	}
	return Secret{Versions: []Version{liveVersion(1, object)}, isUnversioned: true}, nil
}

func (s *VaultSource) readVersions(ctx context.Context, engine vaultEngine, name string) (Secret, error) {
	var metadata struct {
		vaultSettings
		Created  time.Time         `json:"created_time"`
		Custom   map[string]string `json:"custom_metadata"`
		Versions map[secret.Version]struct {
			Deletion  string `json:"deletion_time"` // empty, in the past, or in the future
			Destroyed bool
		}
	}
	if err := s.client.get(ctx, engine.Path+"metadata/"+name, "", &metadata); err != nil {
		return Secret{}, fmt.Errorf("metadata: %w", err)
	}
	settings, err := effectiveSettings(engine.config, metadata.vaultSettings)
	if err != nil {
		return Secret{}, err
	}
	maps.Copy(settings.Custom, metadata.Custom)
	result := Secret{Created: metadata.Created, Settings: settings}
	for _, number := range slices.Sorted(maps.Keys(metadata.Versions)) {
		info, v := metadata.Versions[number], Version{Number: number, State: Destroyed}
		if !info.Destroyed {
			if v, err = s.readVersion(ctx, engine.Path+"data/"+name, number, info.Deletion); err != nil {
				return Secret{}, fmt.Errorf("version %d: %w", number, err)
			}
		}
		result.Versions = append(result.Versions, v)
	}
	return result, nil
}

// readVersion asks for a version even if it has a time of deletion, so that Vault's clock decides.
func (s *VaultSource) readVersion(
	ctx context.Context, path string, number secret.Version, deletion string,
) (Version, error) {
	var response struct{ Data json.RawMessage }
	err := s.client.get(ctx, path, fmt.Sprintf("version=%d", number), &response)
	if errors.Is(err, errVaultNotFound) && deletion != "" {
		return Version{Number: number, State: Deleted}, nil
	}
	v := liveVersion(number, response.Data)
	if err == nil && deletion != "" {
		v.Expires, err = time.Parse(time.RFC3339Nano, deletion)
	}
	return v, err
}

// effectiveSettings combines the settings of an engine and of a secret as Vault does.
func effectiveSettings(engine, own vaultSettings) (*Settings, error) {
	s := &Settings{
		MaxVersions: cmp.Or(max(engine.MaxVersions, own.MaxVersions), vaultDefaultMaxVersions),
		CASRequired: engine.CASRequired || own.CASRequired,
		Custom:      map[string]string{},
	}
	for _, text := range []string{engine.DeleteAfter, own.DeleteAfter} {
		duration, err := time.ParseDuration(cmp.Or(text, "0s"))
		if err != nil {
			return nil, fmt.Errorf("delete_version_after: %w", err)
		}
		if duration < 0 { // the engine has turned the deletion off
			break
		}
		if seconds := uint64(duration / time.Second); seconds > 0 {
			s.DeleteAfterSeconds = min(seconds, cmp.Or(s.DeleteAfterSeconds, seconds))
		}
	}
	return s, nil
}
