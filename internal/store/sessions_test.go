package store_test

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

const corpID = "spiffe://" + nodetest.LoginDomain + "/corp"

// loginCluster is a cluster in which everybody of one issuer may log in, and use the folder "shared".
type loginCluster struct {
	*nodetest.Cluster
	issuer    *jwtissuer.Issuer
	superuser *client.Client
	clock     nodetest.Clock
}

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func allowPrefix(name, id, path string, permissions ...string) types.Policy {
	return types.Policy{
		Name:        name,
		SPIFFEID:    nodetest.PrefixPattern(id),
		Path:        nodetest.PrefixPattern(path),
		Permissions: permissions,
	}
}

func newLoginCluster(t *testing.T, peers int) *loginCluster {
	c := &loginCluster{issuer: jwtissuer.Start(t)}
	c.Cluster = nodetest.New(t, nodetest.Options{
		Peers:     peers,
		Configure: func(_ int, cfg *node.Config) { cfg.Now = c.clock.Now },
	})
	c.Bootstrap()
	c.superuser = c.Client(nodetest.RolePath("superuser"))
	if conn, err := tlsRoundTrip(c.Cluster); err == nil {
		t.Errorf("without a login rule, a client without a certificate got %q", conn)
	}
	must(c.superuser.PutPolicy(ctx, allowPrefix("shared", corpID, "shared", "read", "write", "list")))
	stored := must(c.superuser.PutLoginRule(ctx, c.issuer.Rule("corp", "/corp/{sub}")))
	if len(stored.MatchingPolicies) != 1 {
		t.Errorf("%+v", stored)
	}
	nodetest.Put(t, c.superuser, "shared/a", "1")
	return c
}

func tlsRoundTrip(c *nodetest.Cluster) (status string, err error) {
	transport := &http.Transport{TLSClientConfig: c.AnonymousTLSConfig()}
	defer transport.CloseIdleConnections()
	response, err := (&http.Client{Transport: transport}).Get(c.Address(0) + types.RouteHealth)
	if err != nil {
		return "", err
	}
	return response.Status, response.Body.Close()
}

func (c *loginCluster) login(rule, subject string) string {
	jwt := c.issuer.Sign(jwtissuer.Claims{
		"sub":    subject,
		"name":   "Ms " + subject,
		"groups": []string{subject},
		"exp":    c.clock.Now().Add(time.Hour).Unix(),
	})
	return must(c.TokenClient("").Login(ctx, types.LoginRequest{JWT: jwt, Rule: rule})).Token
}

// wantLive checks on every peer whether a token reads, lists and writes.
func (c *loginCluster) wantLive(t *testing.T, what, token string, isLive bool) {
	t.Helper()
	for i := range c.Addresses() {
		cl := c.TokenClient(token, i)
		_, _, readErr := cl.Get(ctx, "shared/a", 0)
		for _, err := range []error{
			readErr,
			errOf(cl.List(ctx, types.ListRequest{})),
			errOf(cl.Put(ctx, "shared/b", map[string]string{"a": "b"}, nil)),
			errOf(cl.Session(ctx)),
		} {
			if isLive && err != nil || !isLive && secret.CodeOf(err) != secret.CodeDenied {
				t.Errorf("%s, peer %d: %v", what, i+1, err)
			}
		}
	}
}

func TestSlowSessionsEndOnEveryPeer(t *testing.T) {
	t.Parallel()
	c := newLoginCluster(t, 3)
	bob := c.login("", "bob")
	for name, end := range map[string]func(token string) error{
		"a logout": func(token string) error { return c.TokenClient(token).Logout(ctx) },
		"a revocation": func(string) error {
			return errOf(c.superuser.RevokeSessions(ctx, types.RevokeRequest{SPIFFEID: corpID + "/ann"}))
		},
	} {
		token := c.login("", "ann")
		c.wantLive(t, "before "+name, token, true)
		if err := end(token); err != nil {
			t.Fatal(name, err)
		}
		c.wantLive(t, "after "+name, token, false)
		if err := c.TokenClient(c.login("", "ann")).Logout(ctx); err != nil { // rewrites the record
			t.Fatal(err)
		}
		c.wantLive(t, "after "+name+" and another logout", token, false)
		c.wantLive(t, "another identity after "+name, bob, true)
	}
	for name, end := range map[string]func() error{
		"the revocation of its rule": func() error {
			return errOf(c.superuser.RevokeSessions(ctx, types.RevokeRequest{Rule: "corp"}))
		},
		"the deletion and return of its rule": func() error {
			must(c.superuser.DeleteLoginRule(ctx, "corp"))
			return errOf(c.superuser.PutLoginRule(ctx, c.issuer.Rule("corp", "/corp/{sub}")))
		},
		"a rotation of the data key": func() error { return c.superuser.RotateKeys(ctx, "data") },
		"a seal": func() error {
			defer c.WaitReady()
			return errors.Join(c.superuser.Seal(ctx, ""), c.superuser.Unseal(ctx, ""))
		},
	} {
		token := c.login("", "ann")
		c.wantLive(t, "before "+name, token, true)
		if err := end(); err != nil {
			t.Fatal(name, err)
		}
		c.wantLive(t, "after "+name, token, false)
	}
	token := c.login("", "ann")
	c.Stop(0)
	c.Start(0)
	c.WaitReady()
	c.wantLive(t, "after a restart", token, true)
}

func TestLogins(t *testing.T) {
	t.Parallel()
	c := newLoginCluster(t, 1)
	anonymous := c.TokenClient("")
	oncall := c.issuer.Rule("oncall", "/spike/pilot/role/superuser/{sub}")
	oncall.Claims = map[string][]any{"groups": {"root"}}
	must(c.superuser.PutLoginRule(ctx, oncall))

	t.Run("strangers get nothing", func(t *testing.T) {
		token := c.login("", "ann")
		for _, other := range []string{"spk.", "spk.AAAA", token[:len(token)-4], token + "AAAA"} {
			wantCode(t, errOf(c.TokenClient(other).Session(ctx)), secret.CodeDenied)
		}
		wantCode(t, errOf(anonymous.Status(ctx)), secret.CodeDenied)
		wantCode(t, errOf(anonymous.ListLoginRules(ctx)), secret.CodeDenied)
		for _, id := range []string{"/first.last", "/a/b", "/a_2e", "/_41"} { // no rule makes these
			wantCode(t, errOf(c.superuser.RevokeSessions(ctx, types.RevokeRequest{SPIFFEID: corpID + id})),
				secret.CodeInvalid)
		}
		ann := c.TokenClient(token)
		wantCode(t, errOf(ann.PutLoginRule(ctx, oncall)), secret.CodeDenied)
		wantCode(t, errOf(ann.ExplainLogin(ctx, types.LoginRequest{JWT: "x"})), secret.CodeDenied)
		wantCode(t, errOf(ann.RevokeSessions(ctx, types.RevokeRequest{Rule: "corp"})), secret.CodeDenied)
		wantCode(t, errOf(c.Client(nodetest.RolePath("admin")).PutLoginRule(ctx, oncall)), secret.CodeDenied)
		wantCode(t, errOf(c.superuser.DeletePolicy(ctx, "login-rule:corp")), secret.CodeInvalid)
		if list := must(c.superuser.ListPolicies(ctx)); len(list) != 1 {
			t.Errorf("%+v", list)
		}
	})
	t.Run("only administrators learn why a login fails", func(t *testing.T) {
		request := types.LoginRequest{JWT: c.issuer.Sign(jwtissuer.Claims{"sub": "ann"}), Rule: "oncall"}
		if _, err := anonymous.Login(ctx, request); secret.CodeOf(err) != secret.CodeDenied ||
			strings.Contains(err.Error(), "groups") {
			t.Error(err)
		}
		if results := must(c.superuser.ExplainLogin(ctx, request)); !strings.Contains(results[0].Problem, "groups") {
			t.Errorf("%+v", results)
		}
	})
	t.Run("a role ends with its session", func(t *testing.T) {
		jwt := c.issuer.Sign(jwtissuer.Claims{"sub": "root", "groups": "root"})
		if _, err := anonymous.Login(ctx,
			types.LoginRequest{JWT: jwt}); nodetest.ErrorReason(err) != types.ReasonSeveralRules {
			t.Error(err)
		}
		root := c.TokenClient(c.login("oncall", "root"))
		must(root.Status(ctx))
		wantCode(t, errOf(root.Recover(ctx, types.RecoverRequest{})), secret.CodeDenied)
		must(root.RevokeSessions(ctx, types.RevokeRequest{Rule: "oncall"}))
		wantCode(t, errOf(root.Status(ctx)), secret.CodeDenied)
	})
	t.Run("a JWT-SVID needs a rule, and never has a role", func(t *testing.T) {
		loginAs := func(path string) (types.Session, error) {
			svid := must(workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "spike"},
				workloadapi.WithAddr(c.WorkloadSocket(path))))
			return anonymous.Login(ctx, types.LoginRequest{JWT: svid.Marshal()})
		}
		wantCode(t, errOf(loginAs("/web")), secret.CodeDenied)
		must(c.superuser.PutLoginRule(ctx, types.LoginRule{
			Name:     "svids",
			Provider: types.ProviderSPIFFE,
			Issuer:   "spiffe://example.org",
			Audience: "spike",
		}))
		if session := must(loginAs("/web")); session.SPIFFEID != "spiffe://example.org/web" {
			t.Errorf("%+v", session)
		}
		wantCode(t, errOf(loginAs(nodetest.RolePath("superuser"))), secret.CodeDenied)
	})
	t.Run("the audit log names the person", func(t *testing.T) {
		token := c.login("", "carol")
		nodetest.Get(t, c.TokenClient(token), "shared/a")
		var records []types.AuditRecord
		query := types.AuditSearchRequest{Identity: corpID + "/carol", Since: time.Now().Add(-time.Hour)}
		for more := true; more; more = query.Next != "" {
			page := must(c.superuser.SearchAudit(ctx, query))
			records, query.Next = append(records, page.Records...), page.Next
		}
		if len(records) != 2 || records[1].Login != `rule=corp sub="carol" name="Ms carol"` {
			t.Errorf("%+v", records)
		}
		if bytes.Contains(c.auditLog(), []byte(token[8:40])) {
			t.Error("the audit log has the token")
		}
	})
	t.Run("a flood of logins fills neither the audit log nor the state", func(t *testing.T) {
		ann := c.TokenClient(c.login("", "ann"))
		rule := must(c.superuser.ListLoginRules(ctx))[0].Name
		before, index := bytes.Count(c.auditLog(), []byte(`"op":"login"`)), must(ann.Metadata(ctx, "shared/a")).Index
		var flood sync.WaitGroup
		for range 8 {
			flood.Go(func() {
				for i := range 50 {
					wantCode(t, errOf(anonymous.Login(ctx, types.LoginRequest{JWT: fmt.Sprint(i), Rule: rule})),
						secret.CodeDenied)
				}
			})
		}
		nodetest.Get(t, ann, "shared/a")
		flood.Wait()
		if n := bytes.Count(c.auditLog(), []byte(`"op":"login"`)) - before; n > 200 {
			t.Errorf("400 logins have made %d records", n)
		}
		if n := must(ann.Metadata(ctx, "shared/a")).Index - index; n > 200 { // anchors of the audit log come by time
			t.Errorf("400 logins have made %d entries", n)
		}
	})
	t.Run("sessions expire, and so do their revocations", func(t *testing.T) {
		token := c.login("", "ann")
		must(c.superuser.RevokeSessions(ctx, types.RevokeRequest{SPIFFEID: corpID + "/bob"}))
		count := must(c.superuser.Status(ctx)).Policies
		c.clock.Advance(25 * time.Hour)
		nodetest.Eventually(t, "the revocation is deleted", func() error {
			if now := must(c.superuser.Status(ctx)).Policies; now != count-1 {
				return fmt.Errorf("%d records", now)
			}
			return nil
		})
		c.wantLive(t, "after a day", token, false)
	})
}

func (c *loginCluster) auditLog() (all []byte) {
	for _, name := range must(filepath.Glob(filepath.Join(c.DataDir(0), "audit", "*"))) {
		content, _ := os.ReadFile(name) // a file may be renamed meanwhile
		all = append(all, content...)
	}
	return all
}

// A peer that is behind has accepted the token. The view that the operation decides on knows the revocation.
func TestRevocationOvertakesARequest(t *testing.T) {
	t.Parallel()
	for name, operation := range map[string]func(*fixture, store.Request) error{
		"read": func(w *fixture, r store.Request) error { return errOf(w.GetSecret(ctx, r, "a", 0)) },
		"read of level index": func(w *fixture, r store.Request) error {
			r.Consistency, r.IndexToken = store.AtLeastIndexToken, w.IndexToken(0)
			return errOf(w.GetSecret(ctx, r, "a", 0))
		},
		"list":   func(w *fixture, r store.Request) error { return errOf(w.List(ctx, r, store.ListQuery{})) },
		"watch":  func(w *fixture, r store.Request) error { return errOf(w.Watch(ctx, r, store.WatchQuery{})) },
		"write":  func(w *fixture, r store.Request) error { return errOf(w.PutSecret(ctx, r, "a", values("x"), nil)) },
		"admin":  func(w *fixture, r store.Request) error { return errOf(w.GetSettings(ctx, r)) },
		"key":    func(w *fixture, r store.Request) error { return errOf(w.CreateTransitKey(ctx, r, "k")) },
		"lookup": func(w *fixture, r store.Request) error { return w.ConfirmSession(ctx, r) },
		"policy": func(w *fixture, r store.Request) error {
			pattern := nodetest.ExactPattern
			return errOf(w.PutPolicy(ctx, r,
				secret.Policy{Name: "p", SPIFFEID: pattern(r.Caller.ID), Path: pattern("a"), Permissions: secret.Read}))
		},
	} {
		w := newFixture(t)
		must(w.PutSecret(ctx, su, "a", values("1"), nil))
		must(w.PutSettings(ctx, su, store.SettingsChange{IndexReads: new(true)}))
		other, r := w.newPeerStore(), su
		r.Caller.Session = &secret.Session{ID: "s", KeyID: "epoch-1", ExpiresAt: time.Now().Add(time.Hour)}
		if err := operation(w, r); err != nil {
			t.Fatal(name, err)
		}
		isRevoked := false
		revoke := func() {
			if !isRevoked {
				isRevoked = true
				must(0, other.Logout(ctx, r))
			}
		}
		w.log.onRead, w.log.before = revoke, func(*fsmpb.Command) { revoke() }
		if err := operation(w, r); secret.CodeOf(err) != secret.CodeDenied {
			t.Errorf("%s: %v", name, err)
		}
	}
}
