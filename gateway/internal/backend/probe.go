package backend

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
)

const (
	// probeTimeout is the longest time for a check or a probe.
	probeTimeout = 15 * time.Second
	// slowHealthCheckThreshold is the time from which a check finds a store slow.
	slowHealthCheckThreshold = 3 * time.Second
)

// CheckHealth writes, reads and deletes some random bytes, and records the store's health.
func (s *Client) CheckHealth(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	begin := time.Now()
	if err := s.roundTripTestObject(ctx, func(string, []byte) {}); err != nil {
		return err
	}
	if time.Since(begin) > slowHealthCheckThreshold {
		s.ReportHealth(HealthSlow)
	} else {
		s.ReportHealth(HealthGood)
	}
	return nil
}

// ProbeCapabilities tries a store before its first use. It fails unless the store writes, reads a range and
// deletes. It returns what else the store can do.
func (s *Client) ProbeCapabilities(ctx context.Context) (capabilities []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if s.config.CreateBucket {
		if err := s.recordFailure(ctx, s.createBucket(ctx)); err != nil {
			return nil, fmt.Errorf("creating the bucket %s: %w", s.config.Bucket, err)
		}
	}
	err = s.roundTripTestObject(ctx, func(name string, data []byte) {
		capabilities = []string{"ranges"}
		if listed, _ := s.List(ctx, name, ""); slices.Contains(listed, ListEntry{name, int64(len(data))}) {
			capabilities = append(capabilities, "lists")
		}
		again := s.put(ctx, name, bytes.NewReader(data), sha256.Sum256(data), http.Header{"If-None-Match": {"*"}})
		if httpStatusOf(again) == http.StatusPreconditionFailed {
			capabilities = append(capabilities, "conditions")
		}
		withWrongHash := s.put(ctx, name, bytes.NewReader(data), [32]byte{}, http.Header{})
		if httpStatusOf(withWrongHash) == http.StatusBadRequest {
			capabilities = append(capabilities, "checksums")
		}
	})
	if err == nil {
		s.ReportHealth(HealthGood)
	}
	return capabilities, err
}

// roundTripTestObject stores an object, reads a range of it, calls more, and deletes the object.
func (s *Client) roundTripTestObject(ctx context.Context, extraChecks func(name string, data []byte)) (err error) {
	name, data := "probes/"+rand.Text(), []byte(rand.Text())
	if err := s.Put(ctx, name, bytes.NewReader(data), sha256.Sum256(data)); err != nil {
		return fmt.Errorf("writing: %w", err)
	}
	defer func() {
		if failed := s.Delete(ctx, name); err == nil && failed != nil {
			err = fmt.Errorf("deleting: %w", failed)
		}
	}()
	part := make([]byte, 16)
	if err = s.ReadFullAt(ctx, name, 4, part); err == nil && !bytes.HasPrefix(data[4:], part) {
		err = s.recordFailure(ctx, ErrCorruptCopy)
	}
	if err != nil {
		return fmt.Errorf("reading a range: %w", err)
	}
	extraChecks(name, data)
	return nil
}

func (s *Client) createBucket(ctx context.Context) error {
	if _, err := s.s3.HeadBucket(ctx, &s3.HeadBucketInput{Bucket: &s.config.Bucket}); err == nil {
		return nil
	}
	in := &s3.CreateBucketInput{Bucket: &s.config.Bucket}
	if region := s.s3.Options().Region; region != defaultRegion {
		in.CreateBucketConfiguration = &types.CreateBucketConfiguration{
			LocationConstraint: types.BucketLocationConstraint(region),
		}
	}
	if _, err := s.s3.CreateBucket(ctx, in); s3ErrorCode(err) != "BucketAlreadyOwnedByYou" {
		return err
	}
	return nil
}
