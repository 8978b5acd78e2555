package s3api

import (
	"bytes"
	"crypto/x509"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/utils"
)

var errUnknownHost = badRequest("InvalidURI",
	"The gateway does not know this host name, so it cannot tell which bucket is meant. Use path style with the "+
		"gateway's own name or address, or ask an operator to add the name to the gateway's --domain.")

// gatewayHostNames returns the gateway's host names in lower case: the configured ones, or else those of its
// certificate.
func gatewayHostNames(configured []string, certificate *x509.Certificate) []string {
	if len(configured) == 0 {
		configured = certificate.DNSNames
	}
	domains := []string{"localhost"}
	for _, name := range configured {
		domains = append(domains, canonicalHostName(strings.TrimPrefix(name, "*.")))
	}
	return domains
}

func canonicalHostName(name string) string { return strings.ToLower(strings.TrimSuffix(name, ".")) }

// bucketOfHost returns the bucket that a Host header names as BUCKET.DOMAIN. It returns "" for an IP address or a
// domain itself, where the bucket is in the path. The longest domain that fits decides. Error: errUnknownHost.
func bucketOfHost(header string, domains []string) (bucket string, err error) {
	host := canonicalHostName((&url.URL{Host: header}).Hostname())
	if _, err := netip.ParseAddr(host); err == nil || slices.Contains(domains, host) {
		return "", nil
	}
	for _, domain := range domains {
		if prefix, ok := strings.CutSuffix(host, "."+domain); ok && (bucket == "" || len(prefix) < len(bucket)) {
			bucket = prefix
		}
	}
	if !utils.IsValidBucketName(bucket) {
		return "", errUnknownHost
	}
	return bucket, nil
}

// requestTarget is the bucket and the object that a request names.
type requestTarget struct {
	bucket, key   string
	isVirtualHost bool // whether the host names the bucket
}

// parseTarget finds the target in the host and the decoded path. Nothing else in the gateway reads these.
func (s *Server) parseTarget(ctx fiber.Ctx) (t requestTarget, err error) {
	if t.bucket, err = bucketOfHost(string(ctx.Request().Header.Host()), *s.hostNames.Load()); err != nil {
		return t, err
	}
	t.key, t.isVirtualHost = strings.Clone(strings.TrimPrefix(ctx.Path(), "/")), t.bucket != ""
	if !t.isVirtualHost {
		t.bucket, t.key, _ = strings.Cut(t.key, "/")
	}
	return t, nil
}

// path returns the target in path style, which is the only style that the library gets.
func (t requestTarget) path() string {
	if t.key == "" {
		return "/" + t.bucket
	}
	return "/" + t.bucket + "/" + t.key
}

// fixVirtualHostLocation takes the bucket out of the path in the URL of a new object, if the host names it already.
func (t requestTarget) fixVirtualHostLocation(ctx fiber.Ctx) {
	response := ctx.Response()
	if !t.isVirtualHost || !ctx.RequestCtx().IsPost() || response.StatusCode() >= http.StatusMultipleChoices {
		return
	}
	root := ctx.Scheme() + "://" + ctx.Host() + "/"
	if key, ok := bytes.CutPrefix(response.Header.Peek("Location"), []byte(root+t.bucket+"/")); ok {
		response.Header.Set("Location", root+string(key))
	}
	response.SetBody(bytes.Replace(response.Body(), []byte("<Location>"+root+t.bucket+"/"), []byte("<Location>"+root),
		1))
}
