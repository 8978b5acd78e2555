// Package testkit runs real stores and real databases for the tests of the gateway.
package testkit

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// Canary is in every content and name that no store may see.
const Canary = "canary-of-the-tests"

// Bytes returns random content that begins with the canary.
func Bytes(size int) []byte {
	b := make([]byte, size)
	rand.Read(b)
	copy(b, Canary)
	return b
}

// Check ends the test after an error.
func Check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Place returns the place of a store whose name begins with its country, such as de-1.
func Place(name string) placement.Store {
	return placement.Store{Name: name, Provider: "Provider " + name, Region: "region-" + name, Country: strings.ToUpper(name[:2])}
}

// Store is an S3 server with the bucket "blobs", behind a proxy that can fail.
type Store struct {
	*s3server.Proxy
	Direct *s3server.Server
	Config backend.Config
	log    string
}

// StartStore starts a store.
func StartStore(t testing.TB, name string) *Store {
	t.Helper()
	s := &Store{log: filepath.Join(t.TempDir(), "requests")}
	s.Direct = s3server.Start(t, "VGW_KEEP_ALIVE=true", "VGW_ACCESS_LOG="+s.log)
	s.Direct.Bucket(t, "blobs")
	s.Proxy = s.Direct.Proxy(t, 1)
	authority, err := os.ReadFile(s.CA)
	Check(t, err)
	s.Config = backend.Config{Store: Place(name), Endpoint: "https://" + s.Address, Bucket: "blobs", Access: s.Access, Secret: s.Secret, Authorities: string(authority)}
	return s
}

// HasSeen reports whether the server's own log of requests contains a text.
func (s *Store) HasSeen(t testing.TB, text string) bool {
	t.Helper()
	log, err := os.ReadFile(s.log)
	Check(t, err)
	return bytes.Contains(log, []byte(text))
}

// Files returns the paths of all files in one folder of the server's buckets.
func (s *Store) Files(t testing.TB, folder blob.Folder) (paths []string) {
	t.Helper()
	Check(t, filepath.WalkDir(s.Data, func(path string, d fs.DirEntry, err error) error {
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

// Catalogue returns a new catalogue in SQLite.
func Catalogue(t testing.TB) *catalog.Catalogue {
	t.Helper()
	c, err := catalog.OpenSQLite(t.Context(), filepath.Join(t.TempDir(), "odd ?name#.db"))
	Check(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// Rig is a catalogue with active stores, without a gateway around them.
type Rig struct {
	Catalogue *catalog.Catalogue
	Blobs     *blob.Stores
	Stores    map[string]*Store
	Log       *slog.Logger
}

// NewRig starts stores with the given names.
func NewRig(t testing.TB, names ...string) *Rig {
	t.Helper()
	r := &Rig{Catalogue: Catalogue(t), Stores: map[string]*Store{}, Log: slog.New(slog.DiscardHandler)}
	r.Blobs = blob.New(r.Catalogue.Origin(), 40<<20, r.Log)
	members := map[string]blob.Member{}
	for _, name := range names {
		r.Stores[name] = StartStore(t, name)
		members[name] = blob.Member{Store: backend.Open(r.Stores[name].Config), Active: true}
		Check(t, r.Catalogue.Register(t.Context(), Place(name), "blobs", nil))
	}
	r.Blobs.Use(members)
	t.Cleanup(r.Blobs.Close)
	return r
}

// Put stores an object with two copies in a new bucket, and returns that bucket's id.
func (r *Rig) Put(t testing.TB, bucket string, lock placement.Lock) int64 {
	t.Helper()
	to := blob.Target{Folder: blob.Objects, Key: blob.NewKey(), Rule: placement.Rule{Class: placement.Classes[1], Lock: lock}}
	Check(t, r.Catalogue.CreateBucket(t.Context(), catalog.Bucket{ID: to.Key.ID(), Name: bucket, Rule: to.Rule}))
	c, err := r.Blobs.Write(t.Context(), to, bytes.NewReader(Bytes(100)), 100)
	Check(t, err)
	_, err = r.Catalogue.Put(t.Context(), to.Key.ID(), catalog.Object{Key: Canary, Segments: c.Segments}, c.Blobs, nil)
	Check(t, err)
	return to.Key.ID()
}

// Delete deletes what Put has made.
func (r *Rig) Delete(t testing.TB, bucket int64) {
	t.Helper()
	_, err := r.Catalogue.Delete(t.Context(), bucket, catalog.Deletion{Key: Canary})
	Check(t, errors.Join(err, r.Catalogue.DeleteBucket(t.Context(), bucket)))
}
