package vault

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// Mount shows a folder of the secrets as a KV engine of version 2.
type Mount struct {
	Name   string // path of the engine, such as "secret" or "kv/prod"
	Folder string // "" for the whole tree
}

const transitMount = "transit"

var mountNamePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._-]*(/[A-Za-z0-9_][A-Za-z0-9._-]*)*$`)

// ParseMounts reads a list of NAME=FOLDER, separated by commas. An empty FOLDER is the whole tree.
func ParseMounts(text string) (mounts []Mount, err error) {
	taken := []string{"sys", "auth", transitMount}
	for item := range strings.SplitSeq(text, ",") {
		name, folder, hasFolder := strings.Cut(strings.TrimSpace(item), "=")
		name, folder = strings.TrimSuffix(name, "/"), strings.TrimSuffix(folder, "/")
		if _, err := secret.ParsePrefix(folder); err != nil || !hasFolder || !mountNamePattern.MatchString(name) {
			return nil, fmt.Errorf("%q is not NAME=FOLDER, or NAME= for the whole tree", item)
		}
		if secret.Path(folder).IsReserved() {
			return nil, errors.New("the folder spike/system holds no secrets")
		}
		for _, other := range taken {
			if isWithin(name, other) || isWithin(other, name) {
				return nil, fmt.Errorf("the mount %q overlaps with %q", name, other)
			}
		}
		mounts, taken = append(mounts, Mount{name, folder}), append(taken, name)
	}
	return mounts, nil
}

// isWithin reports whether path is folder, or below it.
func isWithin(path, folder string) bool { return strings.HasPrefix(path+"/", folder+"/") }

// prefix returns what the paths of the mount's secrets begin with.
func (m Mount) prefix() string { return strings.TrimPrefix(m.Folder+"/", "/") }

// secretPath returns the path of the secret that the mount shows at name. It judges the decoded name, once.
func (m Mount) secretPath(name string) (string, error) {
	if _, err := secret.ParsePath(name); err != nil {
		return "", err
	}
	path, err := secret.ParsePath(m.prefix() + name)
	return string(path), err
}

func describeMount(name string) object {
	id := sha256.Sum256([]byte(name))
	kind, description, options := "kv", "key/value secret storage", object{"version": "2"}
	if name == transitMount {
		kind, description, options = "transit", "", object{}
	}
	mount := object{
		"type":                    kind,
		"description":             description,
		"options":                 options,
		"accessor":                kind + "_" + hex.EncodeToString(id[:4]),
		"uuid":                    formatUUID([16]byte(id[:16])),
		"config":                  object{"default_lease_ttl": 0, "force_no_cache": false, "max_lease_ttl": 0},
		"external_entropy_access": false,
		"local":                   false,
		"seal_wrap":               false,
		"plugin_version":          "",
		"running_plugin_version":  "v" + reportedVersion,
		"running_sha256":          "",
	}
	if name != transitMount {
		mount["deprecation_status"] = "supported"
	}
	return mount
}

func formatUUID(id [16]byte) string {
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}

func (h *handlers) mountNames() []string {
	names := []string{transitMount}
	for _, mount := range h.Mounts {
		names = append(names, mount.Name)
	}
	return names
}

// findMount returns the name of the mount that a path is in.
func (h *handlers) findMount(path string) (name string, ok bool) {
	names := h.mountNames()
	if i := slices.IndexFunc(names, func(name string) bool { return isWithin(path, name) }); i >= 0 {
		return names[i], true
	}
	return "", false
}

// getMountOfPath tells every authenticated caller which engine serves a path. Clients ask that before each read.
func (h *handlers) getMountOfPath(r *request) error {
	if err := h.Store.ConfirmSession(r.Context(), r.Request); err != nil {
		return err
	}
	name, ok := h.findMount(r.HTTP.PathValue("path"))
	if !ok {
		return newStatusError(http.StatusForbidden, "preflight capability check returned 403: no mount has this "+
			"path; the mounts are "+strings.Join(h.mountNames(), ", "))
	}
	data := describeMount(name)
	data["path"] = name + "/"
	return r.respond(data, nil)
}

func (h *handlers) listOwnMounts(r *request) error {
	return r.respond(object{"secret": h.describeMounts(), "auth": object{}},
		h.Store.ConfirmSession(r.Context(), r.Request))
}

func (h *handlers) describeMounts() object {
	mounts := object{}
	for _, name := range h.mountNames() {
		mounts[name+"/"] = describeMount(name)
	}
	return mounts
}

// getMounts serves sys/mounts and the paths below it. As in Vault, applications have no right to them.
func (h *handlers) getMounts(r *request) error {
	if r.HTTP.Method != http.MethodGet {
		return errAdministration
	}
	if err := h.Store.ConfirmSession(r.Context(), r.Request); err != nil {
		return err
	}
	if !h.Store.CanListAll(r.Context(), r.Request.Caller) {
		return secret.Errorf(secret.CodeDenied, "the list of mounts needs the right list on spike/system/secret")
	}
	path := strings.TrimSuffix(r.HTTP.PathValue("path"), "/")
	switch name, _ := h.findMount(path); {
	case path == "":
		return r.respondFlattened(h.describeMounts())
	case path == name:
		return r.respondFlattened(describeMount(name))
	case path == name+"/tune":
		const vaultDefaultTTL = 32 * 24 * 3600 // nothing here has a lease
		mount := describeMount(name)
		return r.respondFlattened(object{
			"default_lease_ttl": vaultDefaultTTL,
			"max_lease_ttl":     vaultDefaultTTL,
			"force_no_cache":    false,
			"description":       mount["description"],
			"options":           mount["options"],
		})
	}
	return newStatusError(http.StatusBadRequest, "no secret engine mount at this path")
}
