package s3api_test

import (
	"bytes"
	"errors"
	"fmt"
	"mime/multipart"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

// TestRequests covers what the operations honor, refuse and report. Its cases share one gateway.
func TestRequests(t *testing.T) {
	t.Parallel()
	c := newRawClient(t, gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t))
	c.CreateBucket(t, "photos")
	t.Run("NoPartIsIgnored", c.testNoPartIsIgnored)
	t.Run("SmallPartsAreHonored", c.testSmallParts)
	t.Run("Forms", c.testForms)
	t.Run("TheClassIsAMinimum", c.testClassIsAMinimum)
	t.Run("TheRuleStaysVisible", c.testRuleStaysVisible)
	t.Run("Lifecycle", c.testLifecycle)
	t.Run("SettingsAreReportedAsTheyAre", c.testReportedSettings)
	t.Run("PublicAccessBlock", c.testPublicAccessBlock)
	t.Run("ConditionKeys", c.testConditionKeys)
	t.Run("ACopySourceHasOneName", c.testCopySourceHasOneName)
	t.Run("Parts", c.testParts)
}

// want sends a request such as "PUT /photos/a" by a presigned URL, and compares the status. The request may have a
// body after a second space. headers are names and values in turn.
func (c rawClient) want(t *testing.T, status int, id, request string, headers ...string) (http.Header, string) {
	t.Helper()
	words := append(strings.SplitN(request, " ", 3), "")
	var unsigned []string
	for pair := range slices.Chunk(headers, 2) {
		if !strings.HasPrefix(pair[0], "x-amz-") {
			unsigned = append(unsigned, pair...)
		} else if param := pair[0] + "=" + url.QueryEscape(pair[1]); strings.Contains(words[1], "?") {
			words[1] += "&" + param
		} else {
			words[1] += "?" + param
		}
	}
	response, text := c.do(t, words[0], c.presignPath(t, id, words[0]+" "+words[1]).String(), []byte(words[2]),
		unsigned...)
	if response.StatusCode != status {
		t.Errorf("%s %q: %d instead of %d: %s", request, headers, response.StatusCode, status, text)
	}
	return response.Header, text
}

func wantContains(t *testing.T, got any, want ...string) {
	t.Helper()
	for _, part := range want {
		if !strings.Contains(fmt.Sprint(got), part) {
			t.Errorf("%q is not in %v", part, got)
		}
	}
}

func (c rawClient) testNoPartIsIgnored(t *testing.T) {
	const past, future = "Mon, 02 Jan 2006 15:04:05 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
	c.want(t, 200, "owner", "PUT /photos/kept precious")
	for status, requests := range map[int][][]string{
		http.StatusNotImplemented: {
			{"PUT /photos/kept x", "x-amz-invented-tomorrow", "1"},
			{"PUT /photos/kept x", "X-Encrypted-Key", "k"},
			{"PUT /photos/kept x", "X-Key-Id", "k"},
			{"PUT /photos/kept x", "X-Encryption-Alg", "k"},
			{"PUT /photos/kept x", "Content-Range", "bytes 1-1/8"},
			{"PUT /photos/kept x", "If-Unmodified-Since", past},
			{"PUT /photos/kept?versionId=null x"},
			{"PUT /photos/kept?tagging <Tagging><TagSet/></Tagging>", "If-Match", "0123"},
			{"PUT /photos/kept?tagging&acl <Tagging><TagSet/></Tagging>"},
			{"PUT /photos/kept?acl", "x-amz-acl", "public-read"},
			{"PUT /photos/kept?acl <AccessControlPolicy/>"},
			{"POST /photos/kept?uploads", "If-None-Match", "*"},
			{"GET /photos/kept", "x-amz-server-side-encryption-customer-key", "k"},
			{"GET /photos?list-type=2&marker=a"},
			{"GET /photos?start-after=a"},
			{"GET /photos?encoding-type=base64"},
			{"DELETE /photos/kept", "If-None-Match", "*"},
			{"DELETE /photos/kept", "x-amz-mfa", "1 2"},
			{"DELETE /photos/kept?partNumber=1"},
			{"PUT /photos?versioning <V><Status>Enabled</Status><MfaDelete>Enabled</MfaDelete></V>"},
			{"PUT /new <CreateBucketConfiguration><Location/></CreateBucketConfiguration>"},
			{"PUT /new", "X-Region-Lock", "DE"},
			{`PUT /photos?lifecycle <LifecycleConfiguration><Rule><Filter Prefix="logs/"/><Status>Enabled</Status>` +
				"<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"},
		},
		http.StatusBadRequest: {
			{"PUT /photos/kept x", "X-Redundancy-Class", "ColdArchiveClass"},
			{"PUT /photos/kept x", "If-Match", `""`},
			{"PUT /photos/kept x", "If-Match", ""},
			{"PUT /photos/kept x", "If-None-Match", ""},
			{"PUT /photos/kept x", "x-amz-object-lock-legal-hold", ""},
			{"PUT /photos/kept", "x-amz-copy-source", ""},
			{"DELETE /photos/kept", "x-amz-if-match-size", ""},
			{"PUT /photos/kept x", "x-amz-checksum-algorithm", "ROT13"},
			{"PUT /photos/copy", "x-amz-copy-source", "photos/kept", "x-amz-meta-a", "b"},
			{
				"PUT /photos/copy", "x-amz-copy-source", "photos/kept", "x-amz-tagging", "a=b",
				"x-amz-tagging-directive", "COPY",
			},
			{"PUT /photos/copy", "x-amz-copy-source", "photos/kept", "x-amz-copy-source-if-unmodified-since", "noon"},
			{"DELETE /photos/kept", "x-amz-if-match-size", "large"},
			{"DELETE /photos/kept?versionId="},
			{"GET /photos?prefix=a&prefix=b"},
			{"PUT /photos?versioning <V><Status>Enabled</Status><Status>Suspended</Status></V>"},
		},
		http.StatusPreconditionFailed: {{"DELETE /photos/kept", "x-amz-if-match-last-modified-time", future}},
	} {
		for _, r := range requests {
			c.want(t, status, "owner", r[0], r[1:]...)
		}
	}
	c.WantObject(t, "photos", "kept", []byte("precious"))
}

func (c rawClient) testSmallParts(t *testing.T) {
	put, _ := c.want(t, 200, "owner", "PUT /photos/small 0123", "x-amz-checksum-algorithm", "SHA1")
	wantContains(t, put, "X-Amz-Checksum-Sha1", "X-Amz-Server-Side-Encryption:[AES256]")
	c.want(t, 206, "reader", "GET /photos/small", "Range", "bytes=2-", "If-Range", put.Get("ETag"))
	c.want(t, 200, "reader", "GET /photos/small", "Range", "bytes=2-", "If-Range", `"other"`)
	c.want(t, 304, "reader", "GET /photos/small", "If-None-Match", `"other", `+put.Get("ETag"))
	c.want(t, 200, "owner", "PUT /photos/copy", "x-amz-copy-source", "%2Fphotos%2Fsmall")
	c.WantObject(t, "photos", "copy", []byte("0123"))
	c.want(t, 200, "owner", "PUT /photos/copy", "x-amz-copy-source", "photos/small", "x-amz-tagging", "a=b")
	_, tags := c.want(t, 200, "reader", "GET /photos/copy?tagging")
	wantContains(t, tags, tagsXML("a", "b"))
	c.want(t, 200, "owner", "PUT /with-lists", "x-amz-object-ownership", "BucketOwnerPreferred")
	c.want(t, 200, "owner", "PUT /with-lists?acl", "x-amz-acl", "private")
	c.want(t, 501, "owner", "PUT /with-lists?acl", "x-amz-acl", "public-read")
	out, err := c.Client("owner").DeleteObjects(t.Context(), &s3.DeleteObjectsInput{
		Bucket: new("photos"),
		Delete: &types.Delete{
			Quiet:   new(true),
			Objects: []types.ObjectIdentifier{{Key: new("copy")}, {Key: new("small"), ETag: new("other")}},
		},
	})
	if err != nil || len(out.Deleted) != 0 || len(out.Errors) != 1 {
		t.Errorf("a quiet deletion: %+v, %v", out, err)
	}
	c.want(t, 404, "reader", "GET /photos/copy")
}

func (c rawClient) testForms(t *testing.T) {
	// post sends a file between two more fields, which the policy allows. Each has the value "x" or is absent.
	post := func(status int, key, filename, before, after string) {
		t.Helper()
		signed, err := s3.NewPresignClient(c.Client("writer")).PresignPostObject(t.Context(),
			&s3.PutObjectInput{Bucket: new("photos"), Key: &key}, func(o *s3.PresignPostOptions) {
				o.Conditions = []any{[]any{"starts-with", "$key", "up/"}}
				if before != "" {
					o.Conditions = append(o.Conditions, []any{"starts-with", "$" + before, ""})
				}
			})
		check(t, err)
		var text bytes.Buffer
		form := multipart.NewWriter(&text)
		for name, value := range signed.Values {
			check(t, form.WriteField(name, value))
		}
		if before != "" {
			check(t, form.WriteField(before, "x"))
		}
		file, err := form.CreateFormFile("file", filename)
		check(t, err)
		check(t, errors.Join(testkit.ErrOf(file.Write([]byte(filename))), form.WriteField(after, "x"), form.Close()))
		if response, body := c.do(t, "POST", signed.URL, text.Bytes(),
			"Content-Type", form.FormDataContentType()); response.StatusCode != status {
			t.Errorf("%q between %q and %q: %d %s", filename, before, after, response.StatusCode, body)
		}
	}
	post(204, "up/${filename}", "anna.jpg", "", "submit")
	post(204, "up/${filename}", `C:\photos\ben.jpg`, "x-ignore-me", "submit")
	post(400, "up/${filename}", "", "", "submit")
	post(400, "up/anna.jpg", "other", "key", "submit")
	post(400, "up/anna.jpg", "other", "", "x-amz-meta-late")
	post(400, "up/anna.jpg", "other", "", "file")
	post(400, "up/anna.jpg", "other", "x-amz-object-lock-retain-until-date", "submit")
	post(501, "up/anna.jpg", "other", "x-amz-invented-tomorrow", "submit")
	c.WantObject(t, "photos", "up/anna.jpg", []byte("anna.jpg"))
	c.WantObject(t, "photos", "up/ben.jpg", []byte(`C:\photos\ben.jpg`))
}

// tagsXML returns the elements for names and values in turn.
func tagsXML(pairs ...string) (text string) {
	for pair := range slices.Chunk(pairs, 2) {
		text += "<Tag><Key>" + pair[0] + "</Key><Value>" + pair[1] + "</Value></Tag>"
	}
	return text
}

func createWithTags(bucket string, pairs ...string) string {
	return "PUT /" + bucket + " <CreateBucketConfiguration><Tags>" + tagsXML(pairs...) +
		"</Tags></CreateBucketConfiguration>"
}

func (c rawClient) testClassIsAMinimum(t *testing.T) {
	c.want(t, 200, "owner", createWithTags("two", "storage_class", "ONEZONE_IA"))
	c.want(t, 200, "owner", createWithTags("german", "storage_class", "ONEZONE_IA", "region_lock", "DE"))
	c.want(t, 400, "owner", createWithTags("impossible", "region_lock", "DE"))
	for _, write := range []struct {
		bucket, header, asked, used string
		copies                      int
	}{
		{"photos", "x-amz-storage-class", "ONEZONE_IA", "STANDARD", 3},
		{"photos", "X-Redundancy-Class", "RegionalClass", "STANDARD", 3},
		{"two", "X-Redundancy-Class", "StandardClass", "STANDARD", 3},
		{"german", "x-amz-storage-class", "STANDARD", "ONEZONE_IA", 2},
	} {
		before := c.BlobFiles()
		put, _ := c.want(t, 200, "writer", "PUT /"+write.bucket+"/class x", write.header, write.asked)
		head, _ := c.want(t, 200, "reader", "HEAD /"+write.bucket+"/class")
		for _, response := range []http.Header{put, head} {
			wantContains(t, response, "X-Amz-Storage-Class:["+write.used+"]")
		}
		c.AwaitNewBlobFiles(t, before, write.copies)
	}
	upload, _ := c.want(t, 200, "writer", "POST /photos/class?uploads", "x-amz-storage-class", "ONEZONE_IA")
	wantContains(t, upload, "X-Amz-Storage-Class:[STANDARD]")
	c.want(t, 400, "writer", "PUT /german/class x", "X-Redundancy-Class", "StandardClass")
	c.want(t, 400, "writer", "PUT /photos/class x", "x-amz-storage-class", "STANDARD_IA")
}

func (c rawClient) testRuleStaysVisible(t *testing.T) {
	for _, key := range []string{"region-lock", "RegionLock", "regoin_lock", "x-region-lock", "storage class"} {
		c.want(t, 400, "owner", createWithTags("mistyped", key, "DE+CH"))
	}
	c.want(t, 200, "owner", createWithTags("named", "region_lock", "DE+CH", "region", "europe"))
	retag := func(bucket string, pairs ...string) error {
		var tags []types.Tag
		for pair := range slices.Chunk(pairs, 2) {
			tags = append(tags, types.Tag{Key: &pair[0], Value: &pair[1]})
		}
		return testkit.ErrOf(c.Client("owner").PutBucketTagging(t.Context(),
			&s3.PutBucketTaggingInput{Bucket: &bucket, Tagging: &types.Tagging{TagSet: tags}}))
	}
	check(t, errors.Join(retag("named", "team", "a"), retag("photos", "team", "a", "aws:region_lock", "CH+DE")))
	gatewaytest.WantCode(t, retag("named", "region_lock", "DE"), "InvalidTag")
	c.want(t, 204, "owner", "DELETE /photos?tagging")
	_, named := c.want(t, 200, "reader", "GET /named?tagging")
	wantContains(t, named, tagsXML("region_lock", "DE+CH"), tagsXML("team", "a"))
	_, granted := c.want(t, 200, "reader", "GET /photos?tagging")
	wantContains(t, granted, tagsXML("aws:region_lock", "CH+DE"), tagsXML("aws:storage_class", "STANDARD"))
	head, _ := c.want(t, 200, "reader", "HEAD /photos")
	wantContains(t, head, "X-Region-Lock:[CH,DE]", "X-Redundancy-Class:[STANDARD]")
}

func (c rawClient) testLifecycle(t *testing.T) {
	c.CreateBucket(t, "logs")
	owner, bucket := c.Client("owner"), new("logs")
	rules := []types.LifecycleRule{{
		ID:                             new("all"),
		Status:                         "Enabled",
		Filter:                         &types.LifecycleRuleFilter{Prefix: new("")},
		Expiration:                     &types.LifecycleExpiration{Days: new(int32(30))},
		AbortIncompleteMultipartUpload: &types.AbortIncompleteMultipartUpload{DaysAfterInitiation: new(int32(1))},
	}, {
		ID:     new("some"),
		Status: "Disabled",
		Filter: &types.LifecycleRuleFilter{And: &types.LifecycleRuleAndOperator{
			Tags:               []types.Tag{{Key: new("a"), Value: new("<")}, {Key: new("b"), Value: new("")}},
			ObjectSizeLessThan: new(int64(9)),
		}},
		NoncurrentVersionExpiration: &types.NoncurrentVersionExpiration{
			NoncurrentDays:          new(int32(2)),
			NewerNoncurrentVersions: new(int32(3)),
		},
	}}
	put := func(id string) error {
		return testkit.ErrOf(c.Client(id).PutBucketLifecycleConfiguration(t.Context(),
			&s3.PutBucketLifecycleConfigurationInput{
				Bucket: bucket, LifecycleConfiguration: &types.BucketLifecycleConfiguration{Rules: rules},
			}))
	}
	c.want(t, 404, "owner", "GET /logs?lifecycle")
	c.want(t, 204, "owner",
		`PUT /logs?policy `+
			`{"Statement":[{"Effect":"Allow","Principal":"writer","Action":"s3:*","Resource":"arn:aws:s3:::logs"}]}`)
	gatewaytest.WantCode(t, put("writer"), "AccessDenied")
	check(t, put("owner"))
	got, err := owner.GetBucketLifecycleConfiguration(t.Context(),
		&s3.GetBucketLifecycleConfigurationInput{Bucket: bucket})
	if err != nil || !reflect.DeepEqual(got.Rules, rules) ||
		got.TransitionDefaultMinimumObjectSize != "all_storage_classes_128K" {
		t.Errorf("the rules came back as %+v, %v", got, err)
	}
	object, _ := c.want(t, 200, "writer", "PUT /logs/a x")
	upload, _ := c.want(t, 200, "writer", "POST /logs/a?uploads")
	wantContains(t, object.Get("x-amz-expiration"), `00:00:00 GMT", rule-id="all"`)
	wantContains(t, upload, "X-Amz-Abort-Rule-Id:[all]")

	rules[0].Transitions = []types.Transition{{Days: new(int32(1)), StorageClass: "GLACIER"}}
	gatewaytest.WantCode(t, put("owner"), "NotImplemented")
	for filter, status := range map[string]int{"<Prefx>a</Prefx>": 501, "a": 400, "<Prefix>a</Prefix><Prefix/>": 400} {
		c.want(t, status, "owner", "PUT /logs?lifecycle <LifecycleConfiguration><Rule><Status>Enabled</Status><Filter>"+
			filter+
			"</Filter><Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>")
	}
	c.want(t, 204, "owner", "DELETE /logs?lifecycle")
	c.want(t, 404, "owner", "GET /logs?lifecycle")
}

func (c rawClient) testReportedSettings(t *testing.T) {
	c.want(t, 200, "owner", "PUT /photos/private x")
	for target, want := range map[string]string{
		"?encryption":        "<SSEAlgorithm>AES256<",
		"?publicAccessBlock": "<BlockPublicAcls>true<",
		"?accelerate":        "<AccelerateConfiguration",
		"?logging":           "<BucketLoggingStatus",
		"?requestPayment":    "BucketOwner",
		"?notification":      "<NotificationConfiguration",
		"?policyStatus":      "<IsPublic>false<",
		"/private?acl":       "FULL_CONTROL",
	} {
		_, text := c.want(t, 200, "reader", "GET /photos"+target)
		wantContains(t, text, want)
		if status, err := c.Send(t, "", "GET /photos"+target, nil); status != http.StatusForbidden {
			t.Errorf("%s without a signature: %d, %v", target, status, err)
		}
	}
	c.want(t, 404, "reader", "GET /photos?replication")
	c.want(t, 404, "reader", "GET /photos?website")
	c.want(t, 404, "reader", "GET /photos/missing?acl")
	c.want(t, 200, "owner", "PUT /photos/private?acl", "x-amz-acl", "private")
	const encrypt = "PUT /photos?encryption " +
		"<ServerSideEncryptionConfiguration><Rule><BucketKeyEnabled>true</BucketKeyEnabled>" +
		"<ApplyServerSideEncryptionByDefault><SSEAlgorithm>%s</SSEAlgorithm></ApplyServerSideEncryptionByDefault>" +
		"</Rule></ServerSideEncryptionConfiguration>"
	c.want(t, 403, "writer", fmt.Sprintf(encrypt, "AES256"))
	c.want(t, 501, "owner", fmt.Sprintf(encrypt, "aws:kms"))
	c.want(t, 200, "owner", fmt.Sprintf(encrypt, "AES256"))
	_, text := c.want(t, 200, "reader", "GET /photos?encryption")
	wantContains(t, text, "<BucketKeyEnabled>true<")
}

func (c rawClient) testPublicAccessBlock(t *testing.T) {
	c.CreateBucket(t, "open")
	const share = `PUT /open?policy ` +
		`{"Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:ListBucket","Resource":"arn:aws:s3:::open"}]}`
	c.want(t, 204, "owner", share)
	c.want(t, 200, "stranger", "GET /open--from--acme")
	c.want(t, 200, "owner",
		"PUT /open?publicAccessBlock <PublicAccessBlockConfiguration><BlockPublicPolicy>true</BlockPublicPolicy>"+
			"<RestrictPublicBuckets>true</RestrictPublicBuckets></PublicAccessBlockConfiguration>")
	_, text := c.want(t, 200, "owner", "GET /open?publicAccessBlock")
	wantContains(t, text, "<BlockPublicAcls>false<", "<BlockPublicPolicy>true<")
	c.want(t, 403, "stranger", "GET /open--from--acme")
	c.want(t, 403, "owner", share)
	c.want(t, 204, "owner", "DELETE /open?publicAccessBlock")
	c.want(t, 404, "owner", "GET /open?publicAccessBlock")
	c.want(t, 200, "stranger", "GET /open--from--acme")
}

func (c rawClient) testConditionKeys(t *testing.T) {
	c.want(t, 200, "owner", "PUT /guarded", "x-amz-bucket-object-lock-enabled", "true")
	c.want(t, 200, "owner", "PUT /guarded/secret x", "x-amz-tagging", "Level=high")
	c.want(t, 200, "owner", "PUT /guarded/plain x")
	deny := func(condition string) {
		t.Helper()
		c.want(t, 204, "owner",
			`PUT /guarded?policy {"Statement":[{"Effect":"Deny","Principal":"*","Action":"s3:*Object*",`+
				`"Resource":"arn:aws:s3:::guarded/*","Condition":{`+condition+`}}]}`)
	}
	const put, get = "PUT /guarded/new x", "GET /guarded/plain"
	for _, one := range []struct {
		condition       string
		denied, allowed []string
	}{
		{
			`"StringEquals":{"s3:x-amz-storage-class":"ONEZONE_IA"}`,
			[]string{put, "X-Redundancy-Class", "RegionalClass"},
			[]string{put},
		},
		{
			`"StringLike":{"s3:x-amz-copy-source":"guarded/s*"}`,
			[]string{"PUT /guarded/new", "x-amz-copy-source", "/guarded%2F%73ecret"},
			[]string{"PUT /guarded/new", "x-amz-copy-source", "guarded/plain"},
		},
		{`"StringEquals":{"s3:ExistingObjectTag/Level":"high"}`, []string{"GET /guarded/secret"}, []string{get}},
		{
			`"StringEquals":{"s3:RequestObjectTag/Level":"high"}`,
			[]string{put, "x-amz-tagging", "Level=high"},
			[]string{put},
		},
		{
			`"StringEquals":{"s3:RequestObjectTag/Level":"high"}`,
			[]string{"PUT /guarded/new", "x-amz-copy-source", "guarded/secret"},
			nil,
		},
		{
			`"ForAnyValue:StringEquals":{"s3:RequestObjectTagKeys":"Level"}`,
			[]string{
				`PUT /guarded/plain?tagging <Tagging xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><TagSet>` +
					tagsXML("Level", "low") + "</TagSet></Tagging>",
			},
			nil,
		},
		{
			`"NumericGreaterThan":{"s3:object-lock-remaining-retention-days":"10"}`,
			[]string{
				put, "x-amz-object-lock-mode", "COMPLIANCE", "x-amz-object-lock-retain-until-date",
				"2100-01-01T00:00:00Z",
			},
			[]string{put},
		},
		{`"Null":{"s3:if-none-match":"true"}`, []string{put}, []string{"PUT /guarded/once x", "If-None-Match", "*"}},
		{`"StringEquals":{"s3:authType":"REST-QUERY-STRING","aws:PrincipalAccount":"acme"}`, []string{get}, nil},
		{`"NumericGreaterThanEquals":{"s3:TlsVersion":"1.2"}`, []string{get}, nil},
		{`"StringNotEquals":{"s3:signatureversion":"AWS4-HMAC-SHA256"}`, nil, []string{get}},
		{`"StringNotEquals":{"s3:x-amz-server-side-encryption":"AES256"}`, []string{put}, nil},
	} {
		deny(one.condition)
		for status, r := range map[int][]string{403: one.denied, 200: one.allowed} {
			if r != nil {
				c.want(t, status, "owner", r[0], r[1:]...)
			}
		}
	}
	// The last policy demands a header that only the first request of an upload has.
	c.uploadInParts(t, &s3.CreateMultipartUploadInput{
		Bucket:               new("guarded"),
		Key:                  new("parts"),
		ServerSideEncryption: "AES256",
	}, 1)
}

func (c rawClient) testCopySourceHasOneName(t *testing.T) {
	for _, id := range []string{"owner", "stranger"} {
		for _, request := range []string{"PUT /album", "PUT /album/secret x", "PUT /album/public x"} {
			c.want(t, 200, id, request)
		}
	}
	statement := func(effect, source string) string {
		return `{"Effect":"` + effect + `","Principal":"*","Action":"s3:PutObject",` +
			`"Resource":"arn:aws:s3:::album/*","Condition":{"StringEquals":{"s3:x-amz-copy-source":"` + source + `"}}}`
	}
	c.want(t, 204, "owner", `PUT /album?policy {"Statement":[`+statement("Deny", "album/secret")+","+
		statement("Allow", "album/public")+","+statement("Allow", "album--from--other/secret")+
		`,{"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::album/*"}]}`)
	for _, one := range []struct {
		status     int
		id, source string
	}{
		{403, "writer", "album/secret"},
		{403, "writer", "album--from--acme/secret"},
		{403, "writer", "/album--from--%61cme%2Fsecret?versionId=null"},
		{400, "writer", "//album/secret"},
		{200, "writer", "album--from--acme/public"},
		{403, "stranger", "album/public"},
		{200, "stranger", "album--from--acme/public"},
		{200, "stranger", "album/secret"},
	} {
		c.want(t, one.status, one.id, "PUT /album--from--acme/copy", "x-amz-copy-source", one.source)
	}
}

// uploadInParts makes an object of parts with the given sizes, and returns these parts.
func (c rawClient) uploadInParts(
	t *testing.T, in *s3.CreateMultipartUploadInput, sizes ...int,
) (parts []types.CompletedPart) {
	owner := c.Client("owner")
	upload, err := owner.CreateMultipartUpload(t.Context(), in)
	check(t, err)
	for i, size := range sizes {
		number := new(int32(i + 1))
		out, err := owner.UploadPart(t.Context(), &s3.UploadPartInput{
			Bucket: in.Bucket, Key: in.Key, UploadId: upload.UploadId, PartNumber: number,
			ChecksumAlgorithm: in.ChecksumAlgorithm, Body: bytes.NewReader(testkit.RandomBytes(size)),
		})
		check(t, err)
		parts = append(parts, types.CompletedPart{
			PartNumber:     number,
			ETag:           out.ETag,
			ChecksumSHA256: out.ChecksumSHA256,
		})
	}
	check(t, testkit.ErrOf(owner.CompleteMultipartUpload(t.Context(), &s3.CompleteMultipartUploadInput{
		Bucket:          in.Bucket,
		Key:             in.Key,
		UploadId:        upload.UploadId,
		MultipartUpload: &types.CompletedMultipartUpload{Parts: parts},
	})))
	return parts
}

func (c rawClient) testParts(t *testing.T) {
	bucket, key := new("photos"), new("parts")
	parts := c.uploadInParts(t, &s3.CreateMultipartUploadInput{Bucket: bucket, Key: key, ChecksumAlgorithm: "SHA256"},
		5<<20, 100)
	out, err := c.Client("reader").GetObjectAttributes(t.Context(), &s3.GetObjectAttributesInput{
		Bucket:           bucket,
		Key:              key,
		PartNumberMarker: new("1"),
		ObjectAttributes: []types.ObjectAttributes{"ObjectParts", "Checksum"},
	})
	check(t, err)
	want := []types.ObjectPart{
		{PartNumber: new(int32(2)), Size: new(int64(100)), ChecksumSHA256: parts[1].ChecksumSHA256},
	}
	if p := out.ObjectParts; !reflect.DeepEqual(p.Parts, want) || aws.ToInt32(p.TotalPartsCount) != 2 ||
		out.Checksum.ChecksumType != "COMPOSITE" {
		t.Errorf("the attributes are %+v, %+v", p, out.Checksum)
	}
	head, _ := c.want(t, 206, "reader", "HEAD /photos/parts?partNumber=2", "x-amz-checksum-mode", "ENABLED")
	wantContains(t, head, *parts[1].ChecksumSHA256, "X-Amz-Checksum-Type:[COMPOSITE]")
}
