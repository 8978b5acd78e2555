package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// failed is part of every answer of the SPIKE protocol. An answer with an error has zero values
// in its other fields.
type failed struct {
	Err    string `json:"err,omitempty"`
	Reason string `json:"reason,omitempty"` // only in SPIKE HA: the reason, if one err has several causes
}

func (f *failed) fail(word, reason string) { f.Err, f.Reason = word, reason }

type (
	wirePath struct {
		Path    string `json:"path"`
		Version int    `json:"version"`
	}
	wirePut struct {
		Path   string     `json:"path"`
		Values wireValues `json:"values"`
		Err    string     `json:"err"` // unused, but part of the SDK's request
	}
	wireVersions struct {
		Path     string `json:"path"`
		Versions []int  `json:"versions"`
	}
	wireData struct {
		Data json.RawMessage `json:"data"`
		failed
	}
	wireKeys struct {
		Keys []string `json:"keys"`
		failed
	}
	wireMetadata struct {
		Versions []store.VersionInfo `json:"-"` // see encodeWireMetadata
		Metadata wireMetadataInfo    `json:"metadata"`
		failed
	}
	wireMetadataInfo struct {
		Current     int       `json:"currentVersion"`
		Oldest      int       `json:"oldestVersion"`
		Created     time.Time `json:"createdTime"`
		Updated     time.Time `json:"updatedTime"`
		MaxVersions int       `json:"maxVersions"`
	}
	wirePolicyPut struct {
		Name        string   `json:"name"`
		SPIFFEID    string   `json:"spiffeidPattern"`
		Path        string   `json:"pathPattern"`
		Permissions []string `json:"permissions"`
	}
	wireID struct {
		ID string `json:"id"` // the policy's name
	}
	wirePolicy struct {
		ID          string    `json:"id"`
		Name        string    `json:"name"`
		SPIFFEID    string    `json:"spiffiedPattern"` // sic
		Path        string    `json:"pathPattern"`
		Permissions []string  `json:"permissions"`
		Created     time.Time `json:"createdAt"`
		Updated     time.Time `json:"updatedAt"`
		failed
	}
	wireFilter struct {
		SPIFFEID string `json:"spiffeidPattern"`
		Path     string `json:"pathPattern"`
	}
	wirePolicies struct {
		Policies []wirePolicyItem `json:"policies"`
		failed
	}
	wirePolicyItem struct {
		ID   string `json:"id"`
		Name string `json:"name"`
	}
	wireShards struct {
		Shards map[int][32]byte `json:"shards"`
		failed
	}
	wireShard struct {
		ID    int    `json:"id"`
		Shard []byte `json:"shard"` // a list of 32 numbers; an array would cut or pad other lengths
	}
	wireProgress struct {
		Collected int  `json:"collected"`
		Remaining int  `json:"remaining"`
		Restored  bool `json:"restored"`
		failed
	}
	wireHash struct {
		Hash string `json:"hash"`
		failed
	}
)

// wireNullable are the fields for which SPIKE's SDK sends null if its caller passes nil.
var wireNullable = []string{"values", "versions", "permissions", "shard", "plaintext", "nonce", "ciphertext"}

// wireValues are the texts of a put. The SDK always sends the field. A request without it is probably a get
// or a delete that has lost its action.
type wireValues struct {
	texts   secret.Values
	isGiven bool
}

func (v *wireValues) UnmarshalJSON(object []byte) error {
	v.isGiven = true
	return v.texts.UnmarshalJSON(object)
}

// wireRoutes returns the handler of the SPIKE protocol. Every call is a POST. The path and the
// whole query must exactly match an operation. Other requests get 400, or 503
// while this peer has no keys.
func (s *Server) wireRoutes() http.HandlerFunc {
	st := s.cfg.Store
	routes := map[string]http.HandlerFunc{
		types.SpikeRouteSecrets: wire(s, func(ctx context.Context, r store.Request, q wirePut) (failed, error) {
			if !q.Values.isGiven {
				return failed{}, errNoValues
			}
			for _, value := range q.Values.texts {
				if !value.IsText() {
					return failed{}, secret.Invalid("values", "this protocol has only texts")
				}
			}
			_, err := st.PutSecret(ctx, r, q.Path, q.Values.texts, nil)
			return failed{}, err
		}),
		types.SpikeRouteSecrets + "?action=get": wire(s, func(ctx context.Context, r store.Request, q wirePath) (wireData, error) {
			v, err := st.GetSecret(ctx, r, q.Path, wireNumber(q.Version))
			if err != nil {
				return wireData{}, err
			}
			data, err := wireTexts(v.JSON)
			return wireData{Data: data}, err
		}),
		types.SpikeRouteSecrets + "?action=delete": wire(s, func(ctx context.Context, r store.Request, q wireVersions) (failed, error) {
			_, err := st.DeleteVersions(ctx, r, q.Path, wireNumbers(q.Versions))
			return failed{}, err
		}),
		types.SpikeRouteSecrets + "?action=undelete": wire(s, func(ctx context.Context, r store.Request, q wireVersions) (failed, error) {
			_, err := st.UndeleteVersions(ctx, r, q.Path, wireNumbers(q.Versions))
			return failed{}, err
		}),
		types.SpikeRouteSecrets + "?action=list": s.listAll(),
		types.SpikeRouteMetadata + "?action=get": wire(s, func(ctx context.Context, r store.Request, q wirePath) (wireMetadata, error) {
			m, err := st.GetMetadata(ctx, r, q.Path, wireNumber(q.Version))
			return toWireMetadata(m), err
		}),
		types.SpikeRoutePolicy: wire(s, func(ctx context.Context, r store.Request, q wirePolicyPut) (failed, error) {
			return failed{}, s.wirePutPolicy(ctx, r, q)
		}),
		types.SpikeRoutePolicy + "?action=get": wire(s, func(ctx context.Context, r store.Request, q wireID) (wirePolicy, error) {
			p, err := st.GetPolicy(ctx, r, q.ID)
			if err != nil {
				return wirePolicy{}, err
			}
			return wirePolicy{Name: p.Name, SPIFFEID: policy.FormatSpikePattern(p.SPIFFEID), Path: policy.FormatSpikePattern(p.Path),
				Permissions: p.Permissions.Names(), Created: p.CreatedAt, Updated: p.UpdatedAt}, nil
		}),
		types.SpikeRoutePolicy + "?action=delete": wire(s, func(ctx context.Context, r store.Request, q wireID) (failed, error) {
			_, err := st.DeletePolicy(ctx, r, q.ID)
			return failed{}, err
		}),
		types.SpikeRoutePolicy + "?action=list": wire(s, func(ctx context.Context, r store.Request, q wireFilter) (wirePolicies, error) {
			list, err := st.ListPolicies(ctx, r)
			if err != nil {
				return wirePolicies{}, err
			}
			return wirePolicies{Policies: filter(list, q)}, nil
		}),
		types.SpikeRouteEncrypt: s.cipher(s.encryptJSON(), s.encryptStream),
		types.SpikeRouteDecrypt: s.cipher(s.decryptJSON(), s.decryptStream),
		types.SpikeRouteVerify: wire(s, func(ctx context.Context, r store.Request, q wireVerify) (wireHash, error) {
			plain, err := st.VerifyBootstrap(ctx, r, q.Nonce, q.Ciphertext)
			if err != nil {
				return wireHash{}, err
			}
			defer clear(plain)
			sum := sha256.Sum256(plain)
			return wireHash{Hash: hex.EncodeToString(sum[:])}, nil
		}),
		types.SpikeRouteRecover: wire(s, func(ctx context.Context, r store.Request, _ struct{}) (wireShards, error) {
			shares, err := s.cfg.Admin.RecoveryShares(ctx, r)
			if err != nil {
				return wireShards{}, err
			}
			answer := wireShards{Shards: map[int][32]byte{}}
			for i := range shares {
				answer.Shards[shares[i].Index] = shares[i].Bytes
				shares[i].Wipe()
			}
			return answer, nil
		}),
		types.SpikeRouteRestore: wire(s, func(ctx context.Context, r store.Request, q wireShard) (wireProgress, error) {
			defer clear(q.Shard)
			p, err := s.cfg.Admin.SubmitRecoveryShare(ctx, r, types.SubmitShareRequest{Index: q.ID, Share: q.Shard})
			return wireProgress{Collected: p.Collected, Remaining: p.Remaining, Restored: p.Restored}, err
		}),
	}
	return func(w http.ResponseWriter, r *http.Request) {
		path := r.URL.EscapedPath()
		sealable := path != types.SpikeRouteRecover && path != types.SpikeRouteRestore
		if sealable && s.cfg.Store.Sealed() {
			request, err := s.open(w, r)
			if err == nil {
				err = s.cfg.Store.RejectSealed(request)
			}
			s.sendWire(w, request, &failed{}, err)
			return
		}
		if r.URL.RawQuery != "" {
			path += "?" + r.URL.RawQuery
		}
		handler, ok := routes[path]
		if !ok || r.Method != http.MethodPost {
			request, err := s.open(w, r)
			if err == nil {
				err = secret.Invalid("", "there is no such operation")
			}
			s.sendWire(w, request, &failed{}, err)
			return
		}
		handler(w, r)
	}
}

// failing is an answer that can carry an error.
type failing[A any] interface {
	*A
	fail(word, reason string)
}

// wire returns the handler of an operation of the SPIKE protocol. The steps are: read, parse,
// authorise, validate, act.
func wire[Q, A any, P failing[A]](s *Server, operation func(context.Context, store.Request, Q) (A, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var answer A
		request, err := s.open(w, r)
		request.SkipDeletedVersions = true
		if err == nil {
			err = parsed(w, r, s.cfg.BodyLimit, wireNullable, func(query Q) (err error) {
				answer, err = operation(r.Context(), request, query)
				return err
			})
		}
		if err != nil {
			answer = *new(A)
		}
		s.sendWire(w, request, P(&answer), err)
	}
}

func (s *Server) sendWire(w http.ResponseWriter, r store.Request, answer interface{ fail(word, reason string) }, err error) {
	s.stamp(w, r)
	if err == nil {
		send(w, http.StatusOK, answer)
		return
	}
	e, o := lookup(err)
	s.logInternal(r.ID, e)
	answer.fail(o.word, e.Reason)
	retryAfter(w, o.wire)
	send(w, o.wire, answer)
}

func (s *Server) wirePutPolicy(ctx context.Context, r store.Request, q wirePolicyPut) error {
	// Check the request before calling the store, but report the error only to callers that may
	// write policies. RejectInvalidPolicy denies the others first.
	p, invalid := parseWirePolicy(q)
	if invalid != nil {
		return s.cfg.Store.RejectInvalidPolicy(ctx, r, q.Name, invalid)
	}
	_, err := s.cfg.Store.PutPolicy(ctx, r, p)
	return err
}

func parseWirePolicy(q wirePolicyPut) (secret.Policy, error) {
	if _, err := secret.ParseName("policy name", q.Name); err != nil {
		return secret.Policy{}, err
	}
	spiffeID, err := policy.ParseSpikePattern("spiffeidPattern", q.SPIFFEID, true)
	if err != nil {
		return secret.Policy{}, err
	}
	path, err := policy.ParseSpikePattern("pathPattern", q.Path, false)
	if err != nil {
		return secret.Policy{}, err
	}
	permissions, err := secret.ParsePermissions(q.Permissions)
	if err != nil {
		return secret.Policy{}, err
	}
	return secret.Policy{Name: q.Name, SPIFFEID: spiffeID, Path: path, Permissions: permissions}, nil
}

// filter selects the policies that have exactly the patterns in q. An empty pattern selects all.
func filter(list []secret.Policy, q wireFilter) []wirePolicyItem {
	items := []wirePolicyItem{}
	for _, p := range list {
		switch {
		case q.SPIFFEID != "" && policy.FormatSpikePattern(p.SPIFFEID) != q.SPIFFEID:
		case q.Path != "" && policy.FormatSpikePattern(p.Path) != q.Path:
		default:
			items = append(items, wirePolicyItem{Name: p.Name})
		}
	}
	return items
}

// wireTexts returns values with every value as a text, because SPIKE's clients know no other. Bytes
// already are texts of base64.
func wireTexts(object json.RawMessage) (json.RawMessage, error) {
	if onlyTexts(object) {
		return object, nil
	}
	values, err := secret.ParseValues(object, nil)
	if err != nil {
		return nil, err
	}
	return secret.Texts(values.Texts()).MarshalJSON()
}

// onlyTexts reports whether all values of a compact JSON object are strings.
func onlyTexts(object []byte) bool {
	for i := 1; i < len(object)-1; i++ {
		switch object[i] {
		case '"':
			for i++; object[i] != '"'; i++ {
				if object[i] == '\\' {
					i++
				}
			}
		case ':', ',':
		default:
			return false
		}
	}
	return true
}

func toWireMetadata(m store.Metadata) wireMetadata {
	return wireMetadata{Versions: m.Versions, Metadata: wireMetadataInfo{int(m.Current), int(m.Oldest), m.Created, m.Updated, m.MaxVersions}}
}

// wireNumber returns a version from a request. A negative version, which SPIKE's clients never
// send, becomes one that cannot exist.
func wireNumber(n int) secret.Version {
	if n < 0 {
		return secret.Version(1) << 62
	}
	return secret.Version(n)
}

func wireNumbers(list []int) []secret.Version {
	versions := make([]secret.Version, len(list))
	for i, n := range list {
		versions[i] = wireNumber(n)
	}
	return versions
}
