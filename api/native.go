package api

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func (s *Server) nativeRoutes(routes map[string]http.HandlerFunc) {
	st := s.cfg.Store
	routes[types.RouteSecretPut] = post(s, func(ctx context.Context, r store.Request, q types.PutRequest) (types.ChangeResponse, error) {
		if q.Values == nil {
			return types.ChangeResponse{}, errNoValues
		}
		if err := q.Values.SetBinary(q.Binary); err != nil {
			return types.ChangeResponse{}, err
		}
		return changed(st.PutSecret(ctx, r, q.Path, q.Values, q.ExpectedVersion))
	})
	routes[types.RouteSecretGet] = post(s, func(ctx context.Context, r store.Request, q types.GetRequest) (types.SecretResponse, error) {
		v, err := st.GetSecret(ctx, r, q.Path, q.Version)
		return types.SecretResponse{Values: v.JSON, Binary: v.Binary, Version: v.Version, Created: v.Created, Index: v.Index}, err
	})
	routes[types.RouteSecretList] = s.list()
	routes[types.RouteSecretDelete] = s.changeVersions(st.DeleteVersions)
	routes[types.RouteSecretUndelete] = s.changeVersions(st.UndeleteVersions)
	routes[types.RouteSecretDestroy] = s.changeVersions(st.DestroyVersions)
	routes[types.RouteSecretPurge] = post(s, func(ctx context.Context, r store.Request, q types.PathRequest) (types.ChangeResponse, error) {
		return changed(st.PurgeSecret(ctx, r, q.Path))
	})
	routes[types.RouteSecretMetadata] = post(s, func(ctx context.Context, r store.Request, q types.PathRequest) (types.MetadataResponse, error) {
		m, err := st.GetMetadata(ctx, r, q.Path, 0)
		return metadataAnswer(m), err
	})
	routes[types.RouteMetadataPut] = post(s, func(ctx context.Context, r store.Request, q types.MetadataRequest) (types.ChangeResponse, error) {
		change := store.MetadataChange{MaxVersions: q.MaxVersions, CASRequired: q.CASRequired, Custom: q.Custom}
		if q.DeleteAfterSeconds != nil {
			after := time.Duration(min(*q.DeleteAfterSeconds, fsm.MaxDeleteAfter+1)) * time.Second // one too many is enough for a refusal
			change.DeleteAfter = &after
		}
		return changed(st.PutMetadata(ctx, r, q.Path, change))
	})
	routes[types.RouteSecretTransact] = post(s, func(ctx context.Context, r store.Request, q types.TransactRequest) (types.TransactResponse, error) {
		ops, err := operations(q.Operations)
		if err != nil {
			return types.TransactResponse{}, err
		}
		done, err := st.Transact(ctx, r, ops)
		if err != nil {
			return types.TransactResponse{}, err
		}
		answer := types.TransactResponse{Index: done.Index, Operations: make([]types.OperationResult, len(done.Operations))}
		for i, o := range done.Operations {
			answer.Operations[i] = types.OperationResult{Op: q.Operations[i].Op, Path: q.Operations[i].Path, Version: o.Version, Versions: o.Versions}
		}
		return answer, nil
	})
	routes[types.RouteSecretWatch] = s.watch()
	routes[types.RoutePolicyPut] = post(s, func(ctx context.Context, r store.Request, q types.Policy) (types.ChangeResponse, error) {
		permissions, err := secret.ParsePermissions(q.Permissions)
		if err != nil { // only callers that may write policies see this error
			return types.ChangeResponse{}, st.RejectInvalidPolicy(ctx, r, q.Name, err)
		}
		return changed(st.PutPolicy(ctx, r, secret.Policy{Name: q.Name, SPIFFEID: q.SPIFFEID, Path: q.Path, Permissions: permissions}))
	})
	routes[types.RoutePolicyGet] = post(s, func(ctx context.Context, r store.Request, q types.PolicyNameRequest) (types.Policy, error) {
		p, err := st.GetPolicy(ctx, r, q.Name)
		return policyAnswer(p), err
	})
	routes[types.RoutePolicyDelete] = post(s, func(ctx context.Context, r store.Request, q types.PolicyNameRequest) (types.ChangeResponse, error) {
		return changed(st.DeletePolicy(ctx, r, q.Name))
	})
	routes[types.RoutePolicyList] = s.listPolicies()
	routes[types.RoutePolicyCheck] = post(s, func(ctx context.Context, r store.Request, q types.RightsRequest) (types.RightsResponse, error) {
		who := r.Caller
		if q.SPIFFEID != "" {
			id, err := spiffeid.FromString(q.SPIFFEID)
			if err != nil {
				return types.RightsResponse{}, secret.Invalid("spiffeId", "this is not a SPIFFE id")
			}
			who = s.cfg.Domains.ParseCaller(id.TrustDomain().Name(), id.Path())
		}
		rights, err := st.EffectivePermissions(ctx, r, who, q.Path)
		answer := types.RightsResponse{SPIFFEID: who.ID, Role: string(who.Role), Rights: make([]types.Right, len(rights))}
		for i, right := range rights {
			answer.Rights[i] = types.Right{Permission: right.Permission.String(), GrantedBy: right.GrantedBy}
		}
		return answer, err
	})
	routes[types.RouteQuotaPut] = post(s, func(ctx context.Context, r store.Request, q types.Quota) (types.ChangeResponse, error) {
		return changed(st.PutQuota(ctx, r, store.Quota{Prefix: q.Path, MaxBytes: q.MaxBytes, MaxSecrets: q.MaxSecrets}))
	})
	routes[types.RouteQuotaDelete] = post(s, func(ctx context.Context, r store.Request, q types.PathRequest) (types.ChangeResponse, error) {
		return changed(st.DeleteQuota(ctx, r, q.Path))
	})
	routes[types.RouteQuotaList] = post(s, func(ctx context.Context, r store.Request, _ struct{}) (types.QuotasResponse, error) {
		list, err := st.ListQuotas(ctx, r)
		answer := types.QuotasResponse{Quotas: make([]types.QuotaStatus, len(list))}
		for i, q := range list {
			answer.Quotas[i] = types.QuotaStatus{Quota: types.Quota{Path: q.Prefix, MaxBytes: q.MaxBytes, MaxSecrets: q.MaxSecrets}, Bytes: q.UsedBytes, Secrets: q.UsedSecrets}
		}
		return answer, err
	})
	routes[types.RouteSettings] = s.get(func(ctx context.Context, r store.Request) (int, any, error) {
		settings, err := st.GetSettings(ctx, r)
		return http.StatusOK, settingsAnswer(settings), err
	})
	routes[types.RouteSettingsPut] = post(s, func(ctx context.Context, r store.Request, q types.SettingsRequest) (types.Settings, error) {
		settings, err := st.PutSettings(ctx, r, store.SettingsChange(q))
		return settingsAnswer(settings), err
	})
	routes[types.RouteCipherEncrypt] = s.transfer(func(ctx context.Context, r store.Request, dst io.Writer, src io.Reader) error {
		w, err := st.EncryptStream(ctx, r, dst)
		if err != nil {
			return err
		}
		if err := pump(w, src); err != nil {
			return err
		}
		return w.Close()
	})
	routes[types.RouteCipherDecrypt] = s.transfer(func(ctx context.Context, r store.Request, dst io.Writer, src io.Reader) error {
		opened, err := st.DecryptStream(ctx, r, src)
		if err != nil {
			return err
		}
		return pump(dst, opened)
	})
	for _, action := range s.cfg.Admin.Actions() {
		routes[action.Route] = s.action(action)
	}
	routes[types.RouteSnapshotRestore] = s.restoreLive()
	routes[types.RouteSnapshotExport] = s.exportSnapshot()
	routes[types.RouteHealth] = s.health
}

// A missing or empty list is the usual result of a mistake in the caller. It must not select a default.
var (
	errNoValues   = secret.Invalid("values", "they are missing; an empty secret is written as {}")
	errNoVersions = secret.Invalid("versions", "the list is empty; name at least one version")
)

// changeVersions returns the handler of delete, undelete or destroy.
func (s *Server) changeVersions(
	change func(context.Context, store.Request, string, []secret.Version) (store.WriteResult, error),
) http.HandlerFunc {
	return post(s, func(ctx context.Context, r store.Request, q types.VersionsRequest) (types.ChangeResponse, error) {
		if q.Versions != nil && len(q.Versions) == 0 {
			return types.ChangeResponse{}, errNoVersions
		}
		return changed(change(ctx, r, q.Path, q.Versions))
	})
}

// begin authenticates a native request and checks its form. If it returns false, it has already
// sent the answer.
func (s *Server) begin(w http.ResponseWriter, r *http.Request, method string) (store.Request, bool) {
	request, err := s.open(w, r)
	switch {
	case err != nil:
		s.sendFailure(w, request, err)
	case r.Method != method:
		w.Header().Set("Allow", method)
		s.stamp(w, request)
		send(w, http.StatusMethodNotAllowed, types.ErrorResponse{Code: secret.CodeInvalid, Message: "this route takes " + method, RequestID: request.ID})
	case r.URL.RawQuery != "":
		s.sendFailure(w, request, secret.Invalid("query", "native routes take none; write it into the body"))
	case method == http.MethodGet && r.ContentLength != 0:
		s.sendFailure(w, request, secret.Invalid("request body", "this route takes none"))
	default:
		return request, true
	}
	return request, false
}

// post returns the handler of an operation that takes a strict JSON object and answers with
// JSON.
func post[Q, A any](s *Server, operation func(context.Context, store.Request, Q) (A, error)) http.HandlerFunc {
	return postUpTo(s, s.cfg.BodyLimit, operation)
}

// postUpTo is post with its own limit on the body.
func postUpTo[Q, A any](s *Server, limit int64, operation func(context.Context, store.Request, Q) (A, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodPost)
		if !ok {
			return
		}
		var answer A
		err := parsed(w, r, limit, nil, func(query Q) (err error) {
			answer, err = operation(r.Context(), request, query)
			return err
		})
		if err != nil {
			s.sendFailure(w, request, err)
			return
		}
		s.stamp(w, request)
		send(w, http.StatusOK, answer)
	}
}

// parsed runs operation with the body of r, of at most limit bytes. The fields in nullable may be null.
func parsed[Q any](w http.ResponseWriter, r *http.Request, limit int64, nullable []string,
	operation func(Q) error) error {
	body, err := readBody(w, r, limit)
	if err != nil {
		return err
	}
	defer clear(body)
	var query Q
	if err := decode(body, &query, nullable...); err != nil {
		return err
	}
	return operation(query)
}

// action returns the handler of an operator's action.
func (s *Server) action(action admin.Action) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, action.Method)
		if !ok {
			return
		}
		var body []byte
		defer func() { clear(body) }()
		answer, err := action.Handle(r.Context(), request, func(q any) (err error) {
			if body, err = readBody(w, r, s.cfg.BodyLimit); err != nil {
				return err
			}
			return decode(body, q)
		})
		if err != nil {
			s.sendFailure(w, request, err)
			return
		}
		s.stamp(w, request)
		send(w, http.StatusOK, answer)
	}
}

// exportSnapshot returns the handler that answers with a single-file archive.
func (s *Server) exportSnapshot() http.HandlerFunc {
	return s.transfer(func(ctx context.Context, r store.Request, dst io.Writer, src io.Reader) error {
		return s.cfg.Admin.Export(ctx, r, func(size int64) (io.Writer, error) {
			if err := empty(src); err != nil {
				return nil, err
			}
			dst.(*transfer).w.Header().Set("Content-Length", strconv.FormatInt(size, 10))
			return dst, nil
		})
	})
}

// empty returns an error if the request has a body.
func empty(src io.Reader) error {
	n, err := io.Copy(io.Discard, io.LimitReader(src, 1))
	if err == nil && n > 0 {
		err = secret.Invalid("request body", "this route takes none")
	}
	return err
}

func (s *Server) get(operation func(context.Context, store.Request) (int, any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodGet)
		if !ok {
			return
		}
		status, answer, err := operation(r.Context(), request)
		if err != nil {
			s.sendFailure(w, request, err)
			return
		}
		retryAfter(w, status)
		s.stamp(w, request)
		send(w, status, answer)
	}
}

func changed(c store.WriteResult, err error) (types.ChangeResponse, error) {
	return types.ChangeResponse{Version: c.Version, Versions: c.Versions, Index: c.Index}, err
}

func operations(list []types.Operation) ([]store.Op, error) {
	if len(list) > store.MaxOperations { // one too many is enough for a refusal
		list = list[:store.MaxOperations+1]
	}
	ops := make([]store.Op, len(list))
	for i, o := range list {
		switch {
		case o.Op == string(store.OpPut) && o.Values == nil:
			return nil, store.WithOpIndex(i+1, errNoValues)
		case o.Versions != nil && len(o.Versions) == 0:
			return nil, store.WithOpIndex(i+1, errNoVersions)
		}
		if err := o.Values.SetBinary(o.Binary); err != nil {
			return nil, store.WithOpIndex(i+1, err)
		}
		ops[i] = store.Op{Kind: store.OpKind(o.Op), Path: o.Path, Values: o.Values, Versions: o.Versions, ExpectedVersion: o.ExpectedVersion}
	}
	return ops, nil
}

func metadataAnswer(m store.Metadata) types.MetadataResponse {
	answer := types.MetadataResponse{CurrentVersion: m.Current, OldestVersion: m.Oldest, Created: m.Created, Updated: m.Updated,
		MaxVersions: m.MaxVersions, CASRequired: m.CASRequired, DeleteAfterSeconds: uint64(m.DeleteAfter / time.Second), Custom: m.Custom,
		Versions: make([]types.VersionInfo, len(m.Versions)), Index: m.Index}
	for i, v := range m.Versions {
		answer.Versions[i] = types.VersionInfo{Version: v.Version, Created: v.Created, Destroyed: v.Destroyed}
		answer.Versions[i].Deleted, answer.Versions[i].Expires = known(v.Deleted), known(v.Expires)
	}
	return answer
}

// known returns t, or nil for the zero time.
func known(t time.Time) *time.Time {
	if t.IsZero() {
		return nil
	}
	kept := t // a copy, so that the zero time costs no allocation
	return &kept
}

func settingsAnswer(s store.Settings) types.Settings {
	return types.Settings{MaxVersions: s.MaxVersions, StateLimitBytes: s.StateLimitBytes, SpikeRecovery: s.SpikeRecovery, IndexReads: s.IndexReads, Index: s.Index,
		ArchiveSnapshotSeconds: s.ArchiveSnapshotSeconds, ArchiveDrillSeconds: s.ArchiveDrillSeconds, Retention: types.Retention(s.Retention)}
}

func policyAnswer(p secret.Policy) types.Policy {
	created, updated := p.CreatedAt, p.UpdatedAt
	return types.Policy{Name: p.Name, SPIFFEID: p.SPIFFEID, Path: p.Path, Permissions: p.Permissions.Names(), Created: &created, Updated: &updated}
}
