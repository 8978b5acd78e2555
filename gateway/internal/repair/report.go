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
	verifyStageCompareListings = "compare"
	verifyStageHashCopies      = "hash"
	verifyStageCatalogBackup   = "backup"
	verifyStageFindLostObjects = "objects"
)

// Verify does one step of an operator's verification.
func (w *Worker) Verify(ctx context.Context, r objects.VerifyRequest) (step objects.VerifyStepResult, err error) {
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
	case "", verifyStageCompareListings:
		stage, step.Cursor = verifyStageCompareListings,
			map[bool]string{true: verifyStageHashCopies, false: verifyStageCatalogBackup}[r.HashCopies]
		found, err = w.CompareNextBlobsWithListings(ctx, after, time.Now())
		step.ComparedBlobs = int64(found.CheckedBlobCount)
	case verifyStageHashCopies:
		found, err = w.HashNextBlobs(ctx, after)
		step.Cursor, step.HashedBlobs = verifyStageCatalogBackup, int64(found.CheckedBlobCount)
	case verifyStageCatalogBackup:
		found.DamagedCopiesByBackend, found.UnreachableBackends, err = w.CatalogBackup.CheckCopies(ctx, r.HashCopies)
		step.Cursor = verifyStageFindLostObjects
	case verifyStageFindLostObjects:
		if step.Lost, position, err = w.findLostObjects(ctx, position); position != nil {
			step.Cursor = next(stage, position)
		}
	default:
		return step, secret.Invalid("cursor", "must be empty, or that of the previous response")
	}
	if found.ResumeAfterBlobID != (catalog.BlobID{}) {
		step.Cursor = next(stage, found.ResumeAfterBlobID[:])
	}
	step.DamagedCopiesByBackend, step.Unknown, step.UnreachableBackends = found.DamagedCopiesByBackend,
		found.OrphanCopiesByBackend,
		slices.Sorted(maps.Keys(found.UnreachableBackends))
	return step, err
}

// findLostObjects returns those of the next versions that have a blob that is lost, or only in removed stores.
func (w *Worker) findLostObjects(
	ctx context.Context, cursor []byte,
) (lost []objects.LostObject, next []byte, err error) {
	versions, next, err := w.Catalog.ScanVersions(ctx, cursor)
	if err != nil {
		return nil, nil, err
	}
	stores, err := w.Catalog.Backends(ctx)
	if err != nil {
		return nil, nil, err
	}
	isLost, err := w.Catalog.FindUnreadableVersions(ctx, versions, func(b catalog.Blob) bool {
		return b.State == catalog.BlobLost || len(stores.LocationsOf(b.BackendNames())) == 0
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
