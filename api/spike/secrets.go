package spike

import (
	"context"
	"encoding/json"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

type (
	getSecretRequest struct {
		Path    string `json:"path"`
		Version int    `json:"version"`
	}
	getSecretResponse struct {
		Data json.RawMessage `json:"data"`
		errorBody
	}
	putSecretRequest struct {
		Path   string         `json:"path"`
		Values requiredValues `json:"values"`
		Err    string         `json:"err"` // unused, but part of the SDK's request
	}
	versionsRequest struct {
		Path     string `json:"path"`
		Versions []int  `json:"versions"`
	}
	listSecretsResponse struct {
		Paths []string `json:"keys"`
		errorBody
	}
	metadataResponse struct {
		Versions map[secret.Version]versionInfo `json:"versions,omitempty"`
		Metadata secretInfo                     `json:"metadata"`
		errorBody
	}
	versionInfo struct {
		Created time.Time      `json:"createdTime"`
		Version secret.Version `json:"version"`
		Deleted *time.Time     `json:"deletedTime"`
	}
	secretInfo struct {
		CurrentVersion secret.Version `json:"currentVersion"`
		OldestVersion  secret.Version `json:"oldestVersion"`
		Created        time.Time      `json:"createdTime"`
		Updated        time.Time      `json:"updatedTime"`
		MaxVersions    int            `json:"maxVersions"`
	}
)

// requiredValues are the values of a put. The SDK always sends the field. A request without it is probably a get or a
// delete that has lost its action.
type requiredValues struct {
	values    secret.Values
	isPresent bool
}

func (v *requiredValues) UnmarshalJSON(object []byte) error {
	v.isPresent = true
	return v.values.UnmarshalJSON(object)
}

func (h *handlers) putSecret(ctx context.Context, r store.Request, q putSecretRequest) (errorBody, error) {
	switch {
	case !q.Values.isPresent:
		return errorBody{}, secret.Invalid("values", "the field is missing; write an empty secret as {}")
	case !hasOnlyText(q.Values.values):
		return errorBody{}, secret.Invalid("values", "must all be strings in the SPIKE protocol")
	}
	_, err := h.Store.PutSecret(ctx, r, q.Path, q.Values.values, nil)
	return errorBody{}, err
}

// getSecret returns every value as a string, because SPIKE's clients know no other type. Bytes already are strings of
// base64.
func (h *handlers) getSecret(ctx context.Context, r store.Request, q getSecretRequest) (getSecretResponse, error) {
	v, err := h.Store.GetSecret(ctx, r, q.Path, parseVersion(q.Version))
	if err != nil {
		return getSecretResponse{}, err
	}
	values, err := secret.ParseValues(v.JSON, nil)
	if err != nil || hasOnlyText(values) {
		return getSecretResponse{Data: v.JSON}, err
	}
	data, err := secret.Texts(values.Texts()).MarshalJSON()
	return getSecretResponse{Data: data}, err
}

func hasOnlyText(values secret.Values) bool {
	for _, value := range values {
		if !value.IsText() {
			return false
		}
	}
	return true
}

func (h *handlers) deleteVersions(ctx context.Context, r store.Request, q versionsRequest) (errorBody, error) {
	_, err := h.Store.DeleteVersions(ctx, r, q.Path, parseVersions(q.Versions))
	return errorBody{}, err
}

func (h *handlers) undeleteVersions(ctx context.Context, r store.Request, q versionsRequest) (errorBody, error) {
	_, err := h.Store.UndeleteVersions(ctx, r, q.Path, parseVersions(q.Versions))
	return errorBody{}, err
}

func (h *handlers) getMetadata(ctx context.Context, r store.Request, q getSecretRequest) (metadataResponse, error) {
	m, err := h.Store.GetMetadata(ctx, r, q.Path, parseVersion(q.Version))
	response := metadataResponse{
		Versions: make(map[secret.Version]versionInfo, len(m.Versions)),
		Metadata: secretInfo{m.Current, m.OldestVersion, m.Created, m.Updated, m.MaxVersions},
	}
	for _, v := range m.Versions {
		info := versionInfo{Created: v.Created, Version: v.Version}
		if !v.DeletedAt.IsZero() {
			info.Deleted = new(v.DeletedAt)
		}
		response.Versions[v.Version] = info
	}
	return response, err
}

// listSecrets responds with all names at once.
func (h *handlers) listSecrets(x *api.Exchange) error {
	err := h.writeAllSecretPaths(x)
	if err != nil && !x.IsHeaderSent() {
		writeError(x, &listSecretsResponse{}, err)
		return nil
	}
	return err
}

func (h *handlers) writeAllSecretPaths(x *api.Exchange) error {
	if err := x.Decode(&struct{}{}, nullableFields...); err != nil {
		return err
	}
	names, err := h.Store.ListAll(x.Context(), x.Request)
	if err != nil {
		return err
	}
	return x.WriteList("keys", x.EncodePathBatches(names), nil)
}

// parseVersion maps a negative version, which SPIKE's clients never send, to one that cannot exist.
func parseVersion(n int) secret.Version {
	if n < 0 {
		return secret.Version(1) << 62
	}
	return secret.Version(n)
}

func parseVersions(list []int) []secret.Version {
	versions := make([]secret.Version, len(list))
	for i, n := range list {
		versions[i] = parseVersion(n)
	}
	return versions
}
