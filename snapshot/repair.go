package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
)

// BackendLag describes what one backend of several lacks.
type BackendLag struct {
	Store          string // address of the backend, for people
	MissingObjects int
	MissingBytes   int64
	Err            error // reason why the backend could not be listed or filled, if it is known
}

// RepairReplicas copies objects of one cluster to those of several backends that lack them, up to about budget
// bytes. It returns what the backends lack afterwards, in no particular order. It copies only what is
// authentic, and replaces the altered copies that it or a reader has found. It leaves claims alone,
// because nothing authenticates them. With one backend, it does nothing.
//
// wanted is sorted by name. It must not have items that should be deleted: a backend may have missed
// that, and RepairReplicas would copy them back to the others.
func (a *Archive) RepairReplicas(
	ctx context.Context, wanted []ObjectInfo, c Cipher, maxBytes int64,
) (lags []BackendLag, err error) {
	if len(a.replicas()) == 1 || len(wanted) == 0 {
		return nil, nil
	}
	var stores []*backendInventory
	for _, b := range a.replicas() {
		s := &backendInventory{
			Bucket:          b,
			hasWantedObject: make([]bool, len(wanted)),
			lag:             BackendLag{Store: b.String()},
		}
		for o, err := range b.List(ctx, a.prefix+clusterObjectPrefix(wanted[0].ClusterID, 0), "") {
			if err != nil {
				s.listFailed, s.lag.Err = true, err
				break
			}
			name := strings.TrimPrefix(o.Name, a.prefix)
			if at, ok := slices.BinarySearchFunc(wanted, name, func(i ObjectInfo, name string) int {
				return strings.Compare(i.Name, name)
			}); ok {
				s.hasWantedObject[at] = true
			}
		}
		stores = append(stores, s)
	}
	for at, i := range wanted {
		if i.Kind == KindIncarnationClaim {
			continue
		}
		var have, lacks []*backendInventory
		for _, s := range stores {
			switch {
			case s.hasWantedObject[at]:
				have = append(have, s)
			case !s.listFailed:
				lacks = append(lacks, s)
			}
		}
		if len(lacks) > 0 && maxBytes > 0 && ctx.Err() == nil {
			maxBytes -= i.Size
			lacks = a.copyToReplicas(ctx, lacks, have, i, c)
		}
		for _, s := range lacks {
			s.lag.MissingObjects++
			s.lag.MissingBytes += i.Size
		}
	}
	for _, s := range stores {
		if s.lag.MissingObjects > 0 || s.lag.Err != nil {
			lags = append(lags, s.lag)
		}
	}
	return lags, ctx.Err()
}

// backendInventory is a backend, and what RepairReplicas knows of it.
type backendInventory struct {
	Bucket
	hasWantedObject []bool // for each wanted item, whether the list has it
	listFailed      bool   // the list could not be read to its end
	lag             BackendLag
}

// copyToReplicas copies an object to the backends that lack it, and to those whose copy it finds altered. It
// returns those that still lack it.
func (a *Archive) copyToReplicas(
	ctx context.Context, missingFrom, holders []*backendInventory, i ObjectInfo, c Cipher,
) (stillMissing []*backendInventory) {
	file, err := os.CreateTemp(a.spoolDir, "spike-ha-archive-*")
	if err != nil {
		return missingFrom
	}
	defer func() {
		file.Close()
		os.Remove(file.Name())
	}()
	size := int64(-1)
	for _, s := range holders {
		if size, err = a.downloadVerified(ctx, s, i, c, file); err == nil {
			break
		}
		size = -1
		if isCorrupt(err) {
			missingFrom = append(missingFrom, s)
		}
	}
	if size < 0 {
		for _, s := range missingFrom {
			s.lag.Err = err
		}
		return missingFrom
	}
	for _, s := range missingFrom {
		if err := a.replaceCopy(ctx, s, i, c, io.NewSectionReader(file, 0, size)); err != nil {
			s.lag.Err = err
			stillMissing = append(stillMissing, s)
		}
	}
	return stillMissing
}

// replaceCopy stores an authentic copy of an object, in place of an altered one if there is one.
func (a *Archive) replaceCopy(ctx context.Context, to Bucket, i ObjectInfo, c Cipher, body *io.SectionReader) error {
	err := a.createAndVerify(ctx, to, i, body)
	if !errors.Is(err, ErrExists) {
		return err
	}
	altered := a.verifyObject(ctx, to, i, c)
	if !isCorrupt(altered) {
		return altered
	}
	if err := to.Delete(ctx, a.prefix+i.Name); err != nil {
		return fmt.Errorf("%w; failed to replace the corrupt copy: %w", altered, err)
	}
	return a.createAndVerify(ctx, to, i, body)
}

// createAndVerify creates an object, and opens it. A backend that loses what it accepts would look healthy
// otherwise.
func (a *Archive) createAndVerify(ctx context.Context, to Bucket, i ObjectInfo, body *io.SectionReader) error {
	_, err := body.Seek(0, io.SeekStart)
	if err == nil {
		err = to.Create(ctx, a.prefix+i.Name, body.Size(), body)
	}
	if err != nil {
		return err
	}
	_, _, _, done, err := a.openObject(ctx, to, i)
	if err == nil {
		done()
	}
	return err
}

// downloadVerified writes one copy of an object to file, and checks that it is authentic. It returns the size.
func (a *Archive) downloadVerified(
	ctx context.Context, from Bucket, i ObjectInfo, c Cipher, file *os.File,
) (size int64, err error) {
	if err := file.Truncate(0); err != nil {
		return 0, err
	}
	r, _, err := from.Open(ctx, a.prefix+i.Name)
	if err != nil {
		return 0, err
	}
	defer r.Close()
	if size, err = io.Copy(io.NewOffsetWriter(file, 0), r); err != nil {
		return 0, fmt.Errorf("object %s in the archive %s: %w", i.Name, a.locationIn(from), err)
	}
	return size, a.verifyObject(ctx, fixedContentBucket{from, file, size}, i, c)
}

// verifyObject reads a whole object to check that it is authentic.
func (a *Archive) verifyObject(ctx context.Context, from Bucket, i ObjectInfo, c Cipher) (err error) {
	switch i.Kind {
	case KindKeyring:
		_, _, err = a.readKeyring(ctx, from, i)
	case KindLogSegment:
		_, err = a.readEntries(ctx, from, i, c, func(LogEntry) error { return nil })
	default:
		err = a.readCopy(ctx, from, i, c, func(_ Header, r io.Reader) error {
			_, err := io.Copy(io.Discard, r)
			return err
		})
	}
	return err
}
