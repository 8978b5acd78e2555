package api

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// Protocol is a set of routes that share their credentials and the form of their errors.
type Protocol struct {
	Routes []Route
	// Authenticate returns the sender of a request. It must not read the body. Its errors go to WriteError.
	Authenticate func(*http.Request) (Principal, error)
	// WriteError sends an error of the pipeline or of a handler. Nothing of the response was sent before.
	WriteError func(*Exchange, error)
}

// Principal is the authenticated sender of a request.
type Principal struct {
	Caller secret.Caller
	// CheckCredential, if set, returns an error once the credential has expired or was revoked. The pipeline calls it
	// after the request has waited for its body and its slot, and for each chunk of a stream.
	CheckCredential func() error
}

// Route has everything that the pipeline knows about one operation.
type Route struct {
	// Methods are the accepted HTTP methods. Other methods get a *MethodNotAllowedError. Empty means all.
	Methods []string
	// Pattern is an escaped path, in which:
	//
	//   - a segment "{name}" matches one segment, and a last segment "{name...}" the rest of the path. The handler
	//     gets the unescaped text from http.Request.PathValue.
	//   - a suffix "?query" matches only exactly this query, and "?" only a request without one.
	//
	// The pattern "*" matches every request. Patterns without parameters go first, and then the others in the order
	// in which they were mounted.
	Pattern string
	// Handler sends the response, or returns an error. An error after the first byte aborts the response.
	Handler Handler
	Class   AdmissionClass
	// MetricLabel is the label "route" in the metrics. Routes may share one, because each is a time series.
	MetricLabel string
	// AllowWhile are the states of the peer in which the handler still runs.
	AllowWhile State
	// MaxBodyBytes limits the request body. 0 means DefaultBodyLimit. It does not apply to ClassStream.
	MaxBodyBytes int64
}

// Handler handles the requests of a route.
type Handler func(*Exchange) error

// State is a set of unusual states of a peer.
type State uint8

// The states in which a request is rejected, unless its route allows them.
const (
	Sealed             State = 1 << iota // the peer has no keys
	Draining                             // a drain has closed the peer to applications
	Removed                              // the peer is no longer a member
	FrozenSinceConnect                   // the process was paused after the connection was opened

	AnyPeerCondition = Sealed | Draining | Removed | FrozenSinceConnect
)

// MethodNotAllowedError is the error for a request whose path has routes, but none for its method.
type MethodNotAllowedError struct{ Allowed []string }

// Error implements error.
func (e *MethodNotAllowedError) Error() string {
	return "the method must be " + strings.Join(e.Allowed, " or ")
}

// Unwrap returns the same error with the code secret.CodeInvalid.
func (e *MethodNotAllowedError) Unwrap() error {
	return secret.Errorf(secret.CodeInvalid, "%s", e.Error())
}

// mountedRoute is a route with its protocol.
type mountedRoute struct {
	Route
	protocol *Protocol
}

// router is the route table. It is not changed while the server runs.
type router struct {
	byPattern        map[string][]*mountedRoute // routes of one pattern differ in their methods
	wildcardPatterns []string                   // patterns with parameters, in the order of mounting
}

// add panics if two routes would match the same requests.
func (t *router) add(route *mountedRoute) {
	others := t.byPattern[route.Pattern]
	for _, other := range others {
		if len(route.Methods) == 0 || slices.ContainsFunc(route.Methods, other.acceptsMethod) {
			panic(fmt.Sprintf("api: two routes have the pattern %q and the same method", route.Pattern))
		}
	}
	if len(others) == 0 && strings.Contains(route.Pattern, "{") {
		t.wildcardPatterns = append(t.wildcardPatterns, route.Pattern)
	}
	t.byPattern[route.Pattern] = append(others, route)
}

func (r *Route) acceptsMethod(method string) bool {
	return len(r.Methods) == 0 || slices.Contains(r.Methods, method)
}

// match returns the route of r, or nil. If only the method differs, it returns a route of the same pattern and a
// *MethodNotAllowedError.
func (t *router) match(r *http.Request) (*mountedRoute, error) {
	routes := t.lookup(r)
	if len(routes) == 0 {
		return nil, nil
	}
	var allowed []string
	for _, route := range routes {
		if route.acceptsMethod(r.Method) {
			return route, nil
		}
		allowed = append(allowed, route.Methods...)
	}
	return routes[0], &MethodNotAllowedError{Allowed: allowed}
}

func (t *router) lookup(r *http.Request) []*mountedRoute {
	path := r.URL.EscapedPath() // never contains "{" or "?"
	if routes := t.byPattern[path+"?"+r.URL.RawQuery]; routes != nil {
		return routes
	}
	if routes := t.byPattern[path]; routes != nil {
		return routes
	}
	for _, pattern := range t.wildcardPatterns {
		if parameters, ok := matchPattern(pattern, path, r.URL.RawQuery); ok {
			for name, value := range parameters {
				r.SetPathValue(name, value)
			}
			return t.byPattern[pattern]
		}
	}
	return t.byPattern["*"]
}

// matchPattern returns the unescaped parameters of a path, and reports whether pattern matches the path and the query.
func matchPattern(pattern, path, query string) (parameters map[string]string, ok bool) {
	pattern, wantQuery, hasQuery := strings.Cut(pattern, "?")
	want := strings.Split(pattern, "/")
	limit := len(want) + 1
	if strings.HasSuffix(pattern, "...}") {
		limit = len(want)
	}
	got := strings.SplitN(path, "/", limit)
	if len(got) != len(want) || hasQuery && query != wantQuery {
		return nil, false
	}
	parameters = map[string]string{}
	for i, segment := range want {
		if !strings.HasPrefix(segment, "{") {
			if segment != got[i] {
				return nil, false
			}
			continue
		}
		name, isRest := strings.CutSuffix(strings.Trim(segment, "{}"), "...")
		value, err := url.PathUnescape(got[i])
		if err != nil || value == "" && !isRest {
			return nil, false
		}
		parameters[name] = value
	}
	return parameters, true
}
