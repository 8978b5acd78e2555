package login

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/spike-ha/spike-ha/api/types"
)

// ErrKeysUnavailable means that this peer has no usable keys of a provider.
var ErrKeysUnavailable = errors.New("the keys of the identity provider could not be fetched")

const (
	keyRefreshInterval      = 5 * time.Minute
	maxKeyAge               = time.Hour
	unknownKeyFetchInterval = time.Minute
	failedFetchInterval     = 5 * time.Second
	keyFetchTimeout         = 4 * time.Second
	maxDocumentBytes        = 1 << 20
	maxKeysPerProvider      = 256
	// maxKeysPerSignature bounds the work for a JWT without a key id, or with one that several keys have.
	maxKeysPerSignature = 8
)

// KeyCache holds the public keys of identity providers. It is safe for concurrent use, and its zero value is ready.
//
// Keys are fetched at the first login, and again at a login after five minutes. An unknown key id causes one more
// fetch a minute. While a provider is down, its known keys serve for an hour, and no login with one of them waits.
type KeyCache struct {
	// FetchSPIFFEKeys returns the JWT authorities of a trust domain, by key id.
	FetchSPIFFEKeys func(ctx context.Context, trustDomain string) (map[string]crypto.PublicKey, error)
	// Now and Logger are time.Now and no logger if they are nil.
	Now    func() time.Time
	Logger *slog.Logger

	mu       sync.Mutex // guards bySource and its entries
	bySource map[keySource]*cachedKeys
}

// keySource has the fields of a rule that say where its keys are.
type keySource struct {
	issuer, keysURL, caPEM, inlineKeys string
	isSPIFFE                           bool
}

func keySourceOf(r types.LoginRule) keySource {
	return keySource{r.Issuer, r.KeysURL, r.CA, string(r.Keys), r.Provider == types.ProviderSPIFFE}
}

type cachedKeys struct {
	keys                []jose.JSONWebKey
	fetchedAt           time.Time // of the last success
	lastFetchErr        error
	lastFetchEndedAt    time.Time
	unknownKeyFetchedAt time.Time
	runningFetchDone    chan struct{} // nil while no fetch runs
}

// usableKeys returns the keys that may have made a signature with this key id.
func (e *cachedKeys) usableKeys(id string, now time.Time) (found []jose.JSONWebKey) {
	for _, key := range e.keys {
		if (id == "" || key.KeyID == "" || key.KeyID == id) && now.Sub(e.fetchedAt) < maxKeyAge {
			found = append(found, key)
		}
	}
	return found[:min(len(found), maxKeysPerSignature)]
}

func (c *KeyCache) now() time.Time {
	if c.Now == nil {
		return time.Now()
	}
	return c.Now()
}

// keysWithID returns the keys that may have made a signature with this key id. It may wait for one fetch.
func (c *KeyCache) keysWithID(ctx context.Context, source keySource, id string) ([]jose.JSONWebKey, error) {
	entry, done := c.startFetchIfDue(source, id)
	if done != nil {
		select {
		case <-done:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", ErrKeysUnavailable, ctx.Err())
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	keys := entry.usableKeys(id, c.now())
	if len(keys) == 0 && entry.lastFetchErr != nil {
		return nil, fmt.Errorf("%w: %w", ErrKeysUnavailable, entry.lastFetchErr)
	}
	return keys, nil
}

// startFetchIfDue returns the entry of a source, and the end of a fetch that the caller should wait for, or nil.
func (c *KeyCache) startFetchIfDue(source keySource, id string) (*cachedKeys, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, entry := c.now(), c.bySource[source]
	if entry == nil {
		entry = c.addEntry(source, now)
	}
	isKnown, isDue := len(entry.usableKeys(id, now)) > 0, now.Sub(entry.fetchedAt) >= keyRefreshInterval
	switch {
	case entry.runningFetchDone != nil:
	case entry.lastFetchErr != nil && now.Sub(entry.lastFetchEndedAt) < failedFetchInterval:
	case isDue:
		c.startFetch(source, entry)
	case !isKnown && now.Sub(entry.unknownKeyFetchedAt) >= unknownKeyFetchInterval:
		entry.unknownKeyFetchedAt = now
		c.startFetch(source, entry)
	}
	if isKnown && (!isDue || entry.lastFetchErr != nil) {
		return entry, nil
	}
	return entry, entry.runningFetchDone
}

// addEntry also drops the entries that no rule has used for long. The caller holds the lock.
func (c *KeyCache) addEntry(source keySource, now time.Time) *cachedKeys {
	if c.bySource == nil {
		c.bySource = map[keySource]*cachedKeys{}
	}
	for other, entry := range c.bySource {
		if entry.runningFetchDone == nil && now.Sub(entry.lastFetchEndedAt) > maxKeyAge {
			delete(c.bySource, other)
		}
	}
	c.bySource[source] = &cachedKeys{}
	return c.bySource[source]
}

// startFetch fetches in the background, so that a caller that leaves cannot cancel it. The caller holds the lock.
func (c *KeyCache) startFetch(source keySource, entry *cachedKeys) {
	done := make(chan struct{})
	entry.runningFetchDone = done
	go func() {
		defer close(done)
		ctx, cancel := context.WithTimeout(context.Background(), keyFetchTimeout)
		defer cancel()
		keys, err := c.fetch(ctx, source)
		c.mu.Lock()
		defer c.mu.Unlock()
		if err == nil {
			entry.keys, entry.fetchedAt = keys, c.now()
		} else if entry.lastFetchErr == nil && c.Logger != nil {
			c.Logger.Warn("failed to fetch the keys of an identity provider; retrying at a later login",
				"issuer", source.issuer, "error", err)
		}
		entry.lastFetchErr, entry.lastFetchEndedAt, entry.runningFetchDone = err, c.now(), nil
	}()
}

func (c *KeyCache) fetch(ctx context.Context, source keySource) (keys []jose.JSONWebKey, err error) {
	switch {
	case source.inlineKeys != "":
		return parseKeySet([]byte(source.inlineKeys))
	case !source.isSPIFFE:
		return fetchOverHTTP(ctx, source)
	case c.FetchSPIFFEKeys == nil:
		return nil, errors.New("this process has no SPIFFE agent")
	}
	keyByID, err := c.FetchSPIFFEKeys(ctx, strings.TrimPrefix(source.issuer, "spiffe://"))
	for id, key := range keyByID {
		keys = append(keys, jose.JSONWebKey{KeyID: id, Key: key})
	}
	return keys, err
}

// fetchOverHTTP finds the address of the keys by OpenID Connect Discovery 1.0, unless the source has it.
func fetchOverHTTP(ctx context.Context, source keySource) ([]jose.JSONWebKey, error) {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: &tls.Config{}}
	defer transport.CloseIdleConnections()
	if source.caPEM != "" {
		transport.TLSClientConfig.RootCAs = x509.NewCertPool()
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM([]byte(source.caPEM))
	}
	if source.keysURL == "" {
		body, err := get(ctx, transport, strings.TrimSuffix(source.issuer, "/")+"/.well-known/openid-configuration")
		if err != nil {
			return nil, err
		}
		var discovery struct {
			Issuer  string `json:"issuer"`
			KeysURL string `json:"jwks_uri"`
		}
		if json.Unmarshal(body, &discovery) != nil || discovery.Issuer != source.issuer {
			return nil, fmt.Errorf("the discovery document is for the issuer %s", shortJSON(discovery.Issuer))
		}
		source.keysURL = discovery.KeysURL
		if !isSecureURL(source.keysURL) ||
			strings.HasPrefix(source.issuer, "https:") && !strings.HasPrefix(source.keysURL, "https:") {
			return nil, errors.New("the jwks_uri of the discovery document is not an https URL")
		}
	}
	body, err := get(ctx, transport, source.keysURL)
	if err != nil {
		return nil, err
	}
	return parseKeySet(body)
}

// get follows no redirect.
func get(ctx context.Context, transport http.RoundTripper, url string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", url, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: status %d", url, response.StatusCode)
	}
	return io.ReadAll(io.LimitReader(response.Body, maxDocumentBytes))
}

// parseKeySet returns the public signature keys of a JWK set. It skips other keys: RFC 7517, section 5.
func parseKeySet(document []byte) (keys []jose.JSONWebKey, err error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if json.Unmarshal(document, &set) != nil || len(set.Keys) > maxKeysPerProvider {
		return nil, errors.New(`the JWK set is not a JSON object with at most 256 "keys"`)
	}
	for _, text := range set.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(text) == nil && key.IsPublic() && key.Use != "enc" {
			keys = append(keys, key)
		}
	}
	if len(keys) == 0 {
		return nil, errors.New("the JWK set has no public key for signatures")
	}
	return keys, nil
}
