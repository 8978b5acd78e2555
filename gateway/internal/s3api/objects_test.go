package s3api_test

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
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// TestObjects uses one gateway for all cases, because it takes long to start.
func TestObjects(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1", "us-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	g.CreateBucket(t, "copies")
	owner, bucket, large := g.Client("owner"), new("photos"), testkit.RandomBytes(blob.SegmentSize+100)
	check(t, gatewaytest.Upload(owner, "photos", "large", large))

	t.Run("AreReadBack", func(t *testing.T) {
		for _, size := range []int{0, 1, 64 << 10, 64<<10 + 1, blob.SegmentSize} {
			key, body := fmt.Sprintf("%s/%d ü+&", testkit.Canary, size), testkit.RandomBytes(size)
			check(t, gatewaytest.Upload(owner, "photos", key, body, func(in *s3.PutObjectInput) {
				in.Metadata = map[string]string{"who": testkit.Canary}
			}))
			g.WantObject(t, "photos", key, body, func(in *s3.GetObjectInput) {
				in.ChecksumMode = types.ChecksumModeEnabled
			})
			head, err := owner.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: bucket, Key: &key})
			if err != nil || int(*head.ContentLength) != size || head.Metadata["who"] != testkit.Canary {
				t.Fatalf("%+v, %v", head, err)
			}
		}
	})

	t.Run("RangesAreExact", func(t *testing.T) {
		for _, r := range [][2]int{
			{0, 0},
			{5, 99999},
			{blob.SegmentSize - 1, blob.SegmentSize},
			{blob.SegmentSize, len(large) - 1},
			{len(large) - 1, len(large) - 1},
		} {
			g.WantObject(t, "photos", "large", large[r[0]:r[1]+1], func(in *s3.GetObjectInput) {
				in.Range = new(fmt.Sprintf("bytes=%d-%d", r[0], r[1]))
			})
		}
		gatewaytest.WantCode(t,
			testkit.ErrOf(gatewaytest.Download(owner, "photos", "large", func(in *s3.GetObjectInput) {
				in.Range = new(fmt.Sprintf("bytes=%d-", len(large)))
			})), "InvalidRange")
	})

	t.Run("KeysHaveAnyBytes", func(t *testing.T) {
		g.CreateBucket(t, "odd")
		keys := []string{
			"a", "a/", "a//b", "/a", "a/./b", "a/../b", "%41", "A", " ", "日本😀", "a?b#c", strings.Repeat("k", 1024),
		}
		for first := 0; first < 256; first += 16 {
			key := "k"
			for r := range 16 {
				key += string(rune(first + r))
			}
			keys = append(keys, key)
		}
		for _, key := range keys {
			if err := gatewaytest.Upload(owner, "odd", key, []byte(key)); err != nil {
				t.Errorf("%q: %v", key, err)
			}
		}
		var listed []string
		for pages := s3.NewListObjectsV2Paginator(owner, &s3.ListObjectsV2Input{
			Bucket:       new("odd"),
			MaxKeys:      new(int32(1)),
			EncodingType: "url",
		}); pages.HasMorePages(); {
			page, err := pages.NextPage(t.Context())
			check(t, err)
			key, err := url.QueryUnescape(*page.Contents[0].Key)
			check(t, err)
			g.WantObject(t, "odd", key, []byte(key))
			listed = append(listed, key)
		}
		if slices.Sort(keys); !slices.Equal(listed, keys) {
			t.Errorf("%.20q\ninstead of\n%.20q", listed, keys)
		}
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "odd", strings.Repeat("k", 1025), nil), "KeyTooLongError")
	})

	t.Run("PartsBecomeOneObject", func(t *testing.T) {
		key, parts := new("parts"), [][]byte{large, testkit.RandomBytes(10)}
		begun, err := owner.CreateMultipartUpload(t.Context(), &s3.CreateMultipartUploadInput{Bucket: bucket, Key: key})
		check(t, err)
		done := &types.CompletedMultipartUpload{}
		for i, body := range parts {
			number := new(int32(i + 1))
			out, err := owner.UploadPart(t.Context(), &s3.UploadPartInput{
				Bucket:     bucket,
				Key:        key,
				UploadId:   begun.UploadId,
				PartNumber: number,
				Body:       bytes.NewReader(body),
			})
			check(t, err)
			done.Parts = append(done.Parts, types.CompletedPart{PartNumber: number, ETag: out.ETag})
		}
		gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(owner, "photos", "parts")), "NoSuchKey")
		before := g.BlobFiles()
		for range 2 { // a client may not get the first response
			check(t, testkit.ErrOf(owner.CompleteMultipartUpload(t.Context(), &s3.CompleteMultipartUploadInput{
				Bucket:          bucket,
				Key:             key,
				UploadId:        begun.UploadId,
				MultipartUpload: done,
			})))
		}
		g.AwaitNewBlobFiles(t, before, 0)
		g.WantObject(t, "photos", "parts", bytes.Join(parts, nil), func(in *s3.GetObjectInput) {
			in.ChecksumMode = types.ChecksumModeEnabled
		})
		g.WantObject(t, "photos", "parts", parts[1], func(in *s3.GetObjectInput) { in.PartNumber = new(int32(2)) })
	})

	t.Run("ACopyMovesBytesOnlyForAnotherRule", func(t *testing.T) {
		duplicate := func(bucket, key string) {
			check(t,
				testkit.ErrOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{
					Bucket:     &bucket,
					Key:        &key,
					CopySource: new("photos/large"),
				})))
			g.WantObject(t, bucket, key, large)
		}
		create := func(lock string) error {
			tags := []types.Tag{
				{Key: new("region_lock"), Value: &lock},
				{Key: new("storage_class"), Value: new("ONEZONE_IA")},
			}
			return testkit.ErrOf(owner.CreateBucket(t.Context(), &s3.CreateBucketInput{
				Bucket:                    new("german"),
				CreateBucketConfiguration: &types.CreateBucketConfiguration{Tags: tags},
			}))
		}
		before := g.BlobFiles()
		duplicate("copies", "copy")
		g.AwaitNewBlobFiles(t, before, 0)
		gatewaytest.WantCode(t, create("DE+US"), "InvalidTag")
		gatewaytest.WantCode(t, create(""), "InvalidTag")
		check(t, create("DE"))
		duplicate("german", "copy")
		gatewaytest.WantCode(t,
			testkit.ErrOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{
				Bucket:     bucket,
				Key:        new("abroad"),
				CopySource: new("german/copy"),
			})), "AccessDenied")
		for _, path := range g.AwaitNewBlobFiles(t, before, 2*2) {
			check(t, testkit.Expect(!strings.HasPrefix(path, g.Backends["ch-1"].Data), "%s is abroad", path))
		}
	})

	t.Run("ConditionsDecide", func(t *testing.T) {
		create := func(in *s3.PutObjectInput) { in.IfNoneMatch = new("*") }
		check(t, gatewaytest.Upload(owner, "photos", "once", testkit.RandomBytes(10), create))
		before := g.BlobFiles()
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "once", testkit.RandomBytes(10), create),
			"PreconditionFailed")
		gatewaytest.WantCode(t,
			gatewaytest.Upload(owner, "photos", "once", testkit.RandomBytes(10), func(in *s3.PutObjectInput) {
				in.IfMatch = new(`"0123"`)
			}), "PreconditionFailed")
		gatewaytest.WantCode(t,
			testkit.ErrOf(owner.CopyObject(t.Context(), &s3.CopyObjectInput{
				Bucket:      bucket,
				Key:         new("once"),
				CopySource:  new("photos/large"),
				IfNoneMatch: new("*"),
			})), "PreconditionFailed")
		g.AwaitNewBlobFiles(t, before, 0)
		g.WantObject(t, "photos", "large", large)
		head, err := owner.HeadObject(t.Context(), &s3.HeadObjectInput{Bucket: bucket, Key: new("once")})
		check(t, err)
		check(t, gatewaytest.Upload(owner, "photos", "once", testkit.RandomBytes(11), func(in *s3.PutObjectInput) {
			in.IfMatch = head.ETag
		}))
	})

	t.Run("LockedVersionsStay", func(t *testing.T) {
		vault, key, until := new("vault"), new("deed"), new(time.Now().Add(time.Hour))
		check(t,
			testkit.ErrOf(owner.CreateBucket(t.Context(),
				&s3.CreateBucketInput{Bucket: vault, ObjectLockEnabledForBucket: new(true)})))
		for mode, lifted := range map[types.ObjectLockMode]string{"GOVERNANCE": "", "COMPLIANCE": "AccessDenied"} {
			put, err := owner.PutObject(t.Context(), &s3.PutObjectInput{
				Bucket:                    vault,
				Key:                       key,
				Body:                      strings.NewReader("signed"),
				ObjectLockMode:            mode,
				ObjectLockRetainUntilDate: until,
			})
			check(t, err)
			check(t,
				testkit.ErrOf(g.Client("writer").DeleteObject(t.Context(),
					&s3.DeleteObjectInput{Bucket: vault, Key: key})))
			gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(owner, "vault", "deed")), "NoSuchKey")
			destroy := func(id string, bypass bool) error {
				return testkit.ErrOf(g.Client(id).DeleteObject(t.Context(), &s3.DeleteObjectInput{
					Bucket:                    vault,
					Key:                       key,
					VersionId:                 put.VersionId,
					BypassGovernanceRetention: &bypass,
				}))
			}
			shorten := func(id string) error {
				return testkit.ErrOf(g.Client(id).PutObjectRetention(t.Context(), &s3.PutObjectRetentionInput{
					Bucket:                    vault,
					Key:                       key,
					VersionId:                 put.VersionId,
					BypassGovernanceRetention: new(true),
					Retention: &types.ObjectLockRetention{
						Mode:            types.ObjectLockRetentionMode(mode),
						RetainUntilDate: new(until.Add(-time.Minute)),
					},
				}))
			}
			for _, err := range []error{destroy("owner", false), destroy("writer", true), shorten("writer")} {
				gatewaytest.WantCode(t, err, "AccessDenied")
			}
			g.WantObject(t, "vault", "deed", []byte("signed"), func(in *s3.GetObjectInput) {
				in.VersionId = put.VersionId
			})
			gatewaytest.WantCode(t, shorten("owner"), lifted)
			gatewaytest.WantCode(t, destroy("owner", true), lifted)
		}
	})

	t.Run("AFailedUploadLeavesNothing", func(t *testing.T) {
		before := g.BlobFiles()
		if gatewaytest.Upload(g.Client("owner", gatewaytest.UnsignedBody),
			"photos", "aborted", nil, func(in *s3.PutObjectInput) {
				in.ContentLength = new(int64(len(large)))
				in.Body = io.MultiReader(bytes.NewReader(large[:len(large)-10]),
					iotest.ErrReader(errors.New("the client goes away")))
			}) == nil {
			t.Error("half an object was accepted")
		}
		// The signed hash is that of another body, which shows at the end only.
		wrong := middleware.FinalizeMiddlewareFunc("WrongHash",
			func(
				ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler,
			) (middleware.FinalizeOutput, middleware.Metadata, error) {
				return next.HandleFinalize(v4.SetPayloadHash(ctx, strings.Repeat("ab", 32)), in)
			})
		forger := g.Client("owner", func(o *s3.Options) {
			o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
		},
			s3.WithAPIOptions(func(stack *middleware.Stack) error {
				return stack.Finalize.Add(wrong, middleware.Before)
			}))
		gatewaytest.WantCode(t, gatewaytest.Upload(forger, "photos", "forged", large), "XAmzContentSHA256Mismatch")
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "checksum", large, func(in *s3.PutObjectInput) {
			in.ChecksumCRC32 = new("AAAAAA==")
		}), "BadDigest")
		for _, key := range []string{"aborted", "forged", "checksum"} {
			gatewaytest.WantCode(t, testkit.ErrOf(gatewaytest.Download(owner, "photos", key)), "NoSuchKey")
		}
		g.AwaitNewBlobFiles(t, before, 0)
	})

	t.Run("WhatIsMissingIsNotImplemented", func(t *testing.T) {
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "x", nil, func(in *s3.PutObjectInput) {
			in.ACL = types.ObjectCannedACLPublicRead
		}), "NotImplemented")
		gatewaytest.WantCode(t, gatewaytest.Upload(owner, "photos", "x", nil, func(in *s3.PutObjectInput) {
			in.ServerSideEncryption = types.ServerSideEncryptionAwsKms
		}), "NotImplemented")
		for _, request := range []string{
			"PUT /photos/large?encryption", "DELETE /photos/large?annotation", "DELETE /photos/large?legal-hold",
			"DELETE /photos?versioning", "PUT /photos/large?x-amz-copy-source=photos/once", "GET /photos/larg" +
				"e?torrent",
		} {
			if status, err := g.Send(t, "owner", request, nil); status != http.StatusNotImplemented {
				t.Errorf("%s: %d, %v", request, status, err)
			}
		}
		g.WantObject(t, "photos", "large", large)
	})

	t.Run("AFormEndsWithItsFile", func(t *testing.T) {
		signed, err := s3.NewPresignClient(owner).PresignPostObject(t.Context(),
			&s3.PutObjectInput{Bucket: bucket, Key: new("form")})
		check(t, err)
		var text bytes.Buffer
		form := multipart.NewWriter(&text)
		for name, value := range signed.Values {
			check(t, form.WriteField(name, value))
		}
		check(t, errors.Join(form.WriteField("file", string(large[:99999])), form.WriteField("submit", "Upload"),
			form.Close()))
		check(t,
			testkit.ErrOf(g.Send(t, "", "POST /photos", bytes.NewReader(text.Bytes()),
				"Content-Type", form.FormDataContentType())))
		g.WantObject(t, "photos", "form", large[:99999])
		check(t,
			testkit.ErrOf(g.Send(t, "owner", "PUT /photos/form", bytes.NewReader(text.Bytes()),
				"Content-Type", form.FormDataContentType())))
		g.WantObject(t, "photos", "form", text.Bytes())
	})

	t.Run("ATrailerHasALimit", func(t *testing.T) {
		// The body never ends, so only a limit can cause a response before the client gives up.
		const clientGivesUp = 25 * time.Second // before the gateway gives up on a silent client
		silence, writer := io.Pipe()
		defer writer.Close()
		giveUp := time.AfterFunc(clientGivesUp, func() {
			writer.CloseWithError(errors.New("the gateway waits for more of the trailer"))
		})
		defer giveUp.Stop()
		body := io.MultiReader(strings.NewReader("1\r\nx\r\n0\r\n"), io.LimitReader(testkit.Zeros{}, 16<<20), silence)
		status, err := g.Send(t, "owner", "PUT /photos/trailer", body,
			"X-Amz-Content-Sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
			"X-Amz-Decoded-Content-Length", "1", "X-Amz-Trailer", "x-amz-checksum-crc32")
		if status != http.StatusBadRequest {
			t.Errorf("%d, %v", status, err)
		}
	})

	t.Run("SurviveAKill", func(t *testing.T) {
		check(t, gatewaytest.Upload(owner, "photos", "killed", large[:100]))
		check(t, g.Process.Kill())
		g.Start(t).WantObject(t, "photos", "killed", large[:100])
	})

	t.Run("StoresAndRecordsHaveNoNamesAndNoContent", func(t *testing.T) {
		check(t, g.Process.Stop(nil))
		g.CheckResidency(t)
		files, err := filepath.Glob(filepath.Join(g.DataDir, "audit", "*"))
		check(t, errors.Join(err, testkit.Expect(len(files) > 0, "there is no audit log")))
		for name, s := range g.Backends {
			check(t, testkit.Expect(!s.AccessLogContains(t, testkit.Canary) &&
				!s.AccessLogContains(t, "photos"), "%s has seen a name", name))
			files = append(files, s.Files(t, blob.BackupsFolder)...)
		}
		for _, file := range append(files, g.BlobFiles()...) {
			if content, err := os.ReadFile(file); err != nil || bytes.Contains(content, []byte(testkit.Canary)) {
				t.Errorf("%s: %v", file, err)
			}
		}
	})
}
