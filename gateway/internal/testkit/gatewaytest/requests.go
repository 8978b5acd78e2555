package gatewaytest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Upload puts an object.
func Upload(c *s3.Client, bucket, key string, body []byte, change ...func(*s3.PutObjectInput)) error {
	in := &s3.PutObjectInput{Bucket: &bucket, Key: &key, Body: bytes.NewReader(body)}
	for _, c := range change {
		c(in)
	}
	return testkit.ErrOf(c.PutObject(context.Background(), in))
}

// Download returns the content of an object.
func Download(c *s3.Client, bucket, key string, change ...func(*s3.GetObjectInput)) ([]byte, error) {
	in := &s3.GetObjectInput{Bucket: &bucket, Key: &key}
	for _, c := range change {
		c(in)
	}
	out, err := c.GetObject(context.Background(), in)
	if err != nil {
		return nil, err
	}
	defer out.Body.Close()
	return io.ReadAll(out.Body)
}

// WantObject fails the test unless an object has this content.
func (g *Gateway) WantObject(t testing.TB, bucket, key string, want []byte, change ...func(*s3.GetObjectInput)) {
	t.Helper()
	if got, err := Download(g.Client("reader"), bucket, key, change...); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("%q has %d bytes instead of %d: %v", key, len(got), len(want), err)
	}
}

// ErrorCode returns the code of an error of S3 or of the control port.
func ErrorCode(err error) string {
	if known, ok := errors.AsType[smithy.APIError](err); ok {
		return known.ErrorCode()
	}
	return string(secret.CodeOf(err))
}

// WantCode fails the test unless err has this code.
func WantCode(t testing.TB, err error, want string) {
	t.Helper()
	if ErrorCode(err) != want {
		t.Errorf("instead of %s: %v", want, err)
	}
}

// AwaitCode waits until a call gives an error with a code, or none if the code is empty.
func AwaitCode(t testing.TB, want string, call func() error) {
	t.Helper()
	nodetest.Eventually(t, "the response changes", func() error {
		err := call()
		return testkit.Expect(ErrorCode(err) == want, "instead of %q: %v", want, err)
	})
}

// AwaitBackend waits until the status of a store is as wanted.
func AwaitBackend(t *testing.T, c *objects.Client, name string, want func(objects.Status, objects.Backend) bool) {
	t.Helper()
	nodetest.Eventually(t, "the status of "+name, func() error {
		s, err := c.Status(t.Context())
		i := slices.IndexFunc(s.Backends, func(s objects.Backend) bool { return s.Name == name })
		return testkit.Expect(i >= 0 && want(s, s.Backends[i]), "%+v, %v", s, err)
	})
}

// UnsignedBody makes a client send its bodies without a signature.
var UnsignedBody = s3.WithAPIOptions(v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)

// Verify runs a whole verification, and returns the numbers of damaged copies by store, and the lost objects.
func Verify(t testing.TB, c *objects.Client, deep bool) (damaged map[string]int64, lost []objects.LostObject) {
	t.Helper()
	damaged = map[string]int64{}
	for request := (objects.VerifyRequest{HashCopies: deep}); ; {
		step, err := c.Verify(t.Context(), request)
		testkit.NoError(t, errors.Join(err,
			testkit.Expect(len(step.UnreachableBackends) == 0, "not checked: %v", step.UnreachableBackends)))
		for store, n := range step.DamagedCopiesByBackend {
			damaged[store] += n
		}
		if lost, request.Cursor = append(lost, step.Lost...), step.Cursor; step.Cursor == "" {
			return damaged, lost
		}
	}
}

// AwaitNoAlarm waits until the status shows no alarm, and the backup has every change. It ignores the alarm about a
// store that has lost copies, because that one lasts for minutes after their repair.
func AwaitNoAlarm(t testing.TB, c *objects.Client) {
	t.Helper()
	nodetest.Eventually(t, "the status shows no alarm", func() error {
		s, err := c.Status(t.Context())
		s.Alarms = slices.DeleteFunc(s.Alarms, func(alarm string) bool { return strings.Contains(alarm, " is lying;") })
		return testkit.Expect(err == nil && s.IsBackupCurrent && len(s.Alarms) == 0, "%+v, %v", s, err)
	})
}
