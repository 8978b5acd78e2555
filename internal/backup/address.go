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

// address parses the address of an archive: a directory, or a bucket and a prefix in it.
func address(text string) (dir string, bucket *url.URL, prefix string, err error) {
	u, err := url.Parse(text)
	switch {
	case err != nil: // err would quote the address, which may have credentials
		return "", nil, "", errors.New("the address of the archive is no URL; write file:///DIRECTORY or s3://BUCKET/PREFIX")
	case u.Scheme == "file" && u.Host == "" && u.Path != "" && u.RawQuery == "":
		return u.Path, nil, "", nil
	case u.Scheme == "file":
		return "", nil, "", errors.New("the address of an archive in a directory is file:///DIRECTORY")
	case u.Scheme == "s3":
		if err := s3.Check(u); err != nil {
			return "", nil, "", err
		}
		prefix, err = snapshot.ParsePrefix(u.Path)
		return "", u, prefix, err
	}
	return "", nil, "", fmt.Errorf("an archive cannot be at %.20q; write file:///DIRECTORY or s3://BUCKET/PREFIX", u.Scheme+"://")
}

// Stores returns the addresses of the stores of an archive. A comma in an address is written %2C.
func Stores(where string) []string { return strings.Split(where, ",") }

// StoreName returns the address of a store for people. Of its options it keeps the endpoint, because
// stores may have buckets of the same name.
func StoreName(store string) string {
	name, options, _ := strings.Cut(store, "?")
	if q, err := url.ParseQuery(options); err == nil && q.Has("endpoint") {
		name += "?endpoint=" + q.Get("endpoint")
	}
	return name
}

// Open opens the archive at an address: file:///DIRECTORY, or s3://BUCKET/PREFIX?options (see
// package s3), or several of them, joined by commas. Of these, a majority must work. Open stores large
// objects temporarily in the directory spool.
func Open(ctx context.Context, where, spool string) (*snapshot.Archive, error) {
	return openGuarded(ctx, where, spool, func() error { return nil })
}

// openGuarded is Open for an archive that is written only while mayWrite returns nil.
func openGuarded(ctx context.Context, where, spool string, mayWrite func() error) (*snapshot.Archive, error) {
	list, err := openStores(ctx, where, mayWrite)
	if err != nil {
		return nil, err
	}
	if len(list) > 1 {
		return snapshot.New(quorum.New(list, quorum.Majority(len(list))), "", spool), nil
	}
	return snapshot.New(list[0].Bucket, list[0].Prefix, spool), nil
}

func openStores(ctx context.Context, where string, mayWrite func() error) (list []quorum.Store, err error) {
	for _, one := range Stores(where) {
		dir, u, prefix, err := address(one)
		if err != nil {
			return nil, err
		}
		s := quorum.Store{Prefix: prefix, Name: StoreName(one)}
		if u != nil {
			s.Bucket, err = s3.Open(ctx, u)
		} else {
			s.Bucket, err = snapshot.NewDirectory(dir)
		}
		if err != nil {
			return nil, err
		}
		s.Bucket = snapshot.Guard(s.Bucket, mayWrite)
		list = append(list, s)
	}
	return list, nil
}

// Probe finds out what the store of an archive supports, and what these credentials may do there.
// It only works for buckets.
func Probe(ctx context.Context, where string) (s3.Capabilities, error) {
	if len(Stores(where)) > 1 {
		return s3.Capabilities{}, errors.New("stores are probed one by one: give the address of one")
	}
	_, u, prefix, err := address(where)
	if err == nil && u == nil {
		err = errors.New("only a store of buckets is probed, s3://…; a directory does what archives need if it has hard links")
	}
	if err != nil {
		return s3.Capabilities{}, err
	}
	bucket, err := s3.Open(ctx, u)
	if err != nil {
		return s3.Capabilities{}, err
	}
	return bucket.Probe(ctx, prefix)
}

// Check returns an error if text cannot be the address of an archive.
func Check(text string) error {
	list := Stores(text)
	for i, one := range list {
		if _, _, _, err := address(one); err != nil {
			return err
		}
		if slices.ContainsFunc(list[:i], func(s string) bool { return StoreName(s) == StoreName(one) }) {
			return errors.New("it names one store twice, which protects nothing")
		}
	}
	return nil
}

// CheckQuorum returns an error if an archive at this address cannot have this quorum.
func CheckQuorum(where string, writeQuorum int) error {
	n := len(Stores(where))
	switch least := quorum.Majority(n); {
	case writeQuorum == 0:
		return nil
	case n == 1:
		return errors.New("--archive names one store, which needs none: remove it, or name several stores, joined by commas")
	case writeQuorum < least || writeQuorum > n:
		return fmt.Errorf("of %d stores in --archive, between %d and %d can be required", n, least, n)
	}
	return nil
}
