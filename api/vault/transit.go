package vault

import (
	"cmp"
	"encoding/base64"
	"math"
	"net/http"
	"strconv"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// transitKeyType is Vault's name for AES-256-GCM with a nonce of 96 bits.
const transitKeyType = "aes256-gcm96"

func (h *handlers) transitRoutes() []api.Route {
	route := func(methods []string, pattern string, handle func(*request) error) api.Route {
		return newRoute(methods, transitMount+"/"+pattern, "vault_transit", handle)
	}
	return []api.Route{
		route(writeMethods, "encrypt/{key}", h.transitHandler(store.TransitEncrypt, false)),
		route(writeMethods, "decrypt/{key}", h.transitHandler(store.TransitDecrypt, true)),
		route(writeMethods, "rewrap/{key}", h.transitHandler(store.TransitRewrap, false)),
		route(writeMethods, "datakey/plaintext/{key}", h.transitHandler(store.TransitDataKey, true)),
		route(writeMethods, "datakey/wrapped/{key}", h.transitHandler(store.TransitDataKey, false)),
		route(readMethods, "keys", h.listTransitKeys),
		route(readMethods, "keys/", h.listTransitKeys),
		route(readMethods, "keys/{key}", h.getTransitKey),
		route(writeMethods, "keys/{key}", h.createTransitKey),
		route(deleteMethods, "keys/{key}", refuseKeyDeletion),
		route(writeMethods, "keys/{key}/rotate", h.rotateTransitKey),
		route(writeMethods, "keys/{key}/config", h.configureTransitKey),
	}
}

// transitItem reads the parameters of one item.
func transitItem(p *params, op store.TransitOp) (item types.TransitRequest) {
	switch op {
	case store.TransitEncrypt:
		if !p.has("plaintext") {
			p.fail("plaintext", "missing plaintext to encrypt")
		}
		item.Plaintext = p.base64("plaintext")
	case store.TransitDataKey:
		item.Bits = int(min(p.number("bits"), math.MaxInt32))
	default:
		item.Ciphertext = p.text("ciphertext")
	}
	item.Context, item.AssociatedData = p.base64("context"), p.base64("associated_data")
	p.refuse("every encryption uses a random nonce", "nonce")
	return item
}

// errorOfTransitItem returns the first error of an item. The caller may name the key version that was used, and no
// other.
func errorOfTransitItem(p *params, result store.TransitResult) error {
	if version := p.number("key_version"); result.Err == nil && version != 0 && version != uint64(result.KeyVersion) {
		p.fail("key_version", "only the newest version encrypts")
	}
	return cmp.Or(p.err, result.Err)
}

func (h *handlers) transitHandler(op store.TransitOp, showsPlaintext bool) func(*request) error {
	describe := func(result types.TransitResponse) object {
		defer clear(result.Plaintext)
		data := object{}
		if op != store.TransitDecrypt {
			data["ciphertext"], data["key_version"] = result.Ciphertext, result.KeyVersion
		}
		if showsPlaintext {
			data["plaintext"] = base64.StdEncoding.EncodeToString(result.Plaintext)
		}
		return data
	}
	return func(r *request) error {
		r.refuse("the same plaintext never gives the same ciphertext", "convergent_encryption")
		r.checkKeyType()
		if r.has("batch_input") && op != store.TransitDataKey {
			return h.useTransitKeyForBatch(r, op, describe)
		}
		item := transitItem(r.params, op)
		defer clear(item.Plaintext)
		if r.err != nil {
			return r.err
		}
		results, err := h.Store.Transit(r.Context(), r.Request, op, r.HTTP.PathValue("key"),
			[]types.TransitRequest{item})
		if err != nil {
			return err
		}
		return r.respond(describe(results[0].TransitResponse), errorOfTransitItem(r.params, results[0]))
	}
}

// useTransitKeyForBatch responds with a result or an error for each item, and with status 400 if one has failed.
func (h *handlers) useTransitKeyForBatch(
	r *request, op store.TransitOp, describe func(types.TransitResponse) object,
) error {
	var items []types.TransitRequest
	var itemParams []*params
	for _, text := range r.list("batch_input", store.MaxTransitBatch) {
		p, err := parseObject("batch_input", text)
		if err != nil {
			return err
		}
		items, itemParams = append(items, transitItem(p, op)), append(itemParams, p)
		defer clear(items[len(items)-1].Plaintext)
	}
	partialFailureStatus := cmp.Or(r.number("partial_failure_response_code"), http.StatusBadRequest)
	r.refuse("put it into each item of batch_input", "context", "associated_data", "key_version", "nonce")
	if len(items) == 0 {
		r.fail("batch_input", "missing batch input to process")
	} else if partialFailureStatus < http.StatusOK || partialFailureStatus > 599 {
		r.fail("partial_failure_response_code", "must be a status from 200 to 599")
	}
	if r.err != nil {
		return r.err
	}
	results, err := h.Store.Transit(r.Context(), r.Request, op, r.HTTP.PathValue("key"), items)
	if err != nil {
		return err
	}
	described, failures := make([]object, len(results)), 0
	for i, result := range results {
		reference := itemParams[i].text("reference")
		described[i] = describe(result.TransitResponse)
		if err := errorOfTransitItem(itemParams[i], result); err != nil {
			described[i] = object{"error": r.PublicError(err).Error()}
			if failures++; op == store.TransitDecrypt {
				described[i]["plaintext"] = ""
			}
		}
		described[i]["reference"] = reference
		if names := itemParams[i].unusedNames(); len(names) > 0 && len(r.ignored) < maxParams {
			r.ignored = append(r.ignored, "batch_input."+strconv.Itoa(i)+"."+names[0])
		}
	}
	status := http.StatusOK
	if failures == len(results) {
		status = http.StatusBadRequest
	} else if failures > 0 {
		status = int(partialFailureStatus)
	}
	r.WriteJSON(status, r.newEnvelope(object{"batch_results": described}))
	return nil
}

func (r *request) checkKeyType() {
	if kind := r.text("type"); kind != "" && kind != transitKeyType {
		r.fail("type", "only "+transitKeyType+" is supported")
	}
}

func describeTransitKey(key types.TransitKey) object {
	versions := map[int]int64{}
	for i, created := range key.VersionTimes {
		if i+1 >= key.MinDecryptionVersion {
			versions[i+1] = created.Unix()
		}
	}
	return object{
		"name":                   key.Name,
		"type":                   transitKeyType,
		"keys":                   versions,
		"latest_version":         len(key.VersionTimes),
		"min_decryption_version": key.MinDecryptionVersion,
		"min_encryption_version": 0,
		"min_available_version":  0,
		"auto_rotate_period":     0,
		"allow_plaintext_backup": false,
		"deletion_allowed":       false,
		"derived":                false,
		"exportable":             false,
		"soft_deleted":           false,
		"imported_key":           false,
		"supports_encryption":    true,
		"supports_decryption":    true,
		"supports_derivation":    true,
		"supports_signing":       false,
	}
}

func (h *handlers) getTransitKey(r *request) error {
	if r.isList {
		return errListForbidden
	}
	key, err := h.Store.GetTransitKey(r.Context(), r.Request, r.HTTP.PathValue("key"))
	return r.respond(describeTransitKey(key), orNotFound(err))
}

func (h *handlers) listTransitKeys(r *request) error {
	if !r.isList {
		return errListOnly
	}
	keys, err := h.Store.ListTransitKeys(r.Context(), r.Request)
	if err != nil || len(keys) == 0 {
		return cmp.Or(err, errNotFound)
	}
	var names []string
	for _, key := range keys {
		names = append(names, key.Name)
	}
	return r.respond(object{"keys": names}, nil)
}

// refuseKeySettings refuses the settings that no key has here.
func (r *request) refuseKeySettings() {
	r.refuse("a key never leaves the cluster", "exportable", "allow_plaintext_backup")
	r.refuse("write to keys/NAME/rotate on a schedule", "auto_rotate_period")
	r.refuse("a key cannot be destroyed; retire its versions with min_decryption_version", "deletion_allowed")
}

func (h *handlers) createTransitKey(r *request) error {
	r.checkKeyType()
	r.refuseKeySettings()
	r.refuse("every key takes an optional context, and a random nonce", "derived", "convergent_encryption", "key_size")
	if r.err != nil {
		return r.err
	}
	key, err := h.Store.CreateTransitKey(r.Context(), r.Request, r.HTTP.PathValue("key"))
	return r.respond(describeTransitKey(key), err)
}

func (h *handlers) rotateTransitKey(r *request) error {
	key, err := h.Store.RotateTransitKey(r.Context(), r.Request, r.HTTP.PathValue("key"))
	return r.respond(describeTransitKey(key), err)
}

func (h *handlers) configureTransitKey(r *request) error {
	name, hasVersion := r.HTTP.PathValue("key"), r.has("min_decryption_version")
	version := int(min(max(r.number("min_decryption_version"), 1), math.MaxInt32))
	r.refuseKeySettings()
	r.refuse("only the newest version encrypts", "min_encryption_version")
	if r.err != nil {
		return r.err
	}
	if !hasVersion {
		key, err := h.Store.GetTransitKey(r.Context(), r.Request, name)
		return r.respond(describeTransitKey(key), err)
	}
	key, err := h.Store.ConfigureTransitKey(r.Context(), r.Request,
		types.TransitKeyConfigureRequest{Name: name, MinDecryptionVersion: version})
	return r.respond(describeTransitKey(key), err)
}

// refuseKeyDeletion refuses, because Vault's clients would take the ciphertexts for destroyed.
func refuseKeyDeletion(*request) error {
	return secret.Invalid("", "deletion is not allowed for this key: its ciphertexts cannot be made unreadable "+
		"forever; retire its old versions with min_decryption_version")
}
