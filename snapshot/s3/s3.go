// Package s3 is a snapshot.Bucket in an S3 store, through the AWS SDK.
//
// It assumes that an object of a single PUT appears completely or not at all, as S3 promises. Lists
// may be stale.
//
// A name is never written twice. If the backend supports conditional PUTs (If-None-Match), which
// Probe finds out, the package uses them. Otherwise it looks for the name first, and two concurrent
// writers can both write. This does no harm, because writers of archives write the same content
// under the same name.
//
// The package sends only the checksums that a backend requires, because many stores other than AWS
// refuse others. The SHA-256 of the body is part of the request's signature, and archives
// authenticate themselves.
package s3

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	_ "golang.org/x/crypto/x509roots/fallback" // for images, which have no certificates of authorities

	"github.com/spike-ha/spike-ha/snapshot"
)

// MaxObjectBytes is the size limit of a single PUT, in bytes.
const MaxObjectBytes = 5 << 30

// retryPolicy defines how long to retry requests to a backend that fails.
type retryPolicy struct {
	maxAttempts int           // attempts for one request, and to continue reading one object
	maxBackoff  time.Duration // longest pause between attempts
	idleTimeout time.Duration // time without any traffic after which an attempt is abandoned
}

// defaultRetryPolicy is the default. The last attempt begins about 20 s after the first if the backend refuses
// at once, and 3 minutes if it is silent.
var defaultRetryPolicy = retryPolicy{maxAttempts: 6, maxBackoff: 8 * time.Second, idleTimeout: 30 * time.Second}

// Bucket is an S3 bucket. It implements snapshot.Bucket.
type Bucket struct {
	client           *s3.Client
	bucketName       string
	url              string
	noConditionalPut bool // the backend has no conditional PUT
	retryPolicy      retryPolicy
}

var _ snapshot.Bucket = (*Bucket)(nil)

// Open returns a Bucket for s3://BUCKET?option=…, without sending a request. All options are
// optional:
//
//	endpoint=https://host:port   of a backend that is not AWS
//	region=eu-central-1          else as the SDK finds it; us-east-1 for an endpoint
//	path-style=true              the bucket's name in the path rather than in the host
//	ca=/file                     certificates of authorities to trust besides the system's, in PEM
//	conditional=false            the backend has no conditional PUT
//	credentials=/file            credentials in the form of ~/.aws/credentials
//	profile=name                 which of that file's, or of the SDK's shared files'; "default" with credentials
//
// Without the last two options, credentials come from the default chain of the SDK: environment,
// shared files, web identity, instance. With them, one process can use several identities, for
// example one that writes and one that prunes.
func Open(ctx context.Context, u *url.URL) (*Bucket, error) { return open(ctx, u, defaultRetryPolicy) }

// ValidateURL returns an error if the address of a bucket or its options are invalid. It sends no
// request.
func ValidateURL(u *url.URL) error {
	_, err := parseURL(u)
	return err
}

func open(ctx context.Context, u *url.URL, p retryPolicy) (*Bucket, error) {
	o, err := parseURL(u)
	if err != nil {
		return nil, err
	}
	transport := awshttp.NewBuildableClient().WithReadTimeout(0).WithTransportOptions(func(t *http.Transport) {
		t.TLSClientConfig = &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: o.rootCAs}
		t.DialContext = withIdleTimeout(t.DialContext, p.idleTimeout)
		t.IdleConnTimeout = p.idleTimeout / 2
		t.MaxIdleConnsPerHost = 8
	})
	load := []func(*config.LoadOptions) error{
		config.WithHTTPClient(transport),
		config.WithRequestChecksumCalculation(aws.RequestChecksumCalculationWhenRequired),
		config.WithResponseChecksumValidation(aws.ResponseChecksumValidationWhenRequired),
		config.WithRetryer(func() aws.Retryer {
			return retry.NewStandard(func(r *retry.StandardOptions) {
				r.MaxAttempts, r.MaxBackoff = p.maxAttempts, p.maxBackoff
				r.Retryables = append(r.Retryables, retry.RetryableErrorCode{
					Codes: map[string]struct{}{"ConditionalRequestConflict": {}, "OperationAborted": {}},
				})
				// The SDK would limit retries per client, not per store. A short outage must not
				// use up that limit.
				r.RateLimiter = noRetryRateLimit{}
			})
		}),
	}
	if o.region != "" {
		load = append(load, config.WithRegion(o.region))
	}
	if o.credentialsFile != "" {
		load = append(load, config.WithSharedCredentialsFiles([]string{o.credentialsFile}),
			config.WithSharedConfigFiles([]string{}))
		o.profile = cmp.Or(o.profile, config.DefaultSharedConfigProfile)
	}
	if o.profile != "" {
		load = append(load, config.WithSharedConfigProfile(o.profile))
	}
	cfg, err := config.LoadDefaultConfig(ctx, load...)
	if err != nil {
		return nil, fmt.Errorf("snapshot: failed to load the S3 configuration: %w", err)
	}
	client := s3.NewFromConfig(cfg, func(c *s3.Options) {
		if o.endpoint != "" {
			c.BaseEndpoint = aws.String(o.endpoint)
		}
		c.UsePathStyle = o.pathStyle
	})
	return &Bucket{
		client:           client,
		bucketName:       o.bucket,
		url:              "s3://" + o.bucket,
		noConditionalPut: o.noConditionalPut,
		retryPolicy:      p,
	}, nil
}

type noRetryRateLimit struct{}

func (noRetryRateLimit) GetToken(context.Context, uint) (func() error, error) {
	return func() error { return nil }, nil
}

func (noRetryRateLimit) AddTokens(uint) error { return nil }

type urlOptions struct {
	bucket, endpoint, region    string
	credentialsFile, profile    string
	pathStyle, noConditionalPut bool
	rootCAs                     *x509.CertPool
}

func parseURL(u *url.URL) (o urlOptions, err error) {
	bad := func(what string) (urlOptions, error) {
		return o, fmt.Errorf("snapshot: invalid bucket address: %s; write s3://BUCKET?endpoint=https://host:port", what)
	}
	if u.Scheme != "s3" || u.Host == "" || u.User != nil || u.Fragment != "" {
		return bad("must have a bucket name, and no user or fragment (credentials come from the environment)")
	}
	o.bucket = u.Host
	values, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return bad("cannot parse the query options")
	}
	for name, list := range values {
		if len(list) != 1 {
			return bad("the option " + strconv.Quote(name) + " is given twice")
		}
		value, ok := list[0], true
		switch name {
		case "endpoint":
			e, err := url.Parse(value)
			ok = err == nil && (e.Scheme == "https" || e.Scheme == "http") && e.Host != "" && e.User == nil
			o.endpoint = value
		case "region":
			o.region = value
		case "credentials":
			o.credentialsFile, ok = value, value != ""
			if _, err := os.Stat(value); ok && err != nil {
				return o, fmt.Errorf("snapshot: failed to read the bucket's credentials file: %w", err)
			}
		case "profile":
			o.profile, ok = value, value != ""
		case "path-style":
			o.pathStyle, err = strconv.ParseBool(value)
			ok = err == nil
		case "conditional":
			var has bool
			has, err = strconv.ParseBool(value)
			o.noConditionalPut, ok = !has, err == nil
		case "ca":
			pem, err := os.ReadFile(value)
			if err != nil {
				return o, fmt.Errorf("snapshot: failed to read the bucket's CA file: %w", err)
			}
			if o.rootCAs, err = x509.SystemCertPool(); err != nil {
				o.rootCAs = x509.NewCertPool()
			}
			ok = o.rootCAs.AppendCertsFromPEM(pem)
		default:
			return bad("unknown option " + strconv.Quote(name))
		}
		if !ok {
			return bad(fmt.Sprintf("the option %s cannot be %.100q", name, value))
		}
	}
	if o.endpoint != "" && o.region == "" {
		o.region = "us-east-1"
	}
	return o, nil
}

// String implements snapshot.Bucket.
func (b *Bucket) String() string { return b.url }

// Create implements snapshot.Bucket.
func (b *Bucket) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return err
	}
	if size > MaxObjectBytes {
		return fmt.Errorf("snapshot: an object of %d bytes exceeds the S3 limit of %d for a single PUT",
			size, int64(MaxObjectBytes))
	}
	// A shorter body would look like a bad connection, and the SDK would retry it.
	if n, err := body.Seek(0, io.SeekEnd); err != nil || n != size {
		return errors.Join(fmt.Errorf("snapshot: %s has %d bytes instead of %d", name, n, size), err)
	}
	if _, err := body.Seek(0, io.SeekStart); err != nil {
		return err
	}
	in := &s3.PutObjectInput{
		Bucket:        &b.bucketName,
		Key:           &name,
		Body:          body,
		ContentLength: &size,
		ContentType:   aws.String("application/octet-stream"),
	}
	if b.noConditionalPut {
		switch there, err := b.exists(ctx, name); {
		case err != nil:
			return err
		case there:
			return snapshot.ErrExists
		}
	} else {
		in.IfNoneMatch = aws.String("*")
	}
	_, err := b.client.PutObject(ctx, in)
	return b.translateError(ctx, err)
}

// exists searches a list for an object, because credentials for writing archives may not allow reading
// them.
func (b *Bucket) exists(ctx context.Context, name string) (bool, error) {
	one := int32(1)
	out, err := b.client.ListObjectsV2(ctx, &s3.ListObjectsV2Input{Bucket: &b.bucketName, Prefix: &name, MaxKeys: &one})
	if err != nil {
		return false, b.translateError(ctx, err)
	}
	return len(out.Contents) > 0 && aws.ToString(out.Contents[0].Key) == name, nil
}

// List implements snapshot.Bucket.
func (b *Bucket) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		in := &s3.ListObjectsV2Input{Bucket: &b.bucketName, Prefix: &prefix}
		if after != "" {
			in.StartAfter = &after
		}
		for pages := s3.NewListObjectsV2Paginator(b.client, in); pages.HasMorePages(); {
			page, err := pages.NextPage(ctx)
			if err != nil {
				yield(snapshot.Object{}, b.translateError(ctx, err))
				return
			}
			for _, o := range page.Contents {
				if !yield(snapshot.Object{
					Name:     aws.ToString(o.Key),
					Size:     aws.ToInt64(o.Size),
					Modified: aws.ToTime(o.LastModified),
				}, nil) {
					return
				}
			}
		}
	}
}

// Delete implements snapshot.Bucket.
func (b *Bucket) Delete(ctx context.Context, name string) error {
	if err := snapshot.ValidateObjectName(name); err != nil {
		return err
	}
	_, deleteErr := b.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &b.bucketName, Key: &name})
	err := b.translateError(ctx, deleteErr)
	switch {
	case errors.Is(err, snapshot.ErrNotFound):
		return nil
	case errors.Is(err, snapshot.ErrForbidden):
		if isObjectLockError(deleteErr) {
			return snapshot.ErrRetentionLocked
		}
		// Other backends only say "access denied".
		r, lockErr := b.client.GetObjectRetention(ctx, &s3.GetObjectRetentionInput{Bucket: &b.bucketName, Key: &name})
		if lockErr == nil && r.Retention != nil && r.Retention.Mode != "" &&
			aws.ToTime(r.Retention.RetainUntilDate).After(time.Now()) {
			return fmt.Errorf("%w (%s until %s)",
				snapshot.ErrRetentionLocked, r.Retention.Mode,
				aws.ToTime(r.Retention.RetainUntilDate).Format(time.RFC3339))
		}
	}
	return err
}
