package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// Options are the options of Import.
type Options struct {
	// Prefix is put before each name of the source. It is empty, or ends with a slash.
	Prefix string
	// DryRun reads both sides and writes nothing.
	DryRun bool
	// Overwrite replaces secrets and policies that differ from the source. A secret loses its own versions.
	Overwrite bool
	// NewestOnly takes only the newest version of each secret, under the next free number.
	NewestOnly bool
	// SecretsOnly leaves out the policies.
	SecretsOnly bool
	// Final removes the marks (see MarkKey), and writes none.
	Final bool
	// Progress, if set, gets the number of finished secrets. It is called concurrently.
	Progress func(done, total int)
}

// concurrentSecrets is the number of secrets in flight. Concurrent writes share the fsyncs of the Raft log.
const concurrentSecrets = 8

type importer struct {
	Options
	source Source
	target Cluster
	report *Report
}

// Import makes the secrets and policies of target equal to those of source. What concerns only one of them is a problem
// in the report. An error means that the import has ended early; the report then tells what was done until then.
func Import(ctx context.Context, source Source, target Cluster, options Options) (*Report, error) {
	im := importer{options, source, target, newReport()}
	im.report.DryRun = options.DryRun
	defer im.report.sort()
	names, err := source.List(ctx, im.report)
	if err != nil {
		return im.report, err
	}
	isListComplete := !slices.ContainsFunc(im.report.Problems, func(f Finding) bool { return f.Kind == "folder" })
	if err := im.importSecrets(ctx, names); err != nil {
		return im.report, err
	}
	if _, isFile := source.(*File); isListComplete && !isFile { // a file may hold only one folder
		if err := im.reportRemovedSecrets(ctx, names); err != nil {
			return im.report, err
		}
	}
	if source, ok := source.(PolicySource); ok && !options.SecretsOnly {
		err = im.importPolicies(ctx, source)
	}
	return im.report, err
}

func (im *importer) importSecrets(ctx context.Context, names []string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var started, done atomic.Int64
	var workers sync.WaitGroup
	for range concurrentSecrets {
		workers.Go(func() {
			for i := started.Add(1) - 1; i < int64(len(names)) && ctx.Err() == nil; i = started.Add(1) - 1 {
				if err := im.report.addUnlessFatal("secret", names[i], im.importSecret(ctx, names[i])); err != nil {
					cancel(fmt.Errorf("importing %q: %w", names[i], err))
				}
				if im.Progress != nil {
					im.Progress(int(done.Add(1)), len(names))
				}
			}
		})
	}
	workers.Wait()
	return context.Cause(ctx)
}

// reportRemovedSecrets reports the secrets that an earlier run has imported, and that the source no longer lists.
// It does not purge them, because a list also gets shorter when the reader loses a right.
func (im *importer) reportRemovedSecrets(ctx context.Context, names []string) error {
	paths, err := im.target.list(ctx, im.Prefix)
	if secret.CodeOf(err) == secret.CodeDenied {
		im.report.addNote("folder", im.Prefix, "secrets that the source has removed are not looked for: %v", err)
		return nil
	} else if err != nil {
		return err
	}
	names = slices.Sorted(slices.Values(names))
	for _, path := range paths {
		name := path[len(im.Prefix):]
		if _, isListed := slices.BinarySearch(names, name); isListed {
			continue
		}
		m, err := call(ctx, im.target, im.target.Client.Metadata, path)
		if code := secret.CodeOf(err); code == secret.CodeDenied || code == secret.CodeNotFound {
			continue
		} else if err != nil {
			return err
		}
		if parseMark(m.Custom[MarkKey]).source == shortHash(im.source.ID()) {
			im.report.addProblem("secret", name,
				fmt.Errorf("the source no longer has it; purge %q in the cluster, or remove its metadata %s",
					path, MarkKey))
		}
	}
	return nil
}

func (im *importer) importPolicies(ctx context.Context, source PolicySource) error {
	policies, err := source.Policies(ctx, im.report)
	if err != nil {
		return im.report.addUnlessFatal("policy", "*", err)
	}
	for _, p := range policies {
		if err := im.report.addUnlessFatal("policy", p.Name, im.importPolicy(ctx, p)); err != nil {
			return err
		}
	}
	return nil
}

func (im *importer) importPolicy(ctx context.Context, p types.Policy) error {
	permissions, err := secret.ParsePermissions(p.Permissions)
	if err == nil {
		_, err = policy.Validate(secret.Policy{
			Name:        p.Name,
			SPIFFEID:    p.SPIFFEID,
			Path:        p.Path,
			Permissions: permissions,
		})
	}
	if err != nil {
		return err
	}
	isEqual := func(other types.Policy) bool {
		return other.SPIFFEID == p.SPIFFEID && other.Path == p.Path &&
			slices.Equal(other.Permissions, permissions.Names())
	}
	counter := &im.report.Policies.Updated
	switch existing, err := call(ctx, im.target, im.target.Client.GetPolicy, p.Name); {
	case secret.CodeOf(err) == secret.CodeNotFound:
		counter = &im.report.Policies.Created
	case err != nil:
		return err
	case isEqual(existing):
		im.report.increment(&im.report.Policies.Unchanged)
		return nil
	case !im.Overwrite:
		return errors.New("the cluster has a different policy of this name; --overwrite replaces it")
	}
	if !im.DryRun {
		if _, err := call(ctx, im.target, im.target.Client.PutPolicy, p); err != nil {
			return err
		}
		if written, err := call(ctx, im.target, im.target.Client.GetPolicy, p.Name); err != nil {
			return err
		} else if !isEqual(written) {
			return errVerification
		}
	}
	im.report.increment(counter)
	return nil
}
