package backup

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/quorum"
	"github.com/spike-ha/spike-ha/snapshot/s3"
)

// parseArchiveURL parses the address of an archive: a directory, or a bucket and a prefix in it.
func parseArchiveURL(text string) (dir string, bucket *url.URL, prefix string, err error) {
	u, err := url.Parse(text)
	switch {
	case err != nil: // err would quote the address, which may have credentials
		return "", nil, "", errors.New("the archive address is not a URL; use file:///DIRECTORY or s3://BUCKET/PREFIX")
	case u.Scheme == "file" && u.Host == "" && u.Path != "" && u.RawQuery == "":
		return u.Path, nil, "", nil
	case u.Scheme == "file":
		return "", nil, "", errors.New("the address of a directory archive must be file:///DIRECTORY")
	case u.Scheme == "s3":
		if err := s3.ValidateURL(u); err != nil {
			return "", nil, "", err
		}
		prefix, err = snapshot.ParsePrefix(u.Path)
		return "", u, prefix, err
	}
	return "", nil, "", fmt.Errorf("unsupported archive scheme %.20q; use file:///DIRECTORY or s3://BUCKET/PREFIX",
		u.Scheme+"://")
}

// SplitBackendURLs returns the addresses of the backends of an archive. A comma in an address is written %2C.
func SplitBackendURLs(archiveURL string) []string { return strings.Split(archiveURL, ",") }

// BackendName returns the address of a backend for people. Of its options it keeps the endpoint, because
// stores may have buckets of the same name.
func BackendName(backendURL string) string {
	name, options, _ := strings.Cut(backendURL, "?")
	if q, err := url.ParseQuery(options); err == nil && q.Has("endpoint") {
		name += "?endpoint=" + q.Get("endpoint")
	}
	return name
}

// OpenArchive opens the archive at an address: file:///DIRECTORY, or s3://BUCKET/PREFIX?options (see
// package s3), or several of them, joined by commas. Of these, a majority must work. OpenArchive stores large
// objects temporarily in the directory spool.
func OpenArchive(ctx context.Context, archiveURL, spoolDir string) (*snapshot.Archive, error) {
	return openWriteGuardedArchive(ctx, archiveURL, spoolDir, func() error { return nil })
}

// openWriteGuardedArchive is OpenArchive for an archive that is written only while checkArchiveWritable returns nil.
func openWriteGuardedArchive(
	ctx context.Context, archiveURL, spoolDir string, mayWrite func() error,
) (*snapshot.Archive, error) {
	list, err := openBackends(ctx, archiveURL, mayWrite)
	if err != nil {
		return nil, err
	}
	if len(list) > 1 {
		return snapshot.New(quorum.New(list, quorum.Majority(len(list))), "", spoolDir), nil
	}
	return snapshot.New(list[0].Bucket, list[0].Prefix, spoolDir), nil
}

func openBackends(ctx context.Context, archiveURL string, mayWrite func() error) (list []quorum.Backend, err error) {
	for _, one := range SplitBackendURLs(archiveURL) {
		dir, u, prefix, err := parseArchiveURL(one)
		if err != nil {
			return nil, err
		}
		s := quorum.Backend{Prefix: prefix, Name: BackendName(one)}
		if u != nil {
			s.Bucket, err = s3.Open(ctx, u)
		} else {
			s.Bucket, err = snapshot.NewDirectoryBucket(dir)
		}
		if err != nil {
			return nil, err
		}
		s.Bucket = snapshot.WithWriteGuard(s.Bucket, mayWrite)
		list = append(list, s)
	}
	return list, nil
}

// ProbeBackend finds out what the backend of an archive supports, and what these credentials may do there.
// It only works for buckets.
func ProbeBackend(ctx context.Context, backendURL string) (s3.Capabilities, error) {
	if len(SplitBackendURLs(backendURL)) > 1 {
		return s3.Capabilities{}, errors.New(
			"only one archive backend can be probed at a time: specify a single address")
	}
	_, u, prefix, err := parseArchiveURL(backendURL)
	if err == nil && u == nil {
		err = errors.New("only s3:// backends can be probed; a directory works as an archive if it supports hard links")
	}
	if err != nil {
		return s3.Capabilities{}, err
	}
	bucket, err := s3.Open(ctx, u)
	if err != nil {
		return s3.Capabilities{}, err
	}
	return bucket.ProbeCapabilities(ctx, prefix)
}

// ValidateArchiveURL returns an error if text cannot be the address of an archive.
func ValidateArchiveURL(text string) error {
	list := SplitBackendURLs(text)
	for i, one := range list {
		if _, _, _, err := parseArchiveURL(one); err != nil {
			return err
		}
		if slices.ContainsFunc(list[:i], func(s string) bool { return BackendName(s) == BackendName(one) }) {
			return errors.New("the same archive backend is listed twice")
		}
	}
	return nil
}

// ValidateWriteQuorum returns an error if an archive at this address cannot have this quorum.
func ValidateWriteQuorum(archiveURL string, writeQuorum int) error {
	n := len(SplitBackendURLs(archiveURL))
	switch least := quorum.Majority(n); {
	case writeQuorum == 0:
		return nil
	case n == 1:
		return errors.New("a quorum needs several backends, but --archive lists one: " +
			"remove the quorum, or list several backends, separated by commas")
	case writeQuorum < least || writeQuorum > n:
		return fmt.Errorf("with %d backends in --archive, the quorum must be between %d and %d", n, least, n)
	}
	return nil
}
