package native_test

import (
	"bytes"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/native"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

const openAPIFile = "../../docs/openapi.json"

type (
	object = map[string]any
	empty  = struct{}
	// octets stands for a body of any bytes, and noBody for none.
	octets struct{}
	noBody struct{}
)

// operation describes one route.
type operation struct {
	summary           string
	request, response reflect.Type
}

func op[Request, Response any](summary string) operation {
	return operation{summary, reflect.TypeFor[Request](), reflect.TypeFor[Response]()}
}

func change[Request any](summary string) operation { return op[Request, types.ChangeResponse](summary) }

var operationByRoute = map[string]operation{
	types.RouteSecretGet:       op[types.GetRequest, types.SecretResponse]("Read a version of a secret"),
	types.RouteSecretPut:       change[types.PutRequest]("Write the next version of a secret"),
	types.RouteSecretList:      op[types.ListRequest, types.ListResponse]("List one page of names"),
	types.RouteSecretMetadata:  op[types.PathRequest, types.MetadataResponse]("Read the metadata of a secret"),
	"/v1/secrets/metadata/put": change[types.MetadataRequest]("Change the metadata of a secret"),
	types.RouteSecretDelete:    change[types.VersionsRequest]("Delete versions, reversibly"),
	types.RouteSecretUndelete:  change[types.VersionsRequest]("Undelete versions"),
	types.RouteSecretDestroy:   change[types.VersionsRequest]("Destroy versions permanently"),
	types.RouteSecretPurge:     change[types.PathRequest]("Remove a secret permanently"),
	types.RouteSecretTransact:  op[types.TransactRequest, types.TransactResponse]("Change several secrets, or none"),
	types.RouteSecretWatch:     op[types.WatchRequest, types.WatchResponse]("Wait for changes"),

	types.RoutePolicyPut:    change[types.Policy]("Create or replace a policy"),
	types.RoutePolicyGet:    op[types.PolicyNameRequest, types.Policy]("Read a policy"),
	types.RoutePolicyDelete: change[types.PolicyNameRequest]("Delete a policy"),
	types.RoutePolicyList:   op[empty, types.PoliciesResponse]("List the policies"),
	types.RoutePolicyCheck:  op[types.RightsRequest, types.RightsResponse]("Ask what an identity may do with a path"),
	types.RouteQuotaPut:     change[types.Quota]("Set a quota"),
	types.RouteQuotaDelete:  change[types.PathRequest]("Delete a quota"),
	types.RouteQuotaList:    op[empty, types.QuotasResponse]("List the quotas"),

	types.RouteLogin:           op[types.LoginRequest, types.Session]("Exchange a JWT for a token"),
	types.RouteLoginProviders:  op[empty, types.LoginProvidersResponse]("List where people log in"),
	types.RouteLoginExplain:    op[types.LoginRequest, types.LoginExplanation]("Show what each rule makes of a JWT"),
	types.RouteLoginRulePut:    op[types.LoginRule, types.LoginRuleResponse]("Create or replace a login rule"),
	types.RouteLoginRuleDelete: change[types.NameRequest]("Delete a login rule"),
	types.RouteLoginRuleList:   op[empty, types.LoginRulesResponse]("List the login rules"),
	types.RouteSessionGet:      op[empty, types.Session]("Describe the caller"),
	types.RouteSessionLogout:   op[empty, empty]("End the caller's session"),
	types.RouteSessionRevoke:   change[types.RevokeRequest]("End the sessions of an identity or a rule"),

	"/v1/cipher/stream/encrypt": op[octets, octets]("Encrypt a stream"),
	"/v1/cipher/stream/decrypt": op[octets, octets]("Decrypt a stream"),
	"/v1/cipher/wrap":           op[types.KeyWrapRequest, types.KeyWrapResponse]("Wrap a key for a path"),
	"/v1/cipher/unwrap":         op[types.KeyWrapRequest, types.KeyWrapResponse]("Unwrap a key"),

	types.RouteTransitEncrypt: op[types.TransitRequest, types.TransitResponse]("Encrypt under a named key"),
	types.RouteTransitDecrypt: op[types.TransitRequest, types.TransitResponse]("Decrypt under a named key"),
	types.RouteTransitRewrap: op[types.TransitRequest, types.TransitResponse](
		"Re-encrypt under the newest version"),
	types.RouteTransitDataKey:      op[types.TransitRequest, types.TransitResponse]("Make a data key"),
	types.RouteTransitKeyCreate:    op[types.NameRequest, types.TransitKey]("Create a named key"),
	types.RouteTransitKeyRotate:    op[types.NameRequest, types.TransitKey]("Add a version to a named key"),
	types.RouteTransitKeyConfigure: op[types.TransitKeyConfigureRequest, types.TransitKey]("Retire versions of a key"),
	types.RouteTransitKeyDelete:    change[types.NameRequest]("Remove a named key"),
	types.RouteTransitKeyGet:       op[types.NameRequest, types.TransitKey]("Describe a named key"),
	types.RouteTransitKeyList:      op[empty, types.TransitKeysResponse]("List the named keys"),

	"/v1/sys/health":            op[noBody, types.Health]("Report this peer's state, also by the status"),
	"/v1/sys/status":            op[noBody, types.Status]("Describe the cluster"),
	"/v1/sys/settings":          op[noBody, types.Settings]("Read the settings"),
	"/v1/sys/settings/put":      op[types.SettingsRequest, types.Settings]("Change settings"),
	"/v1/sys/audit/search":      op[types.AuditSearchRequest, types.AuditSearchResponse]("Search the audit logs"),
	"/v1/sys/init":              op[types.InitRequest, empty]("Make the root key"),
	"/v1/sys/seal":              op[types.SealRequest, empty]("Seal the cluster or a peer"),
	"/v1/sys/unseal":            op[types.SealRequest, empty]("Unseal the cluster or a peer"),
	"/v1/sys/recover":           op[types.RecoverRequest, types.RecoverResponse]("Export recovery shares"),
	"/v1/sys/recover/written":   op[types.RecoveryWrittenRequest, empty]("Confirm that recovery shares were written"),
	"/v1/sys/restore":           op[types.SubmitShareRequest, types.SubmitShareResponse]("Submit a recovery share"),
	"/v1/sys/keys":              op[noBody, types.KeysResponse]("Describe the keyring"),
	"/v1/sys/keys/rotate":       op[types.RotateRequest, empty]("Rotate keys"),
	"/v1/sys/keys/prune":        op[types.PruneKeysRequest, types.PruneKeysResponse]("Drop archived keys"),
	"/v1/sys/keys/rekey":        op[types.RekeyRequest, empty]("Replace the root key"),
	"/v1/sys/keys/rekey/cancel": op[empty, types.CancelRekeyResponse]("Cancel a rekey"),
	"/v1/sys/keepers":           op[noBody, types.KeepersResponse]("List the Keepers"),
	"/v1/sys/keepers/verify":    op[empty, types.KeepersResponse]("Verify the shares of the Keepers"),
	"/v1/sys/members/add":       op[types.AddMemberRequest, empty]("Add a peer"),
	"/v1/sys/members/promote":   op[types.MemberRequest, empty]("Give a peer a vote"),
	"/v1/sys/members/demote":    op[types.MemberRequest, empty]("Take a peer's vote"),
	"/v1/sys/members/remove":    op[types.MemberRequest, empty]("Remove a peer"),
	"/v1/sys/members/transfer":  op[types.MemberRequest, empty]("Transfer the leadership"),
	"/v1/sys/members/drain":     op[types.MemberRequest, empty]("Drain a peer"),
	"/v1/sys/members/undrain":   op[types.MemberRequest, empty]("End a drain"),
	"/v1/sys/snapshots":         op[noBody, types.SnapshotsResponse]("Describe the schedule of snapshots and drills"),
	"/v1/sys/snapshots/save":    op[types.JobRequest, types.SnapshotResponse]("Save a snapshot in the archive"),
	"/v1/sys/snapshots/drill":   op[types.JobRequest, types.DrillResponse]("Try a restore of the archive"),
	"/v1/sys/snapshots/export":  op[noBody, octets]("Download an encrypted snapshot"),
	"/v1/sys/snapshots/restore": op[types.RestoreArchiveRequest, types.RestoreProgress](
		"Plan or make a restore; each line of the response is one object"),
}

// schemas holds the JSON schemas of named structs.
type schemas object

func (s schemas) of(t reflect.Type) object {
	switch t {
	case reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case reflect.TypeFor[[]byte]():
		return object{"type": "string", "contentEncoding": "base64"}
	case reflect.TypeFor[json.RawMessage](), reflect.TypeFor[secret.Values]():
		return object{"type": "object"}
	case reflect.TypeFor[map[string]*string]():
		return object{"type": "object", "additionalProperties": object{"type": []string{"string", "null"}}}
	}
	switch kind := t.Kind(); {
	case kind == reflect.Pointer:
		return s.of(t.Elem())
	case kind == reflect.Slice:
		return object{"type": "array", "items": s.of(t.Elem())}
	case kind == reflect.Map:
		return object{"type": "object", "additionalProperties": s.of(t.Elem())}
	case kind == reflect.Struct && t.Name() == "":
		return object{"type": "object", "properties": s.properties(t)}
	case kind == reflect.Struct:
		s[t.Name()] = object{"type": "object", "properties": s.properties(t)}
		return object{"$ref": "#/components/schemas/" + t.Name()}
	case kind == reflect.String:
		return object{"type": "string"}
	case kind == reflect.Bool:
		return object{"type": "boolean"}
	case kind == reflect.Float64:
		return object{"type": "number"}
	case kind >= reflect.Int && kind <= reflect.Uint64:
		return object{"type": "integer", "format": "int64"}
	}
	return object{}
}

func (s schemas) properties(t reflect.Type) object {
	properties := object{}
	for _, field := range reflect.VisibleFields(t) {
		if name, _, _ := strings.Cut(field.Tag.Get("json"), ","); name != "" && name != "-" {
			properties[name] = s.of(field.Type)
		}
	}
	return properties
}

func (s schemas) content(t reflect.Type) object {
	if t == reflect.TypeFor[octets]() {
		return object{"application/octet-stream": object{}}
	}
	return object{"application/json": object{"schema": s.of(t)}}
}

// docs/openapi.json has exactly the routes of the route table. Run the test with -update after a change.
func TestOpenAPIDescribesTheRouteTable(t *testing.T) {
	t.Parallel()
	config := native.Config{Admin: admin.New(admin.Config{
		KeyManager:        struct{ admin.KeyManager }{},
		Backup:            struct{ admin.Backup }{},
		MembershipChanger: struct{ admin.MembershipChanger }{},
		AuditSearcher:     struct{ admin.AuditSearcher }{},
	})}
	components, paths, public := schemas{}, object{}, native.NewLogin(config).Routes
	for i, route := range slices.Concat(public, native.New(config).Routes) {
		o, ok := operationByRoute[route.Pattern]
		if !ok {
			t.Fatalf("add %s to operationByRoute", route.Pattern)
		}
		segments := strings.Split(route.Pattern, "/")[2:]
		described := object{
			"operationId": strings.Join(segments, "-"),
			"summary":     o.summary,
			"tags":        segments[:1],
			"responses": object{
				"200":     object{"description": "Success", "content": components.content(o.response)},
				"default": object{"$ref": "#/components/responses/Error"},
			},
		}
		if o.request != reflect.TypeFor[noBody]() {
			described["requestBody"] = object{"required": true, "content": components.content(o.request)}
		}
		if i < len(public) {
			described["security"] = []object{}
		}
		paths[route.Pattern] = object{strings.ToLower(route.Methods[0]): described}
	}
	if len(paths) != len(operationByRoute) {
		t.Errorf("operationByRoute has %d routes, and the route table %d", len(operationByRoute), len(paths))
	}
	failure := object{"description": "A failure", "content": components.content(reflect.TypeFor[types.ErrorResponse]())}
	want, _ := json.MarshalIndent(object{
		"openapi": "3.1.0",
		"info": object{
			"title":       "SPIKE HA",
			"version":     "1",
			"description": "The native API. docs/http.md explains its fields, rights, errors and headers.",
		},
		"servers":  []object{{"url": "https://127.0.0.1:8553"}},
		"security": []object{{"svid": []string{}}, {"token": []string{}}},
		"paths":    paths,
		"components": object{
			"schemas":   components,
			"responses": object{"Error": failure},
			"securitySchemes": object{
				"svid":  object{"type": "mutualTLS"},
				"token": object{"type": "http", "scheme": "bearer"},
			},
		},
	}, "", " ")
	if want = append(want, '\n'); *update {
		if err := os.WriteFile(openAPIFile, want, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := os.ReadFile(openAPIFile); err != nil || !bytes.Equal(got, want) {
		t.Errorf("%s is not current; run this test with -update (%v)", openAPIFile, err)
	}
}

// A peer knows every field of every request that the description has.
func TestPeerTakesTheFieldsOfTheOpenAPIDescription(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{Peers: 1})
	c.Bootstrap()
	transport := &http.Transport{TLSClientConfig: c.IdentitySource("/no-rights").ClientTLSConfig(nodetest.AllowAnyID)}
	defer transport.CloseIdleConnections()
	isUnknown := func(route, field string) bool {
		response, err := (&http.Client{Transport: transport}).Post(c.Address(0)+route, "application/json",
			strings.NewReader(`{"`+field+`":[[]]}`))
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return bytes.Contains(body, []byte("unknown field"))
	}
	if !isUnknown(types.RouteSecretGet, "invented") {
		t.Fatal("an unknown field is not recognized")
	}
	for route, o := range operationByRoute {
		for field := range maps.Keys(schemas{}.properties(o.request)) {
			if isUnknown(route, field) {
				t.Errorf("%s does not take %s", route, field)
			}
		}
	}
}
