package gateway_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go/middleware"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
)

// TestObjects uses one world for all cases, because it takes long to start.
func TestObjects(t *testing.T) {
	t.Parallel()
	g := newWorld(t, "de-2", "ch-1", "us-1").newGateway().start(t)
	g.createBucket(t, "photos")
	g.createBucket(t, "copies")
	owner, bucket, large := g.as("owner"), new("photos"), bytesOf(blob.SegmentSize+100)
	check(t, upload(owner, "photos", "large", large))

	t.Run("AreReadBack", func(t *testing.T) {
		for _, size := range []int{0, 1, 64 << 10, 64<<10 + 1, blob.SegmentSize} {
			key, body := fmt.Sprintf("%s/%d ü+&", canary, size), bytesOf(size)
			check(t, upload(owner, "photos", key, body, func(in *s3.PutObjectInput) { in.Metadata = map[string]string{"who": canary} }))
			g.same(t, "photos", key, body, func(in *s3.GetObjectInput) { in.ChecksumMode = types.ChecksumModeEnabled })
			head, err := owner.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: bucket, Key: &key})
			if err != nil || int(*head.ContentLength) != size || head.Metadata["who"] != canary {
				t.Fatalf("%+v, %v", head, err)
			}
		}
	})

	t.Run("RangesAreExact", func(t *testing.T) {
		for _, r := range [][2]int{{0, 0}, {5, 99999}, {blob.SegmentSize - 1, blob.SegmentSize}, {blob.SegmentSize, len(large) - 1}, {len(large) - 1, len(large) - 1}} {
			g.same(t, "photos", "large", large[r[0]:r[1]+1], func(in *s3.GetObjectInput) { in.Range = new(fmt.Sprintf("bytes=%d-%d", r[0], r[1])) })
		}
		refused(t, errOf(download(owner, "photos", "large", func(in *s3.GetObjectInput) { in.Range = new(fmt.Sprintf("bytes=%d-", len(large))) })), "InvalidRange")
	})

	t.Run("KeysHaveAnyBytes", func(t *testing.T) {
		g.createBucket(t, "odd")
		keys := []string{"a", "a/", "a//b", "/a", "a/./b", "a/../b", "%41", "A", " ", "日本😀", "a?b#c", strings.Repeat("k", 1024)}
		for first := 0; first < 256; first += 16 {
			key := "k"
			for r := range 16 {
				key += string(rune(first + r))
			}
			keys = append(keys, key)
		}
		for _, key := range keys {
			if err := upload(owner, "odd", key, []byte(key)); err != nil {
				t.Errorf("%q: %v", key, err)
			}
		}
		var listed []string
		for pages := s3.NewListObjectsV2Paginator(owner, &s3.ListObjectsV2Input{Bucket: new("odd"), MaxKeys: new(int32(1)), EncodingType: "url"}); pages.HasMorePages(); {
			page, err := pages.NextPage(t.Context())
			check(t, err)
			key, err := url.QueryUnescape(*page.Contents[0].Key)
			check(t, err)
			g.same(t, "odd", key, []byte(key))
			listed = append(listed, key)
		}
		if slices.Sort(keys); !slices.Equal(listed, keys) {
			t.Errorf("%.20q\ninstead of\n%.20q", listed, keys)
		}
		refused(t, upload(owner, "odd", strings.Repeat("k", 1025), nil), "KeyTooLongError")
	})

	t.Run("PartsBecomeOneObject", func(t *testing.T) {
		key, parts := new("parts"), [][]byte{large, bytesOf(10)}
		begun, err := owner.CreateMultipartUpload(t.Context(), &s3.CreateMultipartUploadInput{Bucket: bucket, Key: key})
		check(t, err)
		done := &types.CompletedMultipartUpload{}
		for i, body := range parts {
			number := new(int32(i + 1))
			out, err := owner.UploadPart(t.Context(), &s3.UploadPartInput{Bucket: bucket, Key: key, UploadId: begun.UploadId, PartNumber: number, Body: bytes.NewReader(body)})
			check(t, err)
			done.Parts = append(done.Parts, types.CompletedPart{PartNumber: number, ETag: out.ETag})
		}
		refused(t, errOf(download(owner, "photos", "parts")), "NoSuchKey")
		before := g.copies()
		for range 2 { // a client may not get the first answer
			check(t, errOf(owner.CompleteMultipartUpload(t.Context(), &s3.CompleteMultipartUploadInput{Bucket: bucket, Key: key, UploadId: begun.UploadId, MultipartUpload: done})))
		}
		g.added(t, before, 0)
		g.same(t, "photos", "parts", bytes.Join(parts, nil), func(in *s3.GetObjectInput) { in.ChecksumMode = types.ChecksumModeEnabled })
		g.same(t, "photos", "parts", parts[1], func(in *s3.GetObjectInput) { in.PartNumber = new(int32(2)) })
	})

	t.Run("ACopyMovesBytesOnlyForAnotherRule", func(t *testing.T) {
		duplicate := func(bucket, key string) {
			check(t, errOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{Bucket: &bucket, Key: &key, CopySource: new("photos/large")})))
			g.same(t, bucket, key, large)
		}
		create := func(lock string) error {
			tags := []types.Tag{{Key: new("region_lock"), Value: &lock}, {Key: new("storage_class"), Value: new("ONEZONE_IA")}}
			return errOf(owner.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new("german"), CreateBucketConfiguration: &types.CreateBucketConfiguration{Tags: tags}}))
		}
		before := g.copies()
		duplicate("copies", "copy")
		g.added(t, before, 0)
		refused(t, create("DE+US"), "InvalidTag")
		refused(t, create(""), "InvalidTag")
		check(t, create("DE"))
		duplicate("german", "copy")
		refused(t, errOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{Bucket: bucket, Key: new("abroad"), CopySource: new("german/copy")})), "AccessDenied")
		for _, path := range g.added(t, before, 2*2) {
			check(t, expect(!strings.HasPrefix(path, g.stores["ch-1"].Data), "%s is abroad", path))
		}
	})

	t.Run("ConditionsDecide", func(t *testing.T) {
		create := func(in *s3.PutObjectInput) { in.IfNoneMatch = new("*") }
		check(t, upload(owner, "photos", "once", bytesOf(10), create))
		before := g.copies()
		refused(t, upload(owner, "photos", "once", bytesOf(10), create), "PreconditionFailed")
		refused(t, upload(owner, "photos", "once", bytesOf(10), func(in *s3.PutObjectInput) { in.IfMatch = new(`"0123"`) }), "PreconditionFailed")
		refused(t, errOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{Bucket: bucket, Key: new("once"), CopySource: new("photos/large"), IfNoneMatch: new("*")})), "PreconditionFailed")
		g.added(t, before, 0)
		g.same(t, "photos", "large", large)
		head, err := owner.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: bucket, Key: new("once")})
		check(t, err)
		check(t, upload(owner, "photos", "once", bytesOf(11), func(in *s3.PutObjectInput) { in.IfMatch = head.ETag }))
	})

	t.Run("LockedVersionsStay", func(t *testing.T) {
		vault, key, until := new("vault"), new("deed"), new(time.Now().Add(time.Hour))
		check(t, errOf(owner.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: vault, ObjectLockEnabledForBucket: new(true)})))
		for mode, lifted := range map[types.ObjectLockMode]string{"GOVERNANCE": "", "COMPLIANCE": "AccessDenied"} {
			put, err := owner.PutObject(t.Context(), &s3.PutObjectInput{Bucket: vault, Key: key, Body: strings.NewReader("signed"), ObjectLockMode: mode, ObjectLockRetainUntilDate: until})
			check(t, err)
			check(t, errOf(g.as("writer").DeleteObject(t.Context(), &s3.DeleteObjectInput{Bucket: vault, Key: key})))
			refused(t, errOf(download(owner, "vault", "deed")), "NoSuchKey")
			destroy := func(id string, bypass bool) error {
				return errOf(g.as(id).DeleteObject(t.Context(), &s3.DeleteObjectInput{Bucket: vault, Key: key, VersionId: put.VersionId, BypassGovernanceRetention: &bypass}))
			}
			shorten := func(id string) error {
				return errOf(g.as(id).PutObjectRetention(t.Context(), &s3.PutObjectRetentionInput{Bucket: vault, Key: key, VersionId: put.VersionId, BypassGovernanceRetention: new(true),
					Retention: &types.ObjectLockRetention{Mode: types.ObjectLockRetentionMode(mode), RetainUntilDate: new(until.Add(-time.Minute))}}))
			}
			for _, err := range []error{destroy("owner", false), destroy("writer", true), shorten("writer")} {
				refused(t, err, "AccessDenied")
			}
			g.same(t, "vault", "deed", []byte("signed"), func(in *s3.GetObjectInput) { in.VersionId = put.VersionId })
			refused(t, shorten("owner"), lifted)
			refused(t, destroy("owner", true), lifted)
		}
	})

	t.Run("AFailedUploadLeavesNothing", func(t *testing.T) {
		before := g.copies()
		if upload(g.as("owner", unsignedBody), "photos", "aborted", nil, func(in *s3.PutObjectInput) {
			in.ContentLength = new(int64(len(large)))
			in.Body = io.MultiReader(bytes.NewReader(large[:len(large)-10]), iotest.ErrReader(errors.New("the client goes away")))
		}) == nil {
			t.Error("half an object was accepted")
		}
		// The signed hash is that of another body, which shows at the end only.
		wrong := middleware.FinalizeMiddlewareFunc("WrongHash", func(ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler) (middleware.FinalizeOutput, middleware.Metadata, error) {
			return next.HandleFinalize(v4.SetPayloadHash(ctx, strings.Repeat("ab", 32)), in)
		})
		forger := g.as("owner", func(o *s3.Options) { o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired },
			s3.WithAPIOptions(func(stack *middleware.Stack) error { return stack.Finalize.Add(wrong, middleware.Before) }))
		refused(t, upload(forger, "photos", "forged", large), "XAmzContentSHA256Mismatch")
		refused(t, upload(owner, "photos", "checksum", large, func(in *s3.PutObjectInput) { in.ChecksumCRC32 = new("AAAAAA==") }), "BadDigest")
		for _, key := range []string{"aborted", "forged", "checksum"} {
			refused(t, errOf(download(owner, "photos", key)), "NoSuchKey")
		}
		g.added(t, before, 0)
	})

	t.Run("WhatIsMissingIsNotImplemented", func(t *testing.T) {
		refused(t, upload(owner, "photos", "x", nil, func(in *s3.PutObjectInput) { in.ACL = types.ObjectCannedACLPublicRead }), "NotImplemented")
		refused(t, upload(owner, "photos", "x", nil, func(in *s3.PutObjectInput) { in.ServerSideEncryption = types.ServerSideEncryptionAwsKms }), "NotImplemented")
		for _, request := range []string{"PUT /photos/large?encryption", "DELETE /photos/large?annotation", "DELETE /photos/large?legal-hold",
			"DELETE /photos?versioning", "PUT /photos/large?x-amz-copy-source=photos/once", "GET /photos/large?torrent"} {
			if status, err := g.send(t, "owner", request, nil); status != http.StatusNotImplemented {
				t.Errorf("%s: %d, %v", request, status, err)
			}
		}
		g.same(t, "photos", "large", large)
	})

	t.Run("AFormEndsWithItsFile", func(t *testing.T) {
		signed, err := s3.NewPresignClient(owner).PresignPostObject(t.Context(), &s3.PutObjectInput{Bucket: bucket, Key: new("form")})
		check(t, err)
		var text bytes.Buffer
		form := multipart.NewWriter(&text)
		for name, value := range signed.Values {
			check(t, form.WriteField(name, value))
		}
		check(t, errors.Join(form.WriteField("file", string(large[:99999])), form.WriteField("submit", "Upload"), form.Close()))
		check(t, errOf(g.send(t, "", "POST /photos", bytes.NewReader(text.Bytes()), "Content-Type", form.FormDataContentType())))
		g.same(t, "photos", "form", large[:99999])
		check(t, errOf(g.send(t, "owner", "PUT /photos/form", bytes.NewReader(text.Bytes()), "Content-Type", form.FormDataContentType())))
		g.same(t, "photos", "form", text.Bytes())
	})

	t.Run("ATrailerHasALimit", func(t *testing.T) {
		// The body never ends, so only a limit can cause an answer before the client gives up.
		const clientGivesUp = 25 * time.Second // before the gateway gives up on a silent client
		silence, writer := io.Pipe()
		defer writer.Close()
		giveUp := time.AfterFunc(clientGivesUp, func() { writer.CloseWithError(errors.New("the gateway waits for more of the trailer")) })
		defer giveUp.Stop()
		body := io.MultiReader(strings.NewReader("1\r\nx\r\n0\r\n"), io.LimitReader(zeros{}, 16<<20), silence)
		status, err := g.send(t, "owner", "PUT /photos/trailer", body, "X-Amz-Content-Sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
			"X-Amz-Decoded-Content-Length", "1", "X-Amz-Trailer", "x-amz-checksum-crc32")
		if status != http.StatusBadRequest {
			t.Errorf("%d, %v", status, err)
		}
	})

	t.Run("SurviveAKill", func(t *testing.T) {
		check(t, upload(owner, "photos", "killed", large[:100]))
		check(t, g.child.Kill())
		g.start(t).same(t, "photos", "killed", large[:100])
	})

	t.Run("StoresAndRecordsHaveNoNamesAndNoContent", func(t *testing.T) {
		check(t, g.child.Stop(nil))
		g.checkResidency(t)
		files, err := filepath.Glob(filepath.Join(g.data, "audit", "*"))
		check(t, errors.Join(err, expect(len(files) > 0, "there is no audit log")))
		for name, s := range g.stores {
			check(t, expect(!s.AccessLogContains(t, canary) && !s.AccessLogContains(t, "photos"), "%s has seen a name", name))
			files = append(files, s.Files(t, blob.BackupsFolder)...)
		}
		for _, file := range append(files, g.copies()...) {
			if content, err := os.ReadFile(file); err != nil || bytes.Contains(content, []byte(canary)) {
				t.Errorf("%s: %v", file, err)
			}
		}
	})
}

var unsignedBody = s3.WithAPIOptions(v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)
