// Package vault is the HTTP protocol of HashiCorp Vault and OpenBao, as far as applications use it: KV version 2,
// transit, logins and tokens. docs/vault.md lists the differences, and testdata/golden.json has the responses of a
// real server.
//
// A handler only translates: package store authorizes, audits and acts.
package vault

import (
	"cmp"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds what the handlers call.
type Config struct {
	Store        *store.Store
	TrustDomains secret.TrustDomains
	Mounts       []Mount
	// Health and ClusterID return the state of this peer, from memory.
	Health    func() types.Health
	ClusterID func() [16]byte
}

type handlers Config

// svidToken stands for the SVID of the connection, for clients that insist on a token.
const svidToken = "svid"

// New returns the routes that need no credentials, and all others. Mount both on a port of their own, which matches
// decoded paths.
func New(cfg Config) (public, authenticated api.Protocol) {
	h := (*handlers)(&cfg)
	routes := slices.Concat(h.tokenRoutes(), h.mountRoutes(), h.transitRoutes())
	for _, mount := range cfg.Mounts {
		routes = append(routes, kvHandlers{h, mount}.routes()...)
	}
	routes = append(routes, api.Route{Pattern: "*", MetricLabel: "other", Handler: refuseUnknownRoute})
	public = api.Protocol{
		Routes:       append(h.statusRoutes(), h.loginRoute()),
		Authenticate: api.AuthenticateOptionalSVID(cfg.TrustDomains),
		WriteError:   writeError,
	}
	return public, api.Protocol{
		Routes:       routes,
		Authenticate: api.AuthenticateTokenOrSVID(cfg.Store, cfg.TrustDomains, tokenOf),
		WriteError:   writeError,
	}
}

func tokenOf(r *http.Request) string {
	// Several tokens make one that is not valid, so that none is ignored.
	token := cmp.Or(strings.Join(r.Header.Values("X-Vault-Token"), ","), api.BearerToken(r))
	if token == svidToken {
		return ""
	}
	return token
}

// Methods, as Vault's clients send them.
const methodList = "LIST"

var (
	readMethods   = []string{http.MethodGet, methodList}
	writeMethods  = []string{http.MethodPut, http.MethodPost}
	patchMethods  = []string{http.MethodPatch}
	deleteMethods = []string{http.MethodDelete}
)

// request is one request with its parameters.
type request struct {
	*api.Exchange
	*params
	isList bool
}

// newRoute returns a route whose handler gets the parameters. Like in package native, the store rejects the request
// while the peer is sealed.
func newRoute(methods []string, pattern, metricLabel string, handle func(*request) error) api.Route {
	return api.Route{
		Methods:     methods,
		Pattern:     "/v1/" + pattern,
		MetricLabel: metricLabel,
		AllowWhile:  api.Sealed,
		Handler: func(x *api.Exchange) error {
			if err := checkHeaders(x.HTTP.Header); err != nil {
				return err
			}
			p, err := parseParams(x)
			if err != nil {
				return err
			}
			r := &request{Exchange: x, params: p, isList: x.HTTP.Method == methodList}
			if slices.Contains(readMethods, x.HTTP.Method) && p.boolean("list") {
				r.isList = true
			}
			return handle(r)
		},
	}
}

// checkHeaders refuses the headers that would change the meaning of a request. Those about consistency need nothing,
// because every response is linearizable.
func checkHeaders(h http.Header) error {
	for _, namespace := range h.Values("X-Vault-Namespace") {
		if name := strings.Trim(namespace, "/"); name != "" && name != "root" {
			return newStatusError(http.StatusNotFound,
				"namespace not found: this server has no namespaces; use a mount or a folder for each team")
		}
	}
	for _, ttl := range h.Values("X-Vault-Wrap-TTL") {
		if ttl != "" && ttl != "0" {
			return errWrapping
		}
	}
	if h.Get("X-Vault-MFA") != "" {
		return newStatusError(http.StatusBadRequest, "MFA is not supported; require it at the identity provider")
	}
	return nil
}

// envelope is the form of most responses.
type envelope struct {
	RequestID     string    `json:"request_id"`
	LeaseID       string    `json:"lease_id"`
	IsRenewable   bool      `json:"renewable"`
	LeaseDuration int       `json:"lease_duration"`
	Data          any       `json:"data"`
	WrapInfo      *struct{} `json:"wrap_info"`
	Warnings      []string  `json:"warnings"`
	Auth          any       `json:"auth"`
}

type object = map[string]any

func (r *request) newEnvelope(data any) envelope {
	e := envelope{RequestID: r.Request.ID, Data: data}
	if names := r.unusedNames(); len(names) > 0 {
		e.Warnings = []string{"Endpoint ignored these unrecognized parameters: [" + strings.Join(names, " ") + "]"}
	}
	return e
}

// respond sends data in an envelope, unless err is set. Without data and warnings, the response has no body.
func (r *request) respond(data any, err error) error {
	if err != nil {
		return err
	}
	if e := r.newEnvelope(data); data != nil || e.Warnings != nil {
		r.WriteJSON(http.StatusOK, e)
	} else {
		r.WriteBytes(http.StatusNoContent, api.MediaTypeJSON, nil)
	}
	return nil
}

// respondFlattened also sends the fields of data beside those of the envelope, as some routes below sys/ do.
func (r *request) respondFlattened(data object) error {
	e, body := r.newEnvelope(data), object{}
	for name, value := range data {
		body[name] = value
	}
	body["request_id"], body["lease_id"], body["renewable"], body["lease_duration"] = e.RequestID, "", false, 0
	body["data"], body["wrap_info"], body["warnings"], body["auth"] = data, nil, e.Warnings, nil
	r.WriteJSON(http.StatusOK, body)
	return nil
}

// statusError is an error with Vault's status and text. An empty text gives an empty list of errors.
type statusError struct {
	status int
	text   string
}

func (e *statusError) Error() string { return e.text }

func newStatusError(status int, text string) error { return &statusError{status, text} }

var (
	errNotFound = newStatusError(http.StatusNotFound, "")
	errListOnly = newStatusError(http.StatusMethodNotAllowed,
		"unsupported operation: this path can only be listed")
	errListForbidden = newStatusError(http.StatusMethodNotAllowed, "unsupported operation: this path cannot be listed")
	errWrapping      = newStatusError(http.StatusBadRequest,
		"response wrapping is not supported; let the receiver log in, and read the secret itself")
)

// statusByCode has the HTTP status of each error code. Other codes are internal errors.
//
// Vault's clients repeat a request after 412, 429 and most 5xx, without any id. So only errors that mean "certainly
// not done" have those. A write with an unknown outcome would be made twice, or be told that its own first attempt
// is a conflict.
var statusByCode = map[secret.Code]int{
	secret.CodeInvalid:                  http.StatusBadRequest,
	secret.CodeDecryptFailed:            http.StatusBadRequest,
	secret.CodeConflict:                 http.StatusBadRequest,
	secret.CodeNotFound:                 http.StatusBadRequest,
	secret.CodeForeignIndexToken:        http.StatusBadRequest,
	secret.CodeIdempotencyIndexRequired: http.StatusBadRequest,
	secret.CodeDenied:                   http.StatusForbidden,
	secret.CodeTooLarge:                 http.StatusRequestEntityTooLarge,
	secret.CodeOutcomeUnknown:           http.StatusFailedDependency,
	secret.CodeWriteIDExpired:           http.StatusFailedDependency,
	secret.CodeOverloaded:               http.StatusTooManyRequests,
	secret.CodeSealed:                   http.StatusServiceUnavailable,
	secret.CodeUnavailable:              http.StatusServiceUnavailable,
	secret.CodeStateFull:                http.StatusInsufficientStorage,
}

func writeError(x *api.Exchange, err error) {
	response, isOwn := errors.AsType[*statusError](err)
	if e, ok := errors.AsType[*api.MethodNotAllowedError](err); ok {
		response = &statusError{http.StatusMethodNotAllowed, "unsupported operation: " + e.Error()}
	} else if !isOwn {
		e := x.PublicError(err)
		response = &statusError{cmp.Or(statusByCode[e.Code], http.StatusInternalServerError), e.Error()}
		switch { // clients look for Vault's words
		case e.Code == secret.CodeDenied && !strings.Contains(response.text, "permission denied"):
			response.text = "permission denied: " + response.text
		case e.Code == secret.CodeSealed:
			response.text = "Vault is sealed: " + response.text
		}
	}
	texts := []string{}
	if response.text != "" {
		texts = append(texts, response.text)
	}
	x.WriteJSON(response.status, object{"errors": texts})
}

// hintByUnsupportedPath says what to use instead of the parts of Vault that this server does not have.
var hintByUnsupportedPath = map[string]error{
	"sys/wrapping":   errWrapping,
	"sys/policies":   errAdministration,
	"sys/policy":     errAdministration,
	"sys/auth":       errAdministration,
	"sys/namespaces": newStatusError(http.StatusNotFound, "namespaces are not supported; use a mount or a folder"),
	"pki": newStatusError(http.StatusNotFound,
		"PKI is not supported; get certificates from SPIRE or cert-manager"),
}

var errAdministration = newStatusError(http.StatusForbidden, "permission denied: policies, mounts and login methods "+
	"cannot be managed through Vault's API; use spikectl and --vault-mounts: see docs/vault.md")

func refuseUnknownRoute(x *api.Exchange) error {
	if err := checkHeaders(x.HTTP.Header); err != nil {
		return err
	}
	for path, hint := range hintByUnsupportedPath {
		if strings.HasPrefix(x.HTTP.URL.Path+"/", "/v1/"+path+"/") {
			return hint
		}
	}
	if !strings.HasPrefix(x.HTTP.URL.Path, "/v1/") {
		return errNotFound
	}
	return newStatusError(http.StatusNotFound,
		"no handler for route: this server has only KV version 2 at its mounts, transit, logins and tokens")
}
