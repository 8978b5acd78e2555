package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"

	"github.com/spike-ha/spike-ha/tests/harness"
)

// measureVaultAPIAlone starts a cluster only for measureVaultAPI.
func (o *options) measureVaultAPIAlone(ctx context.Context, r *results) error {
	b, err := o.start(ctx)
	if err != nil {
		return err
	}
	defer b.close()
	if err := b.seed(ctx); err != nil {
		return err
	}
	return b.measureVaultAPI(ctx, r, o)
}

// measureVaultAPI compares a read through Vault's API, with a token, to a native read at the same peer.
func (b *benchCluster) measureVaultAPI(ctx context.Context, r *results, o *options) error {
	peers, err := b.peersFor(ctx, harness.SuperuserPath)
	if err != nil {
		return err
	}
	leader, err := b.awaitLeader(ctx)
	if err != nil {
		return err
	}
	native, vault := peers[0], &server{address: b.VaultAddress(leader), config: peers[0].config}
	token, err := logIn(ctx, vault.address, vault.config)
	if err != nil {
		return err
	}
	vault.header = "X-Vault-Token: " + token + "\r\n"
	load := func(name string, to *server, requests func(int) []byte) *loadPlan {
		return &loadPlan{
			name:       fmt.Sprintf("%s, %d clients", name, o.clients),
			server:     to,
			clients:    o.clients,
			nthRequest: requests,
			cpu:        cpuTimeFunc(b.pid(leader)),
		}
	}
	nativeReads := load("native reads", native, getRequests(native))
	vaultReads := load("reads through Vault's API", vault, precomputeRequests(func(n int) []byte {
		return vault.request("GET", fmt.Sprintf("/v1/secret/data/bench/%d", n), "")
	}))
	if err := runInterleaved(ctx, r, o.roundDuration, nativeReads, vaultReads); err != nil {
		return err
	}
	r.addWithMax("CPU of the leader for a read through Vault's API with a token, in native reads",
		medianRatio(vaultReads, nativeReads, cpu), "", 1.3)
	return nil
}

// logIn returns the token of a login by certificate.
func logIn(ctx context.Context, address string, config *tls.Config) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPut, "https://"+address+"/v1/auth/cert/login", nil)
	if err != nil {
		return "", err
	}
	response, err := (&http.Transport{TLSClientConfig: config, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("the login has status %d", response.StatusCode)
	}
	var body struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	err = json.NewDecoder(response.Body).Decode(&body)
	return body.Auth.Token, err
}
