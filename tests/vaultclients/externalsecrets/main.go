// Command externalsecrets does what the controller of External Secrets does with a SecretStore for Vault: it logs in
// with a service account's token, pushes, reads, finds and deletes secrets, and revokes its token.
//
// It reads VAULT_ADDR, VAULT_CACERT, and the token from the file JWT_FILE. Kubernetes' API is a fake.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	es "github.com/external-secrets/external-secrets/apis/externalsecrets/v1"
	esalpha "github.com/external-secrets/external-secrets/apis/externalsecrets/v1alpha1"
	esmeta "github.com/external-secrets/external-secrets/apis/meta/v1"
	"github.com/external-secrets/external-secrets/pkg/provider/vault"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client/fake"
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func main() {
	// The provider insists on a configuration for Kubernetes' API, although it uses the fake.
	check(os.WriteFile("kubeconfig", []byte(`{"current-context":"a","contexts":[{"name":"a","context":{"cluster":"a"}}],
		"clusters":[{"name":"a","cluster":{"server":"https://unused.invalid"}}]}`), 0o600))
	check(os.Setenv("KUBECONFIG", "kubeconfig"))
	ctx := context.Background()
	name := meta.ObjectMeta{Name: "token", Namespace: "default"}
	kube := fake.NewClientBuilder().WithObjects(&core.Secret{
		ObjectMeta: name,
		Data:       map[string][]byte{"token": must(os.ReadFile(os.Getenv("JWT_FILE")))},
	}).Build()
	store := &es.SecretStore{ObjectMeta: name, Spec: es.SecretStoreSpec{Provider: &es.SecretStoreProvider{
		Vault: &es.VaultProvider{
			Server:   os.Getenv("VAULT_ADDR"),
			Path:     new("secret"),
			Version:  es.VaultKVStoreV2,
			CABundle: must(os.ReadFile(os.Getenv("VAULT_CACERT"))),
			Auth: &es.VaultAuth{Kubernetes: &es.VaultKubernetesAuth{
				Path:      "kubernetes",
				Role:      "app",
				SecretRef: &esmeta.SecretKeySelector{Name: "token", Key: "token"},
			}},
		},
	}}}
	provider := &vault.Provider{NewVaultClient: vault.NewVaultClient}
	client := must(provider.NewClient(ctx, store, kube, name.Namespace))
	must(client.Validate())

	push := esalpha.PushSecretData{Match: esalpha.PushSecretMatch{
		SecretKey: "password",
		RemoteRef: esalpha.PushSecretRemoteRef{RemoteKey: "app/eso/db", Property: "password"},
	}}
	for _, value := range []string{"one", "two"} {
		check(client.PushSecret(ctx, &core.Secret{Data: map[string][]byte{"password": []byte(value)}}, push))
	}
	ref := es.ExternalSecretDataRemoteRef{Key: "app/eso/db", Property: "password"}
	fmt.Printf("read %s\n", must(client.GetSecret(ctx, ref)))
	fmt.Printf("found %s\n", must(client.GetAllSecrets(ctx, es.ExternalSecretFind{
		Path: new("app/eso"),
		Tags: map[string]string{"managed-by": "external-secrets"},
	})))
	check(client.DeleteSecret(ctx, push))
	_, err := client.GetSecret(ctx, ref)
	fmt.Println("deleted", errors.Is(err, es.NoSecretErr))
	check(client.Close(ctx))
}
