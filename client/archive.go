package client

import (
	"context"
	"io"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// Snapshots describes the archive, its schedule and its last drills.
func (c *Client) Snapshots(ctx context.Context) (answer types.SnapshotsAnswer, err error) {
	return answer, c.call(ctx, http.MethodGet, types.RouteSnapshots, nil, &answer, "")
}

// SaveSnapshot saves the current state in the archive. It returns when the snapshot is saved,
// or when ctx ends.
func (c *Client) SaveSnapshot(ctx context.Context) (answer types.SnapshotAnswer, err error) {
	q := types.ErrandRequest{ID: types.NewID()}
	for !answer.Done && err == nil {
		answer, err = read[types.SnapshotAnswer](ctx, c, types.RouteSnapshotSave, q)
	}
	return answer, err
}

// DrillArchive makes a peer prove that the archive can be restored. It returns when the result
// is recorded, or when ctx ends. If that peer stops in the meantime, another one starts the
// drill again.
func (c *Client) DrillArchive(ctx context.Context) (answer types.DrillAnswer, err error) {
	q := types.ErrandRequest{ID: types.NewID()}
	for !answer.Done && err == nil {
		answer, err = read[types.DrillAnswer](ctx, c, types.RouteSnapshotDrill, q)
	}
	return answer, err
}

// errandAttempt is the longest time for one attempt of SaveSnapshot or DrillArchive.
const errandAttempt = 25 * time.Second

// ExportSnapshot returns the current state as a single-file archive of size bytes. The file is
// complete if it ends with io.EOF. The caller must close it.
func (c *Client) ExportSnapshot(ctx context.Context) (file io.ReadCloser, size int64, err error) {
	return c.streamOf(ctx, types.RouteSnapshotExport, http.NoBody)
}
