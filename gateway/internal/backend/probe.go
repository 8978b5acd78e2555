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
	// probePatience is the longest time for a check or a probe.
	probePatience = 15 * time.Second
	// slowCheck is the time from which a check finds a store slow.
	slowCheck = 3 * time.Second
)

// Check writes, reads and deletes some random bytes, and records the store's health.
func (s *Store) Check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, probePatience)
	defer cancel()
	begin := time.Now()
	if err := s.try(ctx, func(string, []byte) {}); err != nil {
		return err
	}
	if time.Since(begin) > slowCheck {
		s.Report(Slow)
	} else {
		s.Report(Good)
	}
	return nil
}

// Probe tries a store before its first use. It fails unless the store writes, reads a range and
// deletes. It returns what else the store can do.
func (s *Store) Probe(ctx context.Context) (capabilities []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, probePatience)
	defer cancel()
	if s.config.Create {
		if err := s.judge(ctx, s.createBucket(ctx)); err != nil {
			return nil, fmt.Errorf("creating the bucket %s: %w", s.config.Bucket, err)
		}
	}
	err = s.try(ctx, func(name string, data []byte) {
		capabilities = []string{"ranges"}
		if names, _ := s.List(ctx, name, ""); slices.Contains(names, name) {
			capabilities = append(capabilities, "lists")
		}
		again := &s3.PutObjectInput{Key: &name, IfNoneMatch: new("*")}
		if statusOf(s.put(ctx, again, data, sha256.Sum256(data))) == http.StatusPreconditionFailed {
			capabilities = append(capabilities, "conditions")
		}
		if statusOf(s.put(ctx, &s3.PutObjectInput{Key: &name}, data, [32]byte{})) == http.StatusBadRequest {
			capabilities = append(capabilities, "checksums")
		}
	})
	if err == nil {
		s.Report(Good)
	}
	return capabilities, err
}

// try stores an object, reads a range of it, calls more, and deletes the object.
func (s *Store) try(ctx context.Context, more func(name string, data []byte)) (err error) {
	name, data := "probes/"+rand.Text(), []byte(rand.Text())
	if err := s.Put(ctx, name, data, sha256.Sum256(data)); err != nil {
		return fmt.Errorf("writing: %w", err)
	}
	defer func() {
		if failed := s.Delete(ctx, name); err == nil && failed != nil {
			err = fmt.Errorf("deleting: %w", failed)
		}
	}()
	part := make([]byte, 16)
	if err = s.Fill(ctx, name, 4, part); err == nil && !bytes.HasPrefix(data[4:], part) {
		err = s.judge(ctx, ErrDamaged)
	}
	if err != nil {
		return fmt.Errorf("reading a range: %w", err)
	}
	more(name, data)
	return nil
}

func (s *Store) createBucket(ctx context.Context) error {
	if _, err := s.client.HeadBucket(ctx, &s3.HeadBucketInput{Bucket: &s.config.Bucket}); err == nil {
		return nil
	}
	in := &s3.CreateBucketInput{Bucket: &s.config.Bucket}
	if region := s.client.Options().Region; region != defaultRegion {
		in.CreateBucketConfiguration = &types.CreateBucketConfiguration{LocationConstraint: types.BucketLocationConstraint(region)}
	}
	if _, err := s.client.CreateBucket(ctx, in); codeOf(err) != "BucketAlreadyOwnedByYou" {
		return err
	}
	return nil
}
