// Command vaultapi uses KV version 2 through HashiCorp's Go library. It reads the library's variables, and logs in
// with the JWT in the file JWT_FILE.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/hashicorp/vault/api"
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
	const path = "app/go/db"
	ctx := context.Background()
	client := must(api.NewClient(api.DefaultConfig()))
	jwt := must(os.ReadFile(os.Getenv("JWT_FILE")))
	login := must(client.Logical().Write("auth/jwt/login", map[string]any{"role": "app", "jwt": string(jwt)}))
	client.SetToken(login.Auth.ClientToken)
	must(client.Auth().Token().RenewSelf(3600))
	fmt.Println("sealed", must(client.Sys().Health()).Sealed)

	kv := client.KVv2("secret")
	must(kv.Put(ctx, path, map[string]any{"password": "one"}, api.WithCheckAndSet(0)))
	must(kv.Patch(ctx, path, map[string]any{"user": "app"}))
	check(kv.PatchMetadata(ctx, path, api.KVMetadataPatchInput{CustomMetadata: map[string]any{"team": "a"}}))
	got := must(kv.Get(ctx, path))
	fmt.Println("read", got.Data, got.CustomMetadata)
	check(kv.DeleteVersions(ctx, path, []int{1}))
	check(kv.Undelete(ctx, path, []int{1}))
	must(kv.Rollback(ctx, path, 1))
	check(kv.Destroy(ctx, path, []int{2}))
	fmt.Println("versions", len(must(kv.GetVersionsAsList(ctx, path))))
	check(kv.DeleteMetadata(ctx, path))
	_, err := kv.Get(ctx, path)
	fmt.Println("deleted", errors.Is(err, api.ErrSecretNotFound))
	check(client.Auth().Token().RevokeSelf(""))
}
