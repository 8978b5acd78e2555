package transfer

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v5"
)

// VaultClient reads from Vault or OpenBao. It sends only GET requests, and is safe for concurrent use.
type VaultClient struct {
	address          *url.URL
	token, namespace string
	timeout          time.Duration
	http             *http.Client
}

// NewVaultClient returns a client that is configured by the variables of Vault's own command. timeout bounds each
// request with its retries. The caller must close the client.
func NewVaultClient(getenv func(string) string, timeout time.Duration) (*VaultClient, error) {
	address, err := url.Parse(getenv("VAULT_ADDR"))
	if err != nil || address.Host == "" || address.Scheme != "https" && address.Scheme != "http" {
		return nil, errors.New("set VAULT_ADDR to the address of Vault, such as https://vault.example.com:8200")
	}
	token := getenv("VAULT_TOKEN")
	if home := getenv("HOME"); token == "" && home != "" {
		content, _ := os.ReadFile(filepath.Join(home, ".vault-token")) // reported below
		token = string(content)
	}
	if token = strings.TrimSpace(token); token == "" {
		return nil, errors.New("there is no token for Vault: set VAULT_TOKEN, or run 'vault login'")
	}
	config, err := vaultTLSConfig(getenv)
	if err != nil {
		return nil, err
	}
	return &VaultClient{address, token, getenv("VAULT_NAMESPACE"), timeout, &http.Client{
		Transport: &http.Transport{
			Proxy:               http.ProxyFromEnvironment,
			TLSClientConfig:     config,
			MaxIdleConnsPerHost: concurrentSecrets,
		},
		// A standby redirects to the active server. The token follows once, and never from TLS to plain HTTP.
		CheckRedirect: func(next *http.Request, via []*http.Request) error {
			if len(via) > 1 || next.Response.StatusCode != http.StatusTemporaryRedirect ||
				next.URL.Scheme != "https" && address.Scheme == "https" {
				return http.ErrUseLastResponse
			}
			return nil
		},
	}}, nil
}

func vaultTLSConfig(getenv func(string) string) (*tls.Config, error) {
	if skip, _ := strconv.ParseBool(getenv("VAULT_SKIP_VERIFY")); skip {
		return nil, errors.New("VAULT_SKIP_VERIFY is not supported: unset it, and set VAULT_CACERT")
	}
	config := &tls.Config{ServerName: getenv("VAULT_TLS_SERVER_NAME")}
	if name := getenv("VAULT_CACERT"); name != "" {
		authorities, err := os.ReadFile(name)
		if err != nil {
			return nil, fmt.Errorf("VAULT_CACERT: %w", err)
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(authorities) {
			return nil, fmt.Errorf("VAULT_CACERT: %s has no certificate in PEM format", name)
		}
	} else if getenv("VAULT_CAPATH") != "" {
		return nil, errors.New("VAULT_CAPATH is not supported: set VAULT_CACERT to one file with the authorities")
	}
	if cert, key := getenv("VAULT_CLIENT_CERT"), getenv("VAULT_CLIENT_KEY"); cert != "" || key != "" {
		pair, err := tls.LoadX509KeyPair(cert, key)
		if err != nil {
			return nil, fmt.Errorf("VAULT_CLIENT_CERT and VAULT_CLIENT_KEY: %w", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// Close closes idle connections.
func (v *VaultClient) Close() { v.http.CloseIdleConnections() }

var (
	errVaultNotFound = errors.New("not found in Vault")
	errVaultDenied   = errors.New("permission denied by Vault")
)

// maxVaultResponseBytes is twice Vault's default limit of a request.
const maxVaultResponseBytes = 64 << 20

// get decodes the field "data" of a response into data. It retries while Vault is unavailable.
func (v *VaultClient) get(ctx context.Context, path, query string, data any) error {
	ctx, cancel := context.WithTimeout(ctx, v.timeout)
	defer cancel()
	target := *v.address
	target.Path, target.RawPath, target.RawQuery = strings.TrimSuffix(target.Path, "/")+"/v1/"+path, "", query
	var lastErr error // says more than a timeout
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		lastErr = v.getOnce(ctx, target.String(), data)
		if errors.Is(lastErr, ErrSourceUnavailable) && !errors.As(lastErr, new(*tls.CertificateVerificationError)) {
			return struct{}{}, lastErr
		}
		return struct{}{}, backoff.Permanent(lastErr)
	})
	return cmp.Or(lastErr, err)
}

func (v *VaultClient) getOnce(ctx context.Context, target string, data any) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, target, nil)
	if err != nil {
		return err
	}
	request.Header.Set("X-Vault-Token", v.token)
	request.Header.Set("X-Vault-Request", "true")
	if v.namespace != "" {
		request.Header.Set("X-Vault-Namespace", v.namespace)
	}
	response, err := v.http.Do(request)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrSourceUnavailable, err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxVaultResponseBytes))
	if err != nil {
		return fmt.Errorf("%w: %w", ErrSourceUnavailable, err)
	}
	var envelope struct {
		Data   json.RawMessage
		Errors []string
	}
	isJSON := json.Unmarshal(body, &envelope) == nil
	switch status := response.StatusCode; status {
	case http.StatusOK:
		if !isJSON || json.Unmarshal(envelope.Data, data) != nil { // the error may quote a value
			return errors.New("the response is not one of Vault; check VAULT_ADDR")
		}
		return nil
	case http.StatusNotFound:
		return errVaultNotFound
	case http.StatusForbidden:
		return errVaultDenied
	case http.StatusPreconditionFailed, http.StatusTooManyRequests, http.StatusBadGateway,
		http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return fmt.Errorf("%w: HTTP status %d %q", ErrSourceUnavailable, status, envelope.Errors)
	default:
		return fmt.Errorf("HTTP status %d from Vault %q", status, envelope.Errors)
	}
}

// list returns the names in a folder.
func (v *VaultClient) list(ctx context.Context, folder string) ([]string, error) {
	var data struct{ Keys []string }
	if err := v.get(ctx, folder, "list=true", &data); !errors.Is(err, errVaultNotFound) {
		return data.Keys, err
	}
	return nil, nil
}

// VaultMount is a secrets engine.
type VaultMount struct {
	Path     string // with a slash at its end
	Type     string
	Accessor string
	Options  struct{ Version string }
}

// KVVersion returns 1 or 2, or 0 for other engines.
func (m VaultMount) KVVersion() int {
	switch {
	case m.Type != "kv" && m.Type != "generic":
		return 0
	case m.Options.Version == "2":
		return 2
	}
	return 1
}

// Mounts returns the engines on which the token has any right, by their paths.
func (v *VaultClient) Mounts(ctx context.Context) (map[string]VaultMount, error) {
	var data struct{ Secret map[string]VaultMount }
	if err := v.get(ctx, "sys/internal/ui/mounts", "", &data); err != nil {
		return nil, fmt.Errorf("listing Vault's engines: %w", err)
	}
	for path, mount := range data.Secret {
		mount.Path = path
		data.Secret[path] = mount
	}
	return data.Secret, nil
}

// Policies returns the texts of the ACL policies by their names, except "root", which has none.
func (v *VaultClient) Policies(ctx context.Context) (map[string]string, error) {
	names, err := v.list(ctx, "sys/policies/acl")
	if err != nil {
		return nil, fmt.Errorf("listing Vault's policies: %w", err)
	}
	texts := map[string]string{}
	for _, name := range names {
		if name == "root" {
			continue
		}
		var data struct{ Policy string }
		if err := v.get(ctx, "sys/policies/acl/"+name, "", &data); err != nil {
			return nil, fmt.Errorf("reading Vault's policy %q: %w", name, err)
		}
		texts[name] = data.Policy
	}
	return texts, nil
}
