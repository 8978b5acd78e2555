package s3api_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

// rawClient reaches one gateway under any host name, and sends requests byte by byte.
type rawClient struct {
	*gatewaytest.Gateway
	http *http.Client
}

func newRawClient(t *testing.T, g *gatewaytest.Gateway) rawClient {
	transport := &http.Transport{DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
		return tls.Dial("tcp", g.S3Address(), &tls.Config{InsecureSkipVerify: true})
	}}
	t.Cleanup(transport.CloseIdleConnections)
	return rawClient{g, &http.Client{Transport: transport}}
}

// presignPath returns a presigned URL for a request such as "GET /photos/a". It signs no header but the host.
func (c rawClient) presignPath(t *testing.T, id, request string) *url.URL {
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequest(method, "https://localhost"+path, nil)
	check(t, err)
	query := r.URL.Query()
	query.Set("X-Amz-Expires", "3600")
	r.URL.RawQuery = query.Encode()
	signed, _, err := v4.NewSigner().PresignHTTP(t.Context(),
		aws.Credentials{AccessKeyID: id, SecretAccessKey: gatewaytest.SecretOf(id)}, r, "UNSIGNED-PAYLOAD", "s3",
		"us-east-1", time.Now())
	check(t, err)
	u, err := url.Parse(signed)
	check(t, err)
	return u
}

// do sends a request, and returns the response with its body. headers are names and values in turn.
func (c rawClient) do(t *testing.T, method, url string, body []byte, headers ...string) (*http.Response, string) {
	r, err := http.NewRequestWithContext(t.Context(), method, url, bytes.NewReader(body))
	check(t, err)
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	response, err := c.http.Do(r)
	check(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	check(t, err)
	return response, string(text)
}

// begin sends the head of a presigned request that announces size bytes, and the first sent of them.
func (c rawClient) begin(t *testing.T, id, request string, size, sent int) *tls.Conn {
	conn, err := tls.Dial("tcp", c.S3Address(), &tls.Config{InsecureSkipVerify: true})
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	method, _, _ := strings.Cut(request, " ")
	check(t, testkit.ErrOf(fmt.Fprintf(conn, "%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
		method, c.presignPath(t, id, request).RequestURI(), size, make([]byte, sent))))
	return conn
}

// wantResponse reads a response, and fails the test unless it has this status and text.
func wantResponse(t *testing.T, conn net.Conn, status int, text string) {
	t.Helper()
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	check(t, err)
	if body, _ := io.ReadAll(response.Body); response.StatusCode != status || !bytes.Contains(body, []byte(text)) {
		t.Errorf("instead of %d %s: %d %s", status, text, response.StatusCode, body)
	}
}

// postForm uploads content by a form that client has signed.
func (c rawClient) postForm(t *testing.T, client *s3.Client, key string, content []byte) (*http.Response, string) {
	signed, err := s3.NewPresignClient(client).PresignPostObject(t.Context(),
		&s3.PutObjectInput{Bucket: new("photos"), Key: &key})
	check(t, err)
	var text bytes.Buffer
	form := multipart.NewWriter(&text)
	for name, value := range signed.Values {
		check(t, form.WriteField(name, value))
	}
	check(t, errors.Join(form.WriteField("file", string(content)), form.Close()))
	return c.do(t, "POST", signed.URL, text.Bytes(), "Content-Type", form.FormDataContentType())
}

// TestAdmission covers what happens before and around the operations. Its cases share one gateway.
func TestAdmission(t *testing.T) {
	t.Parallel()
	env := gatewaytest.NewEnv(t, "de-2", "ch-1")
	for _, id := range []string{"deleted", "rotated", "demoted"} {
		env.PutSecret("keys/"+id, "secret", gatewaytest.SecretOf(id), "tenant", "acme", "right", "write")
	}
	c := newRawClient(t, env.NewGateway("--domain", "s3.example.test", "--memory", "32").Start(t))
	c.CreateBucket(t, "photos")
	t.Run("VirtualHosts", c.testVirtualHosts)
	t.Run("AnyRegion", c.testAnyRegion)
	t.Run("PresignedURLs", c.testPresignedURLs)
	t.Run("RefusalsHaveCORSHeaders", c.testRefusalsHaveCORSHeaders)
	t.Run("Documents", c.testDocuments)
	t.Run("StalledUploadsStopNoOther", c.testStalledUploads)
	t.Run("RevocationEndsTransfers", c.testRevocation)
}

func (c rawClient) virtualHostClient(domain string) *s3.Client {
	return c.Client("owner", func(o *s3.Options) {
		o.BaseEndpoint, o.UsePathStyle, o.HTTPClient = new("https://"+domain+":8443"), false, c.http
	})
}

func (c rawClient) testVirtualHosts(t *testing.T) {
	virtual, body, bucket := c.virtualHostClient("s3.example.test"), testkit.RandomBytes(100), new("photos")
	check(t, testkit.ErrOf(virtual.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new("logs")})))
	check(t, gatewaytest.Upload(c.Client("owner"), "logs", "day", []byte("precious")))
	for _, key := range []string{"logs/day", "logs", "a b/%41+ü?", "/a//"} {
		check(t, gatewaytest.Upload(virtual, "photos", key, body))
		c.WantObject(t, "photos", key, body)
	}
	list, err := virtual.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: bucket, Prefix: new("logs")})
	check(t, errors.Join(err, testkit.Expect(err == nil && len(list.Contents) == 2, "the list is %+v", list)))
	check(t, testkit.ErrOf(virtual.DeleteObject(t.Context(), &s3.DeleteObjectInput{Bucket: bucket, Key: new("logs")})))
	err = gatewaytest.Upload(c.virtualHostClient("unknown.test"), "photos", "logs/day", body)
	if gatewaytest.WantCode(t, err, "InvalidURI"); !strings.Contains(fmt.Sprint(err), "--domain") {
		t.Errorf("the refusal names no next step: %v", err)
	}
	c.WantObject(t, "logs", "day", []byte("precious"))

	const location = "https://photos.s3.example.test:8443/new"
	if response, text := c.postForm(t, virtual, "new", body); response.Header.Get("Location") != location {
		t.Errorf("a form: %v %s", response.Header, text)
	}
	c.WantObject(t, "photos", "new", body)
	key := new("new")
	upload, err := virtual.CreateMultipartUpload(t.Context(), &s3.CreateMultipartUploadInput{Bucket: bucket, Key: key})
	check(t, err)
	part, err := virtual.UploadPart(t.Context(), &s3.UploadPartInput{
		Bucket: bucket, Key: key, UploadId: upload.UploadId, PartNumber: new(int32(1)), Body: bytes.NewReader(body),
	})
	check(t, err)
	done, err := virtual.CompleteMultipartUpload(t.Context(), &s3.CompleteMultipartUploadInput{
		Bucket: bucket, Key: key, UploadId: upload.UploadId,
		MultipartUpload: &types.CompletedMultipartUpload{
			Parts: []types.CompletedPart{{PartNumber: new(int32(1)), ETag: part.ETag}},
		},
	})
	if check(t, err); *done.Location != location {
		t.Errorf("an upload is at %s", *done.Location)
	}
}

func (c rawClient) testAnyRegion(t *testing.T) {
	client, body := c.Client("owner", func(o *s3.Options) { o.Region = "eu-central-1" }), testkit.RandomBytes(100)
	check(t, testkit.ErrOf(client.CreateBucket(t.Context(), &s3.CreateBucketInput{
		Bucket:                    new("regional"),
		CreateBucketConfiguration: &types.CreateBucketConfiguration{LocationConstraint: "eu-central-1"},
	})))
	c.postForm(t, client, "regional", body)
	signed, err := s3.NewPresignClient(client).PresignGetObject(t.Context(),
		&s3.GetObjectInput{Bucket: new("photos"), Key: new("regional")})
	check(t, err)
	if _, text := c.do(t, "GET", signed.URL, nil); text != string(body) {
		t.Errorf("%q", text)
	}
}

func (c rawClient) testPresignedURLs(t *testing.T) {
	body := testkit.RandomBytes(20000)
	put := func(id, path string, body []byte) (int, string) {
		response, text := c.do(t, "PUT", c.presignPath(t, id, "PUT "+path).String(), body)
		return response.StatusCode, text
	}
	// The SDK for JavaScript makes such URLs.
	if status, text := put("owner", "/photos/hoisted?x-id=PutObject&X-Amz-Content-Sha256=UNSIGNED-PAYLOAD&"+
		"x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32&x-amz-meta-who=a+b&x-amz-tagging=k%3Dv",
		body); status != http.StatusOK {
		t.Fatal(text)
	}
	if status, text := put("owner", "/photos/copy?x-amz-copy-source=photos/hoisted", nil); status != http.StatusOK {
		t.Fatal(text)
	}
	response, text := c.do(t,
		"GET", c.presignPath(t, "reader", "GET /photos/copy?x-amz-checksum-mode=ENABLED").String(), nil)
	if h := response.Header; text != string(body) || h.Get("x-amz-meta-who") != "a b" ||
		h.Get("x-amz-tagging-count") != "1" || h.Get("x-amz-checksum-crc64nvme") == "" {
		t.Errorf("%d bytes, %v", len(text), h)
	}
	for query, code := range map[string]string{
		"x-amz-checksum-crc32=AAAAAQ%3D%3D":          "BadDigest",
		"x-amz-acl=public-read":                      "NotImplemented",
		"x-amz-meta-a=b%0D%0Ax-amz-tagging:%20k%3Dv": "InvalidArgument",
		"x-amz-meta-a=1&X-Amz-Meta-A=2":              "InvalidArgument",
	} {
		if _, text := put("owner", "/photos/refused?"+query, body); !strings.Contains(text, code) {
			t.Errorf("%s: %s", query, text)
		}
	}
	for address, want := range map[string]string{
		c.presignPath(t, "owner", "PUT /photos/refused").String() + "&x-amz-meta-a=b": "SignatureDoesNotMatch",
		"https://localhost/photos/refused?AWSAccessKeyId=owner&Expires=1&Signature=x": "signature_version s3v4",
	} {
		if _, text := c.do(t, "PUT", address, body); !strings.Contains(text, want) {
			t.Errorf("instead of %s: %s", want, text)
		}
	}
}

func (c rawClient) testRefusalsHaveCORSHeaders(t *testing.T) {
	const origin = "https://app.example.org"
	check(t, testkit.ErrOf(c.Client("owner").PutBucketCors(t.Context(), &s3.PutBucketCorsInput{
		Bucket: new("photos"),
		CORSConfiguration: &types.CORSConfiguration{CORSRules: []types.CORSRule{
			{AllowedOrigins: []string{origin}, AllowedMethods: []string{"GET", "PUT", "POST"}},
		}},
	})))
	signed := func(id, request string) string { return c.presignPath(t, id, request).String() }
	for _, r := range []struct {
		method, url string
		status      int
	}{
		{"OPTIONS", signed("owner", "PUT /photos/a?x-amz-meta-a=b"), http.StatusOK},
		{"GET", signed("owner", "GET /photos/a") + "0", http.StatusForbidden},
		{
			"GET", strings.Replace(signed("owner", "GET /photos/a"), "Expires=3600", "Expires=-1", 1),
			http.StatusBadRequest,
		},
		{"GET", signed("owner", "GET /photos/missing"), http.StatusNotFound},
		{"PUT", signed("reader", "PUT /photos/a"), http.StatusForbidden},
		{"PUT", signed("owner", "PUT /photos/a?unknown"), http.StatusNotImplemented},
		{"GET", "https://photos.s3.example.test/a", http.StatusForbidden},
		{"POST", "https://photos.s3.example.test/", http.StatusPreconditionFailed},
	} {
		response, text := c.do(t, r.method, r.url, nil, "Origin", origin, "Access-Control-Request-Method", "PUT")
		if got := response.Header.Values("Access-Control-Allow-Origin"); response.StatusCode != r.status ||
			!slices.Equal(got, []string{origin}) {
			t.Errorf("%s %s: %d, %q, %s", r.method, r.url, response.StatusCode, got, text)
		}
	}
}

func (c rawClient) testDocuments(t *testing.T) {
	// These documents never arrive, so the refusal cannot depend on them.
	for _, request := range []string{
		"POST /photos?delete", "POST /photos/a?uploadId=1",
		"PUT /photos?cors", "PUT /photos/a?tagging", "GET /photos/a",
	} {
		conn := c.begin(t, "reader", request, 4<<20, 9000)
		check(t, conn.CloseWrite())
		wantResponse(t, conn, http.StatusForbidden, "AccessDenied")
	}
	for range 40 { // they announce more than the whole budget
		c.begin(t, "writer", "POST /photos?delete", 4<<20, 9000)
	}
	for _, entries := range []string{
		strings.Repeat("<Object/>", 400000),
		"<Object>" + strings.Repeat("<a/>", 400000) + "</Object>",
		"<Object " + strings.Repeat(`a="" `, 400000) + "/>",
		"<Object><Key>" + strings.Repeat("a", 30000) + "</Key></Object>",
	} {
		_, text := c.do(t, "POST", c.presignPath(t, "writer", "POST /photos?delete").String(),
			[]byte("<Delete>"+entries+"</Delete>"))
		check(t, testkit.Expect(strings.Contains(text, "too many elements"), "%.30s: %s", entries, text))
	}
	check(t, testkit.ErrOf(c.Client("owner").PutBucketPolicy(t.Context(), &s3.PutBucketPolicyInput{
		Bucket: new("photos"),
		Policy: new(`{"Statement":[{"Effect":"Allow","Principal":"reader","Action":"s3:DeleteObject",` +
			strings.Repeat(" ", 10000) + `"Resource":"arn:aws:s3:::photos/k*"}]}`),
	})))
	objects := slices.Repeat([]types.ObjectIdentifier{{Key: new(strings.Repeat("k", 1024))}}, 20)
	out, err := c.Client("reader").DeleteObjects(t.Context(), &s3.DeleteObjectsInput{
		Bucket: new("photos"),
		Delete: &types.Delete{Objects: append(objects, types.ObjectIdentifier{Key: new(strings.Repeat("x", 1025))})},
	})
	if check(t, err); len(out.Deleted) != len(objects) || len(out.Errors) != 1 ||
		*out.Errors[0].Code != "KeyTooLongError" {
		t.Errorf("%d objects were deleted, and %d were not", len(out.Deleted), len(out.Errors))
	}
	_, text := c.do(t, "POST", "https://localhost/photos",
		[]byte("--b\r\nContent-Disposition: form-data; name=key\r\n\r\n"+strings.Repeat("k", 1<<20)),
		"Content-Type", "multipart/form-data; boundary=b")
	check(t, testkit.Expect(strings.Contains(text, "MaxPostPreDataLengthExceeded"), "a long field: %s", text))
}

func (c rawClient) testStalledUploads(t *testing.T) {
	const size = 2 << 20 // together they have more than the gateway's memory
	var stalled []net.Conn
	for i := range 20 {
		stalled = append(stalled, c.begin(t, "writer", fmt.Sprint("PUT /photos/stalled-", i), size, size-1))
	}
	body := testkit.RandomBytes(size)
	check(t, gatewaytest.Upload(c.Client("writer"), "photos", "fast", body))
	for _, conn := range stalled {
		check(t, testkit.ErrOf(conn.Write([]byte{0})))
	}
	for _, conn := range stalled {
		wantResponse(t, conn, http.StatusOK, "")
	}
	c.WantObject(t, "photos", "fast", body)
	c.WantObject(t, "photos", "stalled-19", make([]byte, size))
}

func (c rawClient) testRevocation(t *testing.T) {
	// more than the buffers of a connection hold, so each transfer was authorized and has not ended
	const size = 24 << 20
	check(t, gatewaytest.Upload(c.Client("owner"), "photos", "large", make([]byte, size)))
	for id, fields := range map[string][]string{
		"deleted": nil,
		"rotated": {"secret", "another-secret-of-this-key", "tenant", "acme", "right", "write"},
		"demoted": {"secret", gatewaytest.SecretOf("demoted"), "tenant", "acme", "right", "none"},
	} {
		upload := c.begin(t, id, "PUT /photos/"+id, size, size-1)
		download, err := c.Client(id).GetObject(t.Context(),
			&s3.GetObjectInput{Bucket: new("photos"), Key: new("large")})
		check(t, err)
		defer download.Body.Close()
		if fields == nil {
			c.DeleteSecret(t, "keys/"+id)
		} else {
			c.PutSecret("keys/"+id, fields...)
		}
		gatewaytest.AwaitCode(t, "Forbidden", func() error {
			return testkit.ErrOf(c.Client(id).HeadBucket(t.Context(), &s3.HeadBucketInput{Bucket: new("photos")}))
		})
		if n, err := io.Copy(io.Discard, download.Body); err == nil {
			t.Errorf("the key that was %s has downloaded all %d bytes", id, n)
		}
		check(t, testkit.ErrOf(upload.Write([]byte{0})))
		wantResponse(t, upload, http.StatusForbidden, "AccessDenied")
		gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(c.Client("owner"), "photos", id)), "NoSuchKey")
	}
}

// TestSlowTransfers waits for the gateway's own time limits.
func TestSlowTransfers(t *testing.T) {
	t.Parallel()
	c := newRawClient(t, gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t))
	c.CreateBucket(t, "photos")
	form, err := tls.Dial("tcp", c.S3Address(), &tls.Config{InsecureSkipVerify: true})
	check(t, err)
	defer form.Close()
	check(t, testkit.ErrOf(fmt.Fprintf(form, "POST /photos HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1048576\r\n"+
		"Content-Type: multipart/form-data; boundary=b\r\n\r\n"+
		"--b\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n%s", strings.Repeat("k", 900))))
	stalled := []net.Conn{
		c.begin(t, "writer", "PUT /photos/a", 1<<20, 100),
		c.begin(t, "writer", "PUT /photos/a", 1<<20, 100000),
		c.begin(t, "writer", "POST /photos?delete", 1<<20, 100000),
		form,
	}
	denied := c.begin(t, "writer", "PUT /photos/denied", 1<<30, 24<<20)
	check(t, testkit.ErrOf(c.Client("owner").PutBucketPolicy(t.Context(), &s3.PutBucketPolicyInput{
		Bucket: new("photos"),
		Policy: new(`{"Statement":[{"Effect":"Deny","Principal":"*","Action":"s3:PutObject",` +
			`"Resource":"arn:aws:s3:::photos/denied"}]}`),
	})))
	go func() {
		for range time.Tick(100 * time.Millisecond) {
			if _, err := denied.Write(make([]byte, 16<<10)); err != nil {
				return
			}
		}
	}()
	wantResponse(t, denied, http.StatusForbidden, "AccessDenied")
	for _, conn := range stalled {
		wantResponse(t, conn, http.StatusBadRequest, "RequestTimeout")
	}
}
