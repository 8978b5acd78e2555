package client

import (
	"context"
	"io"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// Snapshots describes the archive, its schedule and its last drills.
func (c *Client) Snapshots(ctx context.Context) (response types.SnapshotsResponse, err error) {
	return response, c.do(ctx, http.MethodGet, types.RouteSnapshots, nil, &response, "")
}

// SaveSnapshot saves the current state in the archive. It returns when the snapshot is saved,
// or when ctx ends.
func (c *Client) SaveSnapshot(ctx context.Context) (response types.SnapshotResponse, err error) {
	request := types.JobRequest{ID: types.NewID()}
	for !response.Done && err == nil {
		response, err = postRead[types.SnapshotResponse](ctx, c, types.RouteSnapshotSave, request)
	}
	return response, err
}

// DrillArchive makes a peer prove that the archive can be restored. It returns when the result
// is recorded, or when ctx ends. If that peer stops in the meantime, another one starts the
// drill again.
func (c *Client) DrillArchive(ctx context.Context) (response types.DrillResponse, err error) {
	request := types.JobRequest{ID: types.NewID()}
	for !response.Done && err == nil {
		response, err = postRead[types.DrillResponse](ctx, c, types.RouteSnapshotDrill, request)
	}
	return response, err
}

// archiveJobAttemptTimeout is the longest time for one attempt of SaveSnapshot or DrillArchive.
const archiveJobAttemptTimeout = 25 * time.Second

// ExportSnapshot returns the current state as a single-file archive of size bytes. The file is
// complete if it ends with io.EOF. The caller must close it.
func (c *Client) ExportSnapshot(ctx context.Context) (file io.ReadCloser, size int64, err error) {
	return c.openStreamWithSize(ctx, types.RouteSnapshotExport, http.NoBody)
}
