package repair

import (
	"context"
	"encoding/base64"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/secret"
)

// An operator's verification has these stages. A cursor is a stage and a position, so any gateway can continue it.
const (
	verifyStageCompare = "compare"
	verifyStageHash    = "hash"
	verifyStageBackup  = "backup"
	verifyStageObjects = "objects"
)

// Verify does one step of an operator's verification.
func (w *Worker) Verify(ctx context.Context, r objects.VerifyRequest) (step objects.VerifyStep, err error) {
	stage, encoded, _ := strings.Cut(r.Cursor, ":")
	position, err := base64.RawURLEncoding.DecodeString(encoded)
	if err != nil {
		stage = "invalid"
	}
	var after catalog.BlobID
	copy(after[:], position)
	var found VerifyStepFindings
	next := func(stage string, position []byte) string {
		return stage + ":" + base64.RawURLEncoding.EncodeToString(position)
	}
	switch stage {
	case "", verifyStageCompare:
		stage, step.Cursor = verifyStageCompare,
			map[bool]string{true: verifyStageHash, false: verifyStageBackup}[r.Deep]
		found, err = w.CompareNextBlobs(ctx, after, time.Now())
		step.ComparedBlobs = int64(found.Blobs)
	case verifyStageHash:
		found, err = w.HashNextBlobs(ctx, after)
		step.Cursor, step.HashedBlobs = verifyStageBackup, int64(found.Blobs)
	case verifyStageBackup:
		found.Damaged, err = w.Backup.CheckCopies(ctx, r.Deep)
		step.Cursor = verifyStageObjects
	case verifyStageObjects:
		if step.Lost, position, err = w.findLostObjects(ctx, position); position != nil {
			step.Cursor = next(stage, position)
		}
	default:
		return step, secret.Invalid("cursor", "must be empty, or that of the previous response")
	}
	if found.Next != (catalog.BlobID{}) {
		step.Cursor = next(stage, found.Next[:])
	}
	step.Damaged, step.Unknown, step.Unreachable = found.Damaged, found.Unknown,
		slices.Sorted(maps.Keys(found.Unreachable))
	return step, err
}

// findLostObjects returns those of the next versions that have a lost blob.
func (w *Worker) findLostObjects(
	ctx context.Context, cursor []byte,
) (lost []objects.LostObject, next []byte, err error) {
	versions, next, err := w.Catalog.ScanVersions(ctx, cursor)
	if err != nil {
		return nil, nil, err
	}
	isLost, err := w.Catalog.FindUnreadableVersions(ctx, versions, func(b catalog.Blob) bool {
		return b.State == catalog.BlobLost
	})
	if err != nil || !slices.Contains(isLost, true) {
		return nil, next, err
	}
	buckets, err := w.Catalog.ListBuckets(ctx, "")
	for i, v := range versions {
		if at := slices.IndexFunc(buckets, func(b catalog.Bucket) bool {
			return b.ID == v.Bucket
		}); isLost[i] && at >= 0 {
			lost = append(lost, objects.LostObject{
				Tenant: buckets[at].Tenant, Bucket: buckets[at].Name, Key: v.Key, Version: v.Version, Size: v.Size,
			})
		}
	}
	return lost, next, err
}
