package s3api_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

func TestAccess(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	owner, stranger, bucket, body := g.Client("owner"), g.Client("stranger"), new("photos"), testkit.RandomBytes(100)
	check(t, gatewaytest.Upload(owner, "photos", "private", body))
	check(t, gatewaytest.Upload(owner, "photos", "shared/a", body))
	const qualified = "photos--from--acme"
	read := func(c *s3.Client, key string) func() error {
		return func() error { return testkit.ErrOf(gatewaytest.Download(c, qualified, key)) }
	}
	setPolicy := func(t *testing.T, statements string) {
		check(t, testkit.ErrOf(owner.PutBucketPolicy(t.Context(), &s3.PutBucketPolicyInput{
			Bucket: bucket,
			Policy: new(`{"Version":"2012-10-17","Statement":[` + statements + `]}`),
		})))
	}
	deletePolicy := func(t *testing.T) {
		check(t, testkit.ErrOf(owner.DeleteBucketPolicy(t.Context(), &s3.DeleteBucketPolicyInput{Bucket: bucket})))
	}

	t.Run("RightsAreBounds", func(t *testing.T) {
		check(t, testkit.ErrOf(stranger.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new("loot")})))
		for _, err := range []error{
			read(stranger, "private")(),
			testkit.ErrOf(stranger.CopyObject(t.Context(), &s3.CopyObjectInput{
				Bucket:     new("loot"),
				Key:        new("x"),
				CopySource: new(qualified + "/private"),
			})),
			gatewaytest.Upload(g.Client("reader"), "photos", "private", nil),
			testkit.ErrOf(g.Client("reader").DeleteObject(t.Context(),
				&s3.DeleteObjectInput{Bucket: bucket, Key: new("private")})),
			testkit.ErrOf(g.Client("writer").CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new("mine")})),
			testkit.ErrOf(g.Client("writer").DeleteBucketPolicy(t.Context(),
				&s3.DeleteBucketPolicyInput{Bucket: bucket})),
		} {
			gatewaytest.WantCode(t, err, "AccessDenied")
		}
		gatewaytest.WantCode(t, read(g.Client("unknown"), "private")(), "InvalidAccessKeyId")
		gatewaytest.WantCode(t,
			read(g.ClientWith(aws.Credentials{AccessKeyID: "owner", SecretAccessKey: "guessed"}), "private")(),
			"SignatureDoesNotMatch")
		if out, err := stranger.ListBuckets(t.Context(), &s3.ListBucketsInput{}); err != nil || len(out.Buckets) != 1 {
			t.Errorf("another tenant sees %v, %v", out, err)
		}
	})

	t.Run("TenantsHaveTheirOwnNames", func(t *testing.T) {
		gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(stranger, "photos", "private")), "NoSuchBucket")
		for name, want := range map[string]string{
			"photos":    "",
			qualified:   "InvalidBucketName",
			"abc--from": "InvalidBucketName",
		} {
			gatewaytest.WantCode(t,
				testkit.ErrOf(stranger.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: &name})), want)
		}
		check(t, gatewaytest.Upload(stranger, "photos", "private", []byte("of the other tenant")))
		g.WantObject(t, "photos", "private", body)
	})

	t.Run("DecisionsAreOnRecord", func(t *testing.T) {
		files, _ := filepath.Glob(filepath.Join(g.DataDir, "audit", "*"))
		var records string
		for _, file := range files {
			text, _ := os.ReadFile(file)
			records += string(text)
		}
		for _, want := range []string{
			`"caller":"owner","op":"s3:PutObject"`, `"caller":"stranger","op":"s3:GetObject"`,
			`"caller":"unauthenticated","op":"s3:Authenticate"`,
		} {
			check(t, testkit.Expect(strings.Contains(records, want), "no record has %s", want))
		}
	})

	t.Run("NoRouteIsOpenToOutsiders", func(t *testing.T) {
		for _, method := range []string{"GET", "HEAD", "PUT", "POST", "DELETE", "PATCH"} {
			for _, path := range []string{"/" + qualified, "/" + qualified + "/private"} {
				for query := range strings.FieldsSeq("x-id=1 acl attributes cors delete legal-hold list-type=2 " +
					"location object-lock ownershipControls policy policyStatus " +
					"retention tagging uploads uploadId=1 uploadId=1&partNumber=1 versioning versions versionId=null " +
					"website location&versioning") {
					for _, id := range []string{"", "stranger"} {
						if status, err := g.Send(t, id, method+" "+path+"?"+query, nil); status < 400 ||
							status == 404 || status == 500 {
							t.Errorf("%s %s?%s by %q: %d, %v", method, path, query, id, status, err)
						}
					}
				}
			}
		}
		g.WantObject(t, "photos", "private", body)
	})

	t.Run("PoliciesShareAndDeny", func(t *testing.T) {
		defer deletePolicy(t)
		setPolicy(t, `{"Effect":"Allow","Principal":"stranger","Action":"s3:GetObject",
				"Resource":"arn:aws:s3:::photos/shared/*"},
			{"Effect":"Allow","Principal":"stranger","Action":"s3:ListBucket","Resource":"arn:aws:s3:::photos",
				"Condition":{"StringLike":{"s3:prefix":"shared/*"}}},
			{"Effect":"Deny","Principal":"reader","Action":"s3:GetObject","Resource":"arn:aws:s3:::photos/*",
				"Condition":{"IpAddress":{"aws:SourceIp":"127.0.0.0/8"}}}`)
		check(t, read(stranger, "shared/a")())
		check(t, read(owner, "private")()) // although the policy does not name the owner
		check(t,
			testkit.ErrOf(stranger.ListObjectsV2(t.Context(),
				&s3.ListObjectsV2Input{Bucket: new(qualified), Prefix: new("shared/")})))
		gatewaytest.WantCode(t,
			testkit.ErrOf(stranger.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: new(qualified)})),
			"AccessDenied")
		gatewaytest.WantCode(t, read(stranger, "private")(), "AccessDenied")
		gatewaytest.WantCode(t, read(stranger, "shared/../private")(), "NoSuchKey")
		gatewaytest.WantCode(t, read(g.Client("reader"), "private")(), "AccessDenied")
		gatewaytest.WantCode(t,
			testkit.ErrOf(gatewaytest.Download(g.Client("reader"), "photos", "private", func(in *s3.GetObjectInput) {
				in.VersionId = new("null")
			})), "AccessDenied")
		setPolicy(t, `{"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::photos/*"}`)
		gatewaytest.WantCode(t,
			read(g.Client("", func(o *s3.Options) { o.Credentials = aws.AnonymousCredentials{} }), "private")(),
			"AccessDenied")
	})

	t.Run("AnOwnerCannotBeLockedOut", func(t *testing.T) {
		setPolicy(t, `{"Effect":"Deny","Principal":"*","Action":"s3:*","Resource":["arn:aws:s3:::photos",`+
			`"arn:aws:s3:::photos/*"]}`)
		gatewaytest.WantCode(t, read(owner, "private")(), "AccessDenied")
		deletePolicy(t)
		check(t, read(owner, "private")())
	})

	t.Run("ARefusalReachesAClientThatStillSends", func(t *testing.T) {
		const size = 64 << 20 // more than the buffers of a connection hold
		sized, chunked := fmt.Sprintf("Content-Length: %d\r\n\r\n",
			size), fmt.Sprintf("Transfer-Encoding: chunked\r\n\r\n%x\r\n", size)
		for _, c := range []struct {
			name, target, headers string
			status                int
		}{
			{"an upload without a signature", "PUT /photos/a", sized, http.StatusForbidden},
			{"a document that is too large", "PUT /photos?policy", sized, http.StatusBadRequest},
			{"a document without a length", "PUT /photos?policy", chunked, http.StatusLengthRequired},
			{
				"a head that is too long", "PUT /photos/a",
				"Long: " + strings.Repeat("x", 1<<20) + "\r\n" + sized, http.StatusBadRequest,
			},
		} {
			conn, err := tls.Dial("tcp", g.S3Address(), &tls.Config{InsecureSkipVerify: true})
			check(t, err)
			defer conn.Close()
			// Like many clients, this one sends the whole request before it reads.
			head := strings.NewReader(c.target + " HTTP/1.1\r\nHost: localhost\r\n" + c.headers)
			if _, err := io.Copy(conn, io.MultiReader(head, io.LimitReader(testkit.Zeros{}, size))); err != nil {
				t.Errorf("%s: %v", c.name, err)
			} else if response, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil ||
				response.StatusCode != c.status {
				t.Errorf("%s: %v, %v", c.name, response, err)
			}
		}
	})

	t.Run("ARefusalEndsOnlyOneDirection", func(t *testing.T) {
		conn, err := tls.Dial("tcp", g.S3Address(), &tls.Config{InsecureSkipVerify: true})
		check(t, err)
		defer conn.Close()
		fmt.Fprintf(conn, "PUT /photos/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
			65<<20, make([]byte, 1<<20))
		check(t, testkit.ErrOf(io.Copy(io.Discard, conn.NetConn())))
		check(t, testkit.ErrOf(io.CopyN(conn, testkit.Zeros{}, 64<<20)))
	})

	t.Run("OutsidersKeepNoClientOut", func(t *testing.T) {
		for range 2100 { // more than the port keeps
			c, err := net.Dial("tcp", g.S3Address())
			check(t, err)
			defer c.Close()
		}
		for _, target := range []string{
			"POST /photos", "POST /photos?delete", "PUT /photos/a?tagging", "PUT /photos/?policy",
		} {
			c, err := tls.Dial("tcp", g.S3Address(), &tls.Config{InsecureSkipVerify: true})
			check(t, err)
			defer c.Close()
			fmt.Fprintf(c, "%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4000000000\r\n\r\n%s",
				target, make([]byte, 10000))
			check(t, c.CloseWrite())
			response, err := http.ReadResponse(bufio.NewReader(c), nil)
			if err != nil || response.StatusCode != http.StatusBadRequest {
				t.Errorf("%s with 4 GB: %v, %v", target, response, err)
			}
		}
		g.WantObject(t, "photos", "private", body)
	})
}
