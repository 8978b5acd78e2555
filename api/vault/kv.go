package vault

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"math"
	"mime"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	// maxListKeys bounds the memory of one list. Vault's clients expect all keys at once.
	maxListKeys = 100_000
	// maxVersionsPerRequest is the store's limit.
	maxVersionsPerRequest = 1000
	// maxPatchAttempts bounds how often a patch starts again because of another writer.
	maxPatchAttempts = 16
)

// kvHandlers are the handlers of one mount.
type kvHandlers struct {
	*handlers
	mount Mount
}

func (h kvHandlers) routes() []api.Route {
	const read, write = "vault_read", "vault_write"
	secretRoute := func(methods []string, endpoint, label string, handle func(*request, string) error) api.Route {
		return newRoute(methods, h.mount.Name+"/"+endpoint+"/{path...}", label, func(r *request) error {
			if r.isList && endpoint == "metadata" {
				return h.list(r)
			}
			name := r.HTTP.PathValue("path")
			switch isFolder := name == "" || strings.HasSuffix(name, "/"); {
			case r.err != nil:
				return r.err
			case r.isList:
				return refuseVersion1Path(r)
			case isFolder && r.HTTP.Method == http.MethodGet: // clients read a name to learn whether it is a secret
				return errNotFound
			}
			path, err := h.mount.secretPath(name)
			if err != nil {
				return err
			}
			return handle(r, path)
		})
	}
	return []api.Route{
		secretRoute(readMethods, "data", read, h.getData),
		secretRoute(writeMethods, "data", write, h.putData),
		secretRoute(patchMethods, "data", write, h.patchData),
		secretRoute(deleteMethods, "data", write, h.deleteNewestVersion),
		secretRoute(readMethods, "subkeys", read, h.getSubkeys),
		secretRoute(writeMethods, "delete", write, changeVersionsHandler(h.Store.DeleteVersions)),
		secretRoute(writeMethods, "undelete", write, changeVersionsHandler(h.Store.UndeleteVersions)),
		secretRoute(writeMethods, "destroy", write, changeVersionsHandler(h.Store.DestroyVersions)),
		secretRoute(readMethods, "metadata", read, h.getMetadata),
		secretRoute(slices.Concat(writeMethods, patchMethods), "metadata", write, h.putMetadata),
		secretRoute(deleteMethods, "metadata", write, h.purge),
		newRoute(readMethods, h.mount.Name+"/metadata", read, h.list),
		newRoute(nil, h.mount.Name+"/config", "vault_sys", h.getConfig),
		newRoute(nil, h.mount.Name+"/{path...}", "other", refuseVersion1Path),
	}
}

func refuseVersion1Path(r *request) error {
	e := r.newEnvelope(nil)
	e.Warnings = []string{"Invalid path for a versioned K/V secrets engine. This mount has version 2: " +
		"put data/ or metadata/ after the name of the mount, or use 'vault kv get'."}
	r.WriteJSON(http.StatusNotFound, e)
	return nil
}

// orNotFound returns Vault's error for something that is missing, and other errors unchanged.
func orNotFound(err error) error {
	if secret.CodeOf(err) == secret.CodeNotFound {
		return errNotFound
	}
	return err
}

// ignoreNotFound is for deletions, which succeed in Vault if there is nothing to delete.
func ignoreNotFound(_ store.WriteResult, err error) error {
	if secret.CodeOf(err) == secret.CodeNotFound {
		return nil
	}
	return err
}

type versionState struct {
	CreatedTime  time.Time `json:"created_time"`
	DeletionTime string    `json:"deletion_time"` // of the past or the future; "" for none
	Destroyed    bool      `json:"destroyed"`
}

func stateOf(v store.VersionInfo) versionState {
	state := versionState{CreatedTime: v.Created, Destroyed: v.Destroyed}
	if at := cmp.Or(v.DeletedAt, v.ExpiresAt); !at.IsZero() && !v.Destroyed {
		state.DeletionTime = at.Format(time.RFC3339Nano)
	}
	return state
}

type versionMetadata struct {
	versionState
	CustomMetadata map[string]string `json:"custom_metadata"`
	Version        secret.Version    `json:"version"`
}

func metadataOf(v store.DescribedVersion) versionMetadata {
	return versionMetadata{stateOf(v.VersionInfo), nilIfEmpty(v.Custom), v.Version}
}

func nilIfEmpty(custom map[string]string) map[string]string {
	if len(custom) == 0 {
		return nil
	}
	return custom
}

func (h kvHandlers) getData(r *request, path string) error {
	return h.respondWithVersion(r, path, "data", func(values json.RawMessage) any { return values })
}

func (h kvHandlers) getSubkeys(r *request, path string) error {
	depth := cmp.Or(r.number("depth"), math.MaxUint64)
	return h.respondWithVersion(r, path, "subkeys", func(values json.RawMessage) any { return subkeys(values, depth) })
}

// subkeys returns the structure of a JSON object down to a depth, with null for each value.
func subkeys(value json.RawMessage, depth uint64) object {
	var fields map[string]json.RawMessage
	if depth == 0 || json.Unmarshal(value, &fields) != nil || fields == nil {
		return nil
	}
	keys := object{}
	for name, field := range fields {
		if keys[name] = nil; len(field) > len("{}") {
			keys[name] = subkeys(field, depth-1)
		}
	}
	return keys
}

// respondWithVersion sends what show makes of a version's values, in the given field. Clients tell a deleted version
// from a missing one by the metadata in the body of the 404.
func (h kvHandlers) respondWithVersion(r *request, path, field string, show func(json.RawMessage) any) error {
	number := secret.Version(r.number("version"))
	if r.err != nil {
		return r.err
	}
	v, err := h.Store.GetDescribedVersion(r.Context(), r.Request, path, number)
	if err != nil {
		return orNotFound(err)
	}
	if v.Plaintext == nil {
		r.WriteJSON(http.StatusNotFound, r.newEnvelope(object{field: nil, "metadata": metadataOf(v)}))
		return nil
	}
	defer clear(v.Plaintext)
	values, _, err := secret.ParsePlaintext(v.Plaintext)
	return r.respond(object{field: show(values), "metadata": metadataOf(v)}, err)
}

// writeParams returns the values of a put or a patch, and the version that it must follow, or nil.
func (r *request) writeParams() (values secret.Values, expected *secret.Version, err error) {
	if r.valueByName["data"] == nil {
		return nil, nil, newStatusError(http.StatusBadRequest, "no data provided")
	}
	if text := r.take("data"); text != nil {
		if values, err = secret.ParseValues(text, nil); err != nil {
			return nil, nil, err
		}
	}
	options := r.object("options")
	if options.has("cas") {
		n, err := strconv.ParseUint(options.text("cas"), 10, 63)
		if err != nil {
			return nil, nil, newStatusError(http.StatusBadRequest, "error parsing check-and-set parameter")
		}
		expected = new(secret.Version(n))
	}
	options.accept("cas")
	for _, name := range options.unusedNames() {
		r.ignored = append(r.ignored, "options."+name)
	}
	return values, expected, r.err
}

var (
	errCASMismatch = newStatusError(http.StatusBadRequest, "check-and-set parameter did not match the current version")
	errCASRequired = newStatusError(http.StatusBadRequest, "check-and-set parameter required for this call")
)

func (h kvHandlers) put(r *request, path string, values secret.Values, expected *secret.Version) error {
	v, err := h.Store.PutDescribedVersion(r.Context(), r.Request, path, values, expected)
	if e, ok := errors.AsType[*secret.Error](err); ok && e.Code == secret.CodeConflict {
		return errCASMismatch
	} else if ok && e.Reason == secret.ReasonVersionRequired {
		return errCASRequired
	}
	return r.respond(metadataOf(v), err)
}

func (h kvHandlers) putData(r *request, path string) error {
	values, expected, err := r.writeParams()
	if err != nil {
		return err
	}
	return h.put(r, path, values, expected)
}

func (r *request) checkMergePatch() error {
	if mediaType, _, _ := mime.ParseMediaType(r.HTTP.Header.Get("Content-Type")); mediaType !=
		"application/merge-patch+json" {
		return newStatusError(http.StatusUnsupportedMediaType,
			"PATCH requires Content-Type of application/merge-patch+json")
	}
	return nil
}

// patchData reads, merges, and writes with compare-and-set. So it needs the rights read and write.
func (h kvHandlers) patchData(r *request, path string) error {
	if err := r.checkMergePatch(); err != nil {
		return err
	}
	patch, expected, err := r.writeParams()
	if err != nil {
		return err
	}
	for range maxPatchAttempts {
		old, err := h.Store.GetDescribedVersion(r.Context(), r.Request, path, 0)
		switch {
		case secret.CodeOf(err) == secret.CodeNotFound:
			r.WriteBytes(http.StatusNotFound, api.MediaTypeJSON, nil)
			return nil
		case err != nil:
			return err
		case old.Plaintext == nil:
			r.WriteJSON(http.StatusNotFound, r.newEnvelope(metadataOf(old)))
			return nil
		}
		values, err := applyPatch(old.Plaintext, patch)
		clear(old.Plaintext)
		switch {
		case err != nil:
			return err
		case expected == nil && old.CASRequired:
			return errCASRequired
		case expected != nil && *expected != old.Version:
			return errCASMismatch
		}
		if err := h.put(r, path, values, &old.Version); err != errCASMismatch {
			return err
		}
	}
	return secret.Errorf(secret.CodeOverloaded, "other writers keep changing this secret; nothing was changed, retry")
}

// applyPatch returns the values of a stored version after a patch. Values that it does not name stay as they are.
func applyPatch(plaintext []byte, patch secret.Values) (secret.Values, error) {
	text, binaryKeys, err := secret.ParsePlaintext(plaintext)
	if err != nil {
		return nil, err
	}
	values, err := secret.ParseValues(text, binaryKeys)
	if err != nil {
		return nil, err
	}
	for key, change := range patch {
		if string(change.JSON()) == "null" {
			delete(values, key)
		} else if values[key], err = secret.JSON(mergePatch(values[key].JSON(), change.JSON())); err != nil {
			return nil, err
		}
	}
	if text, err = values.MarshalJSON(); err != nil {
		return nil, err
	}
	return secret.ParseValues(text, values.BinaryKeys()) // checks the limits of the whole
}

// mergePatch implements RFC 7396, and keeps numbers as they are written.
func mergePatch(target, patch json.RawMessage) json.RawMessage {
	var changes, fields map[string]json.RawMessage
	if json.Unmarshal(patch, &changes) != nil || changes == nil {
		return patch
	}
	if json.Unmarshal(target, &fields) != nil || fields == nil {
		fields = map[string]json.RawMessage{}
	}
	for name, change := range changes {
		if string(change) == "null" {
			delete(fields, name)
		} else {
			fields[name] = mergePatch(fields[name], change)
		}
	}
	merged, _ := secret.EncodeJSON(fields) // all fields are valid JSON
	return merged
}

func (h kvHandlers) deleteNewestVersion(r *request, path string) error {
	r.refuse("write the versions to the endpoint delete/", "version", "versions")
	if r.err != nil {
		return r.err
	}
	return r.respond(nil, ignoreNotFound(h.Store.DeleteVersions(r.Context(), r.Request, path, nil)))
}

func (h kvHandlers) purge(r *request, path string) error {
	r.refuse("this request removes all versions; write single ones to the endpoint destroy/", "version", "versions")
	if r.err != nil {
		return r.err
	}
	return r.respond(nil, ignoreNotFound(h.Store.PurgeSecret(r.Context(), r.Request, path)))
}

func changeVersionsHandler(
	change func(context.Context, store.Request, string, []secret.Version) (store.WriteResult, error),
) func(*request, string) error {
	return func(r *request, path string) error {
		var versions []secret.Version
		for _, text := range r.texts("versions", maxVersionsPerRequest) {
			for number := range strings.SplitSeq(text, ",") {
				n, err := strconv.ParseUint(strings.TrimSpace(number), 10, 63)
				if err != nil || n == 0 { // the store would take 0 for the newest, and Vault for none
					return secret.Invalid("versions", "must be numbers from 1")
				}
				versions = append(versions, secret.Version(n))
			}
		}
		if r.err != nil || len(versions) == 0 {
			return cmp.Or(r.err, newStatusError(http.StatusBadRequest, "No version number provided"))
		}
		return r.respond(nil, ignoreNotFound(change(r.Context(), r.Request, path, versions)))
	}
}

func (h kvHandlers) getMetadata(r *request, path string) error {
	m, err := h.Store.GetMetadata(r.Context(), r.Request, path, 0)
	if err != nil {
		return orNotFound(err)
	}
	versions := map[secret.Version]versionState{}
	for _, v := range m.Versions {
		versions[v.Version] = stateOf(v)
	}
	if m.HasDefaultMaxVersions {
		m.MaxVersions = 0
	}
	if m.OldestVersion == 1 { // Vault sets it only when it drops a version
		m.OldestVersion = 0
	}
	return r.respond(object{
		"cas_required":          m.CASRequired,
		"metadata_cas_required": false,
		"created_time":          m.Created,
		"updated_time":          m.Updated,
		"current_version":       m.Current,
		"oldest_version":        m.OldestVersion,
		"max_versions":          m.MaxVersions,
		"custom_metadata":       nilIfEmpty(m.Custom),
		"delete_version_after":  m.DeleteAfter.String(),
		"versions":              versions,
	}, nil)
}

// putMetadata serves PUT, which replaces the custom metadata, and PATCH, which merges it.
func (h kvHandlers) putMetadata(r *request, path string) error {
	isPatch := r.HTTP.Method == http.MethodPatch
	var change store.MetadataChange
	if r.has("max_versions") {
		change.MaxVersions = new(uint32(min(r.number("max_versions"), math.MaxUint32)))
	}
	if r.has("cas_required") {
		change.CASRequired = new(r.boolean("cas_required"))
	}
	if r.has("delete_version_after") {
		change.DeleteAfter = new(r.duration("delete_version_after"))
	}
	change.ReplaceCustom = r.has("custom_metadata") && !isPatch ||
		isPatch && string(r.valueByName["custom_metadata"]) == "null"
	custom := r.object("custom_metadata")
	change.Custom = map[string]*string{}
	for _, key := range custom.unusedNames() {
		if change.Custom[key] = nil; custom.has(key) {
			change.Custom[key] = new(custom.text(key))
		}
	}
	if custom.err != nil { // its message would quote the key
		r.fail("custom_metadata", "validation failed: each value must be a text")
	}
	r.refuse("metadata has no versions here", "metadata_cas", "metadata_cas_required")
	r.accept("max_versions", "cas_required", "delete_version_after") // those that are null
	if r.err != nil {
		return r.err
	}
	if isPatch {
		if err := r.checkMergePatch(); err != nil {
			return err
		}
	}
	isEmpty := change.MaxVersions == nil && change.CASRequired == nil && change.DeleteAfter == nil &&
		!change.ReplaceCustom
	change.MustExist = isPatch || isEmpty // without any setting, Vault creates nothing
	result, err := h.Store.PutMetadata(r.Context(), r.Request, path, change)
	if isPatch && secret.CodeOf(err) == secret.CodeNotFound {
		r.WriteBytes(http.StatusNotFound, api.MediaTypeJSON, nil)
		return nil
	}
	return r.respond(nil, ignoreNotFound(result, err))
}

func (h kvHandlers) list(r *request) error {
	if !r.isList {
		return errListOnly
	}
	query := store.ListQuery{Prefix: h.mount.prefix(), Folders: true, DenyOutsideRights: true}
	if name := r.HTTP.PathValue("path"); name != "" {
		path, err := h.mount.secretPath(strings.TrimSuffix(name, "/"))
		if err != nil {
			return err
		}
		query.Prefix = path + "/"
	}
	if after := r.text("after"); after != "" {
		query.After = query.Prefix + after
	}
	limit := int(min(cmp.Or(r.number("limit"), math.MaxUint64), maxListKeys+1))
	if r.err != nil {
		return r.err
	}
	var keys []string
	for hasMore := true; hasMore && len(keys) < limit; {
		query.Limit = min(limit-len(keys), store.MaxListLimit)
		names, err := h.Store.List(r.Context(), r.Request, query)
		for more := err == nil; more; {
			more, err = names.Next(r.Context(), func(paths []string) {
				for _, path := range paths {
					keys, query.After = append(keys, path[len(query.Prefix):]), path
				}
			})
		}
		if err != nil {
			return err
		}
		hasMore = names.HasMore
	}
	switch {
	case len(keys) == 0:
		return errNotFound
	case len(keys) > maxListKeys:
		return secret.Invalid("limit", "the folder has more than 100,000 keys; list it in pages with limit and after")
	}
	return r.respond(object{"keys": keys}, nil)
}

// getConfig reports that the engine adds no settings to those of each secret.
func (h kvHandlers) getConfig(r *request) error {
	if r.HTTP.Method != http.MethodGet {
		return newStatusError(http.StatusForbidden, "permission denied: a mount has no settings; "+
			"use the metadata of each secret, or the settings of the cluster")
	}
	return r.respond(
		object{"cas_required": false, "delete_version_after": "0s", "max_versions": 0, "metadata_cas_required": false},
		h.Store.ConfirmSession(r.Context(), r.Request))
}
