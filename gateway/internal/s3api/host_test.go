package s3api

import (
	"crypto/x509"
	"strings"
	"testing"
)

func TestHostsNameBuckets(t *testing.T) {
	const refused = "(refused)"
	certificate := &x509.Certificate{DNSNames: []string{"example.org", "gateway.example.org", "*.S3.example.org"}}
	for _, c := range []struct{ domains, host, bucket string }{
		{"", "127.0.0.1:8443", ""},
		{"", "[::1]:8443", ""},
		{"", "localhost", ""},
		{"", "photos.localhost:8443", "photos"},
		{"", "gateway.example.org", ""},
		{"", "s3.example.org:443", ""},
		{"", "Photos.s3.Example.org.:443", "photos"},
		{"", "my.photos.s3.example.org", "my.photos"},
		{"", "photos.s3.example.org.example.net", refused},
		{"", "photos.127.0.0.1", refused},
		{"", "photos/a.s3.example.org", refused},
		{"", "photosexample.org", refused},
		{"", "", refused},
		{"one.test two.test", "photos.two.test", "photos"},
		{"one.test", "gateway.example.org", refused},
		{"example.org", "gateway.example.org", "gateway"},
	} {
		bucket, err := bucketOfHost(c.host, gatewayHostNames(strings.Fields(c.domains), certificate))
		if err != nil {
			bucket = refused
		}
		if bucket != c.bucket {
			t.Errorf("%q with the domains %q names %q instead of %q", c.host, c.domains, bucket, c.bucket)
		}
	}
}

func FuzzBucketOfHost(f *testing.F) {
	f.Add("photos.s3.example.org:443")
	f.Fuzz(func(t *testing.T, host string) {
		bucket, err := bucketOfHost(host, []string{"s3.example.org"})
		if err == nil && bucket != "" &&
			(strings.ContainsAny(bucket, "/%") || !strings.Contains(strings.ToLower(host), bucket+".s3.example.org")) {
			t.Errorf("%q names the bucket %q", host, bucket)
		}
	})
}
