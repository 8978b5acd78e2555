// Package testkit runs real stores and real databases for the tests of the gateway.
package testkit

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// Canary is in every content and name that no store may see.
const Canary = "canary-of-the-tests"

// RandomBytes returns random content that begins with the canary.
func RandomBytes(size int) []byte {
	b := make([]byte, size)
	rand.Read(b)
	copy(b, Canary)
	return b
}

// NoError ends the test after an error.
func NoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// ErrOf returns only the error of a call.
func ErrOf[T any](_ T, err error) error { return err }

// Expect returns nil if ok, and otherwise an error with the given text.
func Expect(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// Zeros is an endless reader of zero bytes.
type Zeros struct{}

// Read implements io.Reader.
func (Zeros) Read(p []byte) (int, error) { clear(p); return len(p), nil }

// LocationOf returns the location of a store whose name begins with its country, such as de-1. Each store has a
// provider of its own, unless their names end alike after a dot, as de-1.alpha and ch-1.alpha do.
func LocationOf(name string) placement.BackendLocation {
	return placement.BackendLocation{
		Name:     name,
		Provider: "Provider " + name[strings.IndexByte(name, '.')+1:],
		Region:   "region-" + name,
		Country:  strings.ToUpper(name[:2]),
	}
}

// Backend is an S3 server with the bucket "blobs", behind a proxy that can fail.
type Backend struct {
	*s3server.Proxy
	Direct        *s3server.Server
	Config        backend.Config
	accessLogFile string
}

// StartBackend starts a store.
func StartBackend(t testing.TB, name string) *Backend {
	t.Helper()
	s := &Backend{accessLogFile: filepath.Join(t.TempDir(), "requests")}
	s.Direct = s3server.Start(t, "VGW_KEEP_ALIVE=true", "VGW_ACCESS_LOG="+s.accessLogFile)
	s.Direct.Bucket(t, "blobs")
	s.Proxy = s.Direct.Proxy(t, 1)
	authority, err := os.ReadFile(s.CA)
	NoError(t, err)
	s.Config = backend.Config{
		BackendLocation: LocationOf(name),
		Endpoint:        "https://" + s.Address,
		Bucket:          "blobs",
		AccessKeyID:     s.Access,
		SecretAccessKey: s.Secret,
		CACertsPEM:      string(authority),
	}
	return s
}

// AccessLogContains reports whether the server's own log of requests contains a text.
func (s *Backend) AccessLogContains(t testing.TB, text string) bool {
	t.Helper()
	log, err := os.ReadFile(s.accessLogFile)
	NoError(t, err)
	return bytes.Contains(log, []byte(text))
}

// Files returns the paths of all files in one folder of the server's buckets.
func (s *Backend) Files(t testing.TB, folder blob.Folder) (paths []string) {
	t.Helper()
	NoError(t, filepath.WalkDir(s.Data, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && strings.Contains(path[len(s.Data):], "/"+string(folder)+"/") {
			paths = append(paths, path)
		}
		if errors.Is(err, fs.ErrNotExist) { // deleted meanwhile
			return nil
		}
		return err
	}))
	return paths
}

// PlainKeys is a catalog.KeyWrapper that does not encrypt.
type PlainKeys struct{}

// WrapKey implements catalog.KeyWrapper.
func (PlainKeys) WrapKey(_ context.Context, key []byte) ([]byte, error) { return key, nil }

// UnwrapKey implements catalog.KeyWrapper.
func (PlainKeys) UnwrapKey(_ context.Context, wrapped []byte) ([]byte, error) { return wrapped, nil }

// NewCatalog returns a new catalog in SQLite.
func NewCatalog(t testing.TB) *catalog.Catalog {
	t.Helper()
	c, err := catalog.OpenSQLite(t.Context(), filepath.Join(t.TempDir(), "odd ?name#.db"), PlainKeys{})
	NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// Storage is a catalog with active stores, without a gateway around them.
type Storage struct {
	Catalog  *catalog.Catalog
	Blobs    *blob.Store
	Backends map[string]*Backend
	Log      *slog.Logger
}

// NewStorage starts stores with the given names.
func NewStorage(t testing.TB, names ...string) *Storage {
	t.Helper()
	r := &Storage{Catalog: NewCatalog(t), Backends: map[string]*Backend{}, Log: slog.New(slog.DiscardHandler)}
	r.Blobs = blob.New(r.Catalog.CopyTagOrigin(), spool.NewPool(spool.Config{MaxMemoryBytes: 40 << 20}), r.Log)
	members := map[string]blob.Backend{}
	for _, name := range names {
		r.Backends[name] = StartBackend(t, name)
		members[name] = blob.Backend{Client: backend.NewClient(r.Backends[name].Config), AcceptsCopies: true}
		NoError(t, r.Catalog.RegisterBackend(t.Context(), LocationOf(name), "blobs", nil))
	}
	r.Blobs.SetBackends(members)
	t.Cleanup(r.Blobs.Close)
	return r
}

// PutObjectInNewBucket stores an object with two copies in a new bucket, and returns that bucket's id.
func (r *Storage) PutObjectInNewBucket(t testing.TB, bucket string, lock placement.RegionLock) int64 {
	t.Helper()
	to := blob.WriteTarget{
		Folder:        blob.ObjectsFolder,
		WrappingKey:   blob.NewKeyEncryptionKey(),
		PlacementRule: placement.Rule{Class: placement.StorageClasses[1], RegionLock: lock},
	}
	id := mathrand.Int64()
	NoError(t, r.Catalog.CreateBucket(t.Context(),
		catalog.Bucket{
			ID:              id,
			Name:            bucket,
			Tenant:          "acme",
			BlobWrappingKey: to.WrappingKey,
			PlacementRule:   to.PlacementRule,
			Created:         time.Now(),
		}))
	c, err := r.Blobs.Write(t.Context(), to, bytes.NewReader(RandomBytes(100)), 100)
	NoError(t, err)
	_, err = r.Catalog.PutObject(t.Context(), id, catalog.Object{Key: Canary, Segments: c.Segments}, c.Blobs,
		nil)
	NoError(t, err)
	return id
}

// DeleteObjectAndBucket deletes what PutObjectInNewBucket has made.
func (r *Storage) DeleteObjectAndBucket(t testing.TB, bucket int64) {
	t.Helper()
	_, err := r.Catalog.DeleteObject(t.Context(), bucket, catalog.DeleteRequest{Key: Canary})
	NoError(t, errors.Join(err, r.Catalog.DeleteBucket(t.Context(), bucket)))
}
