package backend

import (
	"context"
	"sync"
	"time"

	awsmiddleware "github.com/aws/aws-sdk-go-v2/aws/middleware"
	"github.com/aws/aws-sdk-go-v2/service/s3"
)

// ReadClocks asks the stores for their times, which are exact to a second. A store that fails has the zero time.
func ReadClocks(ctx context.Context, stores []*Client) []time.Time {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	times := make([]time.Time, len(stores))
	var all sync.WaitGroup
	for i, s := range stores {
		all.Go(func() {
			if out, err := s.s3.HeadBucket(ctx, &s3.HeadBucketInput{Bucket: &s.config.Bucket}); err == nil {
				times[i], _ = awsmiddleware.GetServerTime(out.ResultMetadata) // zero without a Date header
			}
		})
	}
	all.Wait()
	return times
}
