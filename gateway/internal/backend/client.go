// Package backend talks to one S3 store, and keeps track of its health.
//
// It assumes nothing about the store. It guarantees:
//
//   - Each request is sent once, and only to the endpoint that the operator named.
//   - No answer is read beyond a fixed size.
//   - Put does not touch its data after it has returned.
package backend

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	_ "golang.org/x/crypto/x509roots/fallback" // for images, which have no certificates of authorities

	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// ErrCorruptCopy means that a store answers, and its copy is missing, shortened or altered.
var ErrCorruptCopy = errors.New("the blob copy is missing or corrupt in this S3 backend store")

const (
	// RequestTimeout is the longest time for one request to a store.
	RequestTimeout = 2 * time.Minute
	// maxResponseSize is larger than every blob, and than a page of a list.
	maxResponseSize = 9 << 20

	defaultRegion = "us-east-1"
)

// Config describes a bucket in an S3 store, and the credentials for it.
type Config struct {
	placement.BackendLocation
	Endpoint                     string // https://host or https://host:port
	Bucket                       string
	CreateBucket                 bool   // whether a probe creates the bucket
	SigningRegion                string // region in signatures; us-east-1 if empty
	AccessKeyID, SecretAccessKey string
	CACertsPEM                   string // certificates in PEM to trust instead of the system's; optional
}

func (c Config) signingRegion() string { return cmp.Or(c.SigningRegion, defaultRegion) }

// Client is safe for concurrent use.
type Client struct {
	placement.BackendLocation
	config    Config
	s3        *s3.Client
	signer    *v4.Signer
	transport *http.Transport
	health    healthTracker
}

var (
	backendNameRegexp = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,62}$`)
	countryCodeRegexp = regexp.MustCompile(`^[A-Z]{2}$`)
)

// Validate returns an error if the configuration cannot work.
func (c Config) Validate() error {
	switch u, err := url.Parse(c.Endpoint); {
	case !backendNameRegexp.MatchString(c.Name):
		return errors.New("the store name must consist of at most 63 lower-case letters, digits, dots and dashes")
	case c.Provider == "" || c.Region == "" || !countryCodeRegexp.MatchString(c.Country):
		return errors.New("a store needs a provider, a region and one country, such as DE")
	case err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil:
		return errors.New("the store endpoint must be https://host or https://host:port")
	case c.Bucket == "" || c.AccessKeyID == "" || c.SecretAccessKey == "":
		return errors.New("a store needs a bucket, an access key and a secret key")
	case c.CACertsPEM != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(c.CACertsPEM)):
		return errors.New("the store's authorities must be PEM certificates (CA certificates for TLS)")
	}
	return nil
}

// NewClient returns a store without asking it. The configuration must have passed Validate.
func NewClient(c Config) *Client {
	var roots *x509.CertPool
	if c.CACertsPEM != "" {
		roots = x509.NewCertPool()
		roots.AppendCertsFromPEM([]byte(c.CACertsPEM))
	}
	s := &Client{BackendLocation: c.BackendLocation, config: c, transport: &http.Transport{
		Proxy:                  http.ProxyFromEnvironment,
		TLSClientConfig:        &tls.Config{RootCAs: roots},
		DialContext:            (&net.Dialer{Timeout: 5 * time.Second}).DialContext,
		TLSHandshakeTimeout:    10 * time.Second,
		ResponseHeaderTimeout:  20 * time.Second,
		MaxResponseHeaderBytes: 64 << 10,
		MaxIdleConnsPerHost:    64,
		IdleConnTimeout:        15 * time.Second,
		WriteBufferSize:        writeBufferSize,
		DisableCompression:     true,
	}}
	s.signer = v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true }) // as S3 expects it
	s.s3 = s3.New(s3.Options{
		BaseEndpoint: &c.Endpoint, Region: c.signingRegion(), UsePathStyle: true,
		HTTPClient: noRedirectClient{s.transport},
		Retryer:    aws.NopRetryer{}, // another store is asked instead
		// The hash of a blob is in the signature and in the catalog.
		RequestChecksumCalculation: aws.RequestChecksumCalculationWhenRequired,
		ResponseChecksumValidation: aws.ResponseChecksumValidationWhenRequired,
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: c.AccessKeyID, SecretAccessKey: c.SecretAccessKey}, nil
		}),
	})
	return s
}

// noRedirectClient is an HTTP client that follows no redirection, because one could lead to another country.
type noRedirectClient struct{ transport *http.Transport }

func (d noRedirectClient) Do(r *http.Request) (*http.Response, error) {
	response, err := d.transport.RoundTrip(r)
	if err == nil {
		response.Body = http.MaxBytesReader(nil, response.Body, maxResponseSize)
	}
	return response, err
}

// Config returns what the store was opened with.
func (s *Client) Config() Config { return s.config }

// Close closes idle connections. Requests in flight go on.
func (s *Client) Close() { s.transport.CloseIdleConnections() }

// GetRange returns length bytes from offset. The caller limits the time by ctx, and checks the bytes.
// Error: ErrCorruptCopy.
func (s *Client) GetRange(ctx context.Context, name string, offset, length int) (io.ReadCloser, error) {
	defer s.observeLatency(time.Now())
	part := fmt.Sprintf("bytes=%d-%d", offset, offset+length-1)
	out, err := s.s3.GetObject(ctx, &s3.GetObjectInput{Bucket: &s.config.Bucket, Key: &name, Range: &part})
	switch code := s3ErrorCode(err); {
	case code == "NoSuchKey" || code == "InvalidRange":
		return nil, s.recordFailure(ctx, ErrCorruptCopy)
	case err != nil:
		return nil, s.recordFailure(ctx, err)
	case out.ContentLength != nil && *out.ContentLength != int64(length):
		out.Body.Close()
		return nil, s.recordFailure(ctx, ErrCorruptCopy)
	}
	return out.Body, nil
}

// ReadFullAt fills data with the bytes from offset.
func (s *Client) ReadFullAt(ctx context.Context, name string, offset int, data []byte) error {
	limited, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	body, err := s.GetRange(limited, name, offset, len(data))
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.ReadFull(body, data)
	return s.recordFailure(ctx, err)
}

// Delete deletes an object. It succeeds if there is none.
func (s *Client) Delete(ctx context.Context, name string) error {
	_, err := s.s3.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.config.Bucket, Key: &name})
	if s3ErrorCode(err) == "NoSuchKey" {
		return nil
	}
	return s.recordFailure(ctx, err)
}

// ListEntry is an object in a store.
type ListEntry struct {
	Name string
	Size int64
}

// List returns the next objects after a name. At the end it returns none.
func (s *Client) List(ctx context.Context, prefix, after string) (entries []ListEntry, err error) {
	limited, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	out, err := s.s3.ListObjectsV2(limited, &s3.ListObjectsV2Input{
		Bucket:     &s.config.Bucket,
		Prefix:     &prefix,
		StartAfter: &after,
	})
	if err != nil {
		return nil, s.recordFailure(ctx, err)
	}
	for _, o := range out.Contents {
		if name := aws.ToString(o.Key); name > after {
			entries = append(entries, ListEntry{name, aws.ToInt64(o.Size)})
		}
	}
	return entries, nil
}

// HasObjects reports whether the store lists an object below a prefix. A failure does not count against its health,
// because a new store has no bucket yet.
func (s *Client) HasObjects(ctx context.Context, prefix string) bool {
	out, err := s.s3.ListObjectsV2(ctx, &s3.ListObjectsV2Input{
		Bucket:  &s.config.Bucket,
		Prefix:  &prefix,
		MaxKeys: new(int32(1)),
	})
	return err == nil && len(out.Contents) > 0
}
