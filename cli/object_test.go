package cli_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/secret"
)

// The programs of this file stand in for versitygw and spike-gateway, which are in other modules.
// Scripts find them in PATH.

func flagValue(name string) string { return os.Args[slices.Index(os.Args, "--"+name)+1] }

func orExit[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func runFakeBackend() {
	log.Fatal(http.ListenAndServeTLS(flagValue("port"), flagValue("cert"), flagValue("key"), nil))
}

// runFakeGateway reads the stores from Nexus, connects to each, and then serves its two ports.
func runFakeGateway() {
	ctx := context.Background()
	nexus, _, err := localcluster.NewClient(ctx, flagValue("endpoint-socket"), strings.Split(flagValue("address"), ","))
	orExit(nexus, err)
	control := &fakeAdminAPI{}
	for _, name := range []string{"ch-1", "de-1", "de-2", "fr-1", "us-1"} {
		fields, _, err := nexus.Get(ctx, "objects/stores/"+name, 0)
		if secret.CodeOf(err) == secret.CodeNotFound {
			continue
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM([]byte(orExit(fields, err)["authorities"]))
		orExit(tls.Dial("tcp", strings.TrimPrefix(fields["endpoint"], "https://"), &tls.Config{RootCAs: roots})).Close()
		if fields["bucket"] == "" {
			fields["bucket"] = time.Now().Format(time.RFC3339Nano)
			orExit(nexus.Put(ctx, "objects/stores/"+name, fields, nil))
		}
		control.stores = append(control.stores, objects.Backend{
			Name:     name,
			State:    "probing",
			Health:   "good",
			Provider: fields["provider"],
			Region:   fields["region"],
			Country:  fields["country"],
			Blobs:    2,
		})
	}
	go http.ListenAndServeTLS(flagValue("listen"), flagValue("tls-cert"), flagValue("tls-key"), nil)
	source := orExit(identity.Open(ctx, identity.Options{WorkloadAPISocket: flagValue("endpoint-socket")}))
	config := source.ServerTLSConfig(func(spiffeid.ID) error { return nil })
	log.Fatal(http.Serve(orExit(tls.Listen("tcp", flagValue("control-listen"), config)), control))
}

// fakeAdminAPI logs each request. After each answer, probes end and drains move one copy.
type fakeAdminAPI struct {
	mu     sync.Mutex // guards stores
	stores []objects.Backend
}

func (f *fakeAdminAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	body, out := string(orExit(io.ReadAll(r.Body))), json.NewEncoder(w)
	log.Println(r.URL.Path, body)
	switch {
	case r.URL.Path == objects.RouteCredentials:
		out.Encode(objects.Credentials{
			Version:         1,
			AccessKeyID:     "ASIA1",
			SecretAccessKey: "s",
			SessionToken:    orExit(identity.PeerID(*r.TLS)).String(),
			Expiration:      time.Now().Add(time.Hour),
		})
		return
	case r.URL.Path == objects.RouteBackendVerify && !strings.Contains(body, "cursor"):
		out.Encode(objects.VerifyStepResult{
			ComparedBlobs:          5,
			DamagedCopiesByBackend: map[string]int64{"de-1": 2},
			Cursor:                 "next",
		})
		return
	case r.URL.Path == objects.RouteBackendVerify:
		out.Encode(objects.VerifyStepResult{
			ComparedBlobs:          1,
			DamagedCopiesByBackend: map[string]int64{"de-1": 1},
			Lost: []objects.LostObject{
				{Tenant: "dev", Bucket: "photos", Key: "a\nb", Version: "null"},
			},
		})
		return
	case r.URL.Path == objects.RouteBackendRemove && !strings.Contains(body, "force"):
		w.WriteHeader(http.StatusConflict)
		out.Encode(objects.Error{Code: "conflict", Message: "it has copies; drain it first"})
		return
	case r.URL.Path == objects.RouteBackendDrain && body == `{"name":"ch-1"}`:
		f.stores[0].State = "draining"
	}
	out.Encode(objects.Status{Backends: f.stores, PendingRepairs: 7, Alarms: []string{"add a store"}})
	for i := range f.stores {
		switch s := &f.stores[i]; s.State {
		case "probing":
			s.State = "active"
		case "draining":
			if s.Blobs--; s.Blobs == 0 {
				s.State = "drained"
			}
		}
	}
}
